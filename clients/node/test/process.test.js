// How the client follows its process: preloads at the start, and running jobs at the exit.

import assert from "node:assert/strict";
import fs from "node:fs";
import { test } from "node:test";

import { withoutOptions } from "../lib/start-worker.js";
import { Program, folder, mock, script, until } from "./support.js";

const SIGTERM = "process.kill(process.pid); await new Promise((end) => setTimeout(end, 600_000));";
const STOP_SLOWLY = `
  setInterval(() => {}, 1_000);
  process.kill(process.pid);
  await new Promise((_, fail) => signal.addEventListener("abort", () => setTimeout(fail, 1_500)));
`;
/** Returns a setup that runs `code` outside the work's asynchronous context, at `CALL_OUTSIDE`. */
const outside = (code) => `let call; new Promise((resolve) => { call = resolve; }).then(() => { ${code} });`;
const CALL_OUTSIDE = "call(); await new Promise(() => {});";
const THROW_IN_TIMER = "setTimeout(() => { throw new Error(); }); await new Promise((end) => setTimeout(end, 500));";
const onUncaught = (code) => `process.on('uncaughtException', () => { ${code} });`;
/** Returns a setup in which the program handles `signal` during an earlier job. */
const earlier = (signal) => `
  await client.using("a", { atMostEvery: 200_000 }, () => new Promise((resolve) => {
    setInterval(() => {}, 1_000);
    process.on("${signal}", resolve).kill(process.pid, "${signal}");
  }));
`;

for (const [name, setup, work, endsPeriod, jobs = 1] of [
  ["an exit at SIGTERM", "process.on('SIGTERM', () => process.exit(0));", SIGTERM, true],
  ["a delayed exit at SIGTERM", "process.once('SIGTERM', () => setTimeout(process.exit, 10, 0));", SIGTERM, true],
  ["an exit in a prepended listener", "process.on('SIGTERM', () => {});", `process.prependListener('SIGTERM', () => process.exit(0)); ${SIGTERM}`, true],
  ["an exit after close", outside("client.close(); process.exit(0);"), CALL_OUTSIDE, true],
  ["SIGTERM raised again after close", "process.once('SIGTERM', () => client.close().then(() => process.kill(process.pid)));", STOP_SLOWLY, true],
  ["an exit with 0 after an earlier reload", earlier("SIGHUP"), "process.exit(0);", false, 2],
  ["an exit at SIGTERM after an earlier reload", earlier("SIGHUP"), `process.on('SIGTERM', () => process.exit(0)); ${SIGTERM}`, true, 2],
  ["an exit with 0 after an earlier SIGTERM", earlier("SIGTERM"), "process.exit(0);", true, 2],
  ["an empty event loop", "", "await new Promise(() => {});", true],
  ["an exit with 0 in an older callback", outside("process.exit(0);"), CALL_OUTSIDE, false],
  ["work that closes its client and exits with 0", "", "await client.close(); process.exit(0);", false],
  ["an exit in the work's own SIGTERM listener", "", `process.on('SIGTERM', () => process.exit(0)); ${SIGTERM}`, true],
  ["an exit at an uncaught exception", onUncaught("process.exit(0);"), THROW_IN_TIMER, true],
  ["a delayed exit at an unhandled rejection", onUncaught("setTimeout(process.exit, 10, 0);"), "Promise.reject(new Error()); await new Promise(() => {});", true],
  ["work that survives an uncaught exception and exits with 0", onUncaught(""), `${THROW_IN_TIMER} process.exit(0);`, false],
  ["work that exits with 1", "", "process.exit(1);", true],
  ["work that exits with 0", "", "await new Promise(setImmediate); process.exit(0);", false],
  ["work that finishes after close", "", "await client.close();", false],
]) {
  test(`${name} ${endsPeriod ? "ends" : "keeps"} the period`, async (t) => {
    const proxy = await mock(t);
    const job = `client.using("a", { atMostEvery: 200_000 }, async ({ signal }) => { ${work} }).catch(() => {});`;
    await script(t, proxy, `const client = new redlockd.Client(); ${setup} ${job}`).ended;

    const isFreed = () => proxy.callsTo("Release").some(({ message }) => !message.keepFor);
    assert.equal(proxy.countDistinct("Acquire", "requestId"), jobs);
    assert.equal(endsPeriod ? await until("the release", isFreed) : isFreed(), endsPeriod);
  });
}

for (const [name, fork, endsPeriod] of [["a cluster worker", "cluster.fork().process", true], ["a child that finishes", "fork(process.argv[1])", false]]) {
  test(`after a lost IPC channel, the exit of ${name} ${endsPeriod ? "ends" : "keeps"} the period`, async (t) => {
    const proxy = await mock(t);
    const path = folder(t)("program.mjs");
    fs.writeFileSync(path, `
      import { fork } from "node:child_process";
      import cluster from "node:cluster";
      import { using } from ${JSON.stringify(new URL("../index.js", import.meta.url))};
      if (!process.send) ${fork}.on("message", function () { this.disconnect(); });
      else await using("a", { atMostEvery: 200_000 }, async () => {
        await new Promise((resolve) => process.on("disconnect", resolve).send("working"));
        process.exit(0);
      });
    `);
    await new Program(t, process.execPath, [path], { REDLOCKD_SERVER: proxy.url }).ended;

    const isFreed = () => proxy.callsTo("Release").length > 0;
    assert.equal(proxy.countDistinct("Acquire", "requestId"), 1);
    assert.equal(endsPeriod ? await until("the release", isFreed) : isFreed(), endsPeriod);
  });
}

for (const [name, setup, work] of [
  ["without a listener", "", "process.kill(process.pid); for (;;);"],
  ["whose listeners were removed", "process.on('SIGTERM', () => {});", "process.removeAllListeners('SIGTERM'); process.kill(process.pid); for (;;);"],
  ["whose last listener raises it again", "process.once('SIGTERM', () => process.listenerCount('SIGTERM') ? process.exit(1) : process.kill(process.pid));", SIGTERM],
]) {
  test(`SIGTERM still kills a program ${name}`, async (t) => {
    const { child } = script(t, await mock(t), `${setup} await redlockd.using("a", { atMostEvery: 200_000 }, async () => { ${work} });`);
    assert.equal(await until("the exit", () => child.signalCode), "SIGTERM");
  });
}

test("the worker gets NODE_OPTIONS without preloads and the options of the whole process", async (t) => {
  const preload = folder(t)("pre load.cjs");
  fs.writeFileSync(preload, "throw new Error('the preload ran');");
  const kept = "--dns-result-order ipv4first --no-deprecation";
  const options = `--require "${preload}" --title job --use_openssl_ca ${kept} -r "${preload}" --import="${preload}" --input-type=module`;

  const program = script(t, await mock(t), `
    import { syncBuiltinESMExports } from "node:module";
    import threads from "node:worker_threads";
    threads.Worker = class extends threads.Worker {
      constructor(source, options) { super(source, options); console.log(options.env.NODE_OPTIONS); }
    };
    syncBuiltinESMExports();
    process.env.NODE_OPTIONS = ${JSON.stringify(options)};
    await redlockd.using("a", () => {});
  `);

  assert.equal(await program.ended, 0);
  assert.equal(await program.line("the options", () => true), kept);
});

test("quotes in NODE_OPTIONS protect spaces and other quotes", () => {
  assert.equal(withoutOptions(String.raw`"-r"  "a\" --b" --c="d -r e"`, ["-r"]), '--c="d -r e"');
});
