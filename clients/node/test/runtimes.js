// Runs programs under the runtimes that `$BUN` and `$DENO` name.

import assert from "node:assert/strict";
import fs from "node:fs";
import https from "node:https";
import { test } from "node:test";

import { HANG, granted } from "./mock.js";
import { Program, TRANSPORTS, certificate, folder, mock, until, wasReset } from "./support.js";

const RUNTIMES = { BUN: ["--no-install"], DENO: ["run", "--allow-all"] };

for (const [runtime, flags] of Object.entries(RUNTIMES)) {
  const options = { skip: !process.env[runtime], timeout: 60_000 };

  const run = (t, proxy, code) => {
    const file = folder(t)("program.mjs");
    fs.writeFileSync(file, `import * as redlockd from ${JSON.stringify(new URL("../index.js", import.meta.url))}; ${code}`);
    return new Program(t, process.env[runtime], [...flags, file], { REDLOCKD_SERVER: proxy.url, NO_COLOR: "1", DO_NOT_TRACK: "1", DENO_NO_UPDATE_CHECK: "1" });
  };

  test(`${runtime}: an old process gets a valid lease, which is renewed while it blocks`, options, async (t) => {
    const proxy = await mock(t);
    const program = run(t, proxy, `
      import fs from "node:fs";
      const uptime = process.uptime.bind(process);
      process.uptime = () => uptime() + 3_600;
      await redlockd.using("a", { ttl: 600 }, (lease) => {
        fs.readFileSync(0);
        if (lease.validFor > 60_000) throw new Error("the validity is too long");
      });
    `);

    await until("renewals", () => proxy.callsTo("Renew").length >= 2);
    program.child.stdin.end();
    assert.equal(await program.ended, 0);
    assert.equal(proxy.countDistinct("Release", "lockId"), 1);
  });

  test(`${runtime}: mutual TLS works, and an unverified proxy gets no request`, options, async (t) => {
    const file = folder(t);
    const [server, worker] = ["locks.test", "worker"].map((name) => certificate(file, name));
    const [cert, key, ca] = [server.certFile, server.keyFile, worker.certFile].map((path) => fs.readFileSync(path));
    const secure = await mock(t, {}, https.createServer({ cert, key, ca, requestCert: true }));
    const fallback = await mock(t);
    const trusted = { servers: [`https://127.0.0.1:${secure.port}`, fallback.url], caFile: server.certFile, serverName: "locks.test", ...worker };
    const cases = {
      trusted: { ...trusted, servers: trusted.servers.slice(0, 1) },
      wrongName: { ...trusted, serverName: "other.test" },
      wrongAddress: { ...trusted, serverName: undefined },
      wrongCa: { ...trusted, caFile: worker.certFile },
    };

    const program = run(t, fallback, `
      for (const [name, options] of Object.entries(${JSON.stringify(cases)})) {
        const client = new redlockd.Client(options);
        await client.using(name, () => {});
        await client.close();
      }
    `);

    assert.equal(await program.ended, 0);
    assert.deepEqual(new Set(secure.callsTo("Acquire").map(({ message }) => message.name)), new Set(["trusted"]));
  });

  for (const [transport, start] of Object.entries(TRANSPORTS)) {
    test(`${runtime}: requests that time out are reset over ${transport}`, options, async (t) => {
      const [proxy, settings] = await start(t, { Revoke: () => HANG, Acquire: ({ attempt }) => (attempt === 1 ? HANG : granted()) });
      const program = run(t, proxy, `
        const client = new redlockd.Client(${JSON.stringify(settings)});
        await Promise.all([client.forceRelease("a").catch(() => {}), client.using("b", () => {})]);
      `);

      assert.equal(await program.ended, 0);
      for (const method of ["Revoke", "Acquire"]) assert.equal(await wasReset(proxy.callsTo(method)[0]), true, method);
    });
  }

  test(`${runtime}: a leader runs, and its program ends`, options, async (t) => {
    const program = run(t, await mock(t), 'await redlockd.lead("a", { repeat: false }, () => console.log("leading"));');

    await program.line("the work", (line) => line === "leading");
    assert.equal(await program.ended, 0);
  });

  test(`${runtime}: an exit at SIGTERM ends the period of a job`, options, async (t) => {
    const proxy = await mock(t);
    const program = run(t, proxy, `
      process.on("SIGTERM", () => process.exit(0));
      await redlockd.using("a", { atMostEvery: 200_000 }, () => new Promise((end) => {
        setTimeout(end, 600_000);
        process.kill(process.pid);
      }));
    `);

    assert.equal(await program.ended, 0);
    await until("the release", () => proxy.callsTo("Release").some(({ message }) => !message.keepFor));
  });
}
