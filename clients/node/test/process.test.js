// How the client follows its process: preloads at the start, and running jobs at the exit.

import assert from "node:assert/strict";
import fs from "node:fs";
import { test } from "node:test";

import { folder, mock, script, until } from "./support.js";

const SIGTERM = "process.kill(process.pid); await new Promise((end) => setTimeout(end, 600_000));";

for (const [name, setup, work, endsPeriod] of [
  ["an exit at SIGTERM", "process.on('SIGTERM', () => process.exit(0));", SIGTERM, true],
  ["an exit after close", "process.on('SIGTERM', () => client.close().then(() => process.exit(0)));", SIGTERM, true],
  ["an exit in the work's own SIGTERM listener", "", `process.on('SIGTERM', () => process.exit(0)); ${SIGTERM}`, true],
  ["work that exits with 1", "", "process.exit(1);", true],
  ["work that exits with 0", "", "await new Promise(setImmediate); process.exit(0);", false],
  ["work that finishes after close", "", "await client.close();", false],
]) {
  test(`${name} ${endsPeriod ? "ends" : "keeps"} the period`, async (t) => {
    const proxy = await mock(t);
    const job = `await client.using("a", { atMostEvery: 200_000 }, async () => { ${work} }).catch(() => {});`;
    await script(t, proxy, `const client = new redlockd.Client(); ${setup} ${job}`).ended;

    const isFreed = () => proxy.callsTo("Release").some(({ message }) => !message.keepFor);
    assert.equal(proxy.countDistinct("Acquire", "requestId"), 1);
    assert.equal(endsPeriod ? await until("the release", isFreed) : isFreed(), endsPeriod);
  });
}

test("a preload in NODE_OPTIONS does not run in the worker", async (t) => {
  const preload = folder(t)("preload.cjs");
  fs.writeFileSync(preload, "throw new Error('the preload ran');");
  const options = `--require ${preload} --dns-result-order ipv4first --tls-min-v1.3 --no-network-family-autoselection`;
  const code = `process.env.NODE_OPTIONS = ${JSON.stringify(options)}; await redlockd.using("a", () => {});`;
  assert.equal(await script(t, await mock(t), code).ended, 0);
});
