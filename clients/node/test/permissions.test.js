// The client under Node's permission model.

import assert from "node:assert/strict";
import fs from "node:fs";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { TRANSPORTS, folder, mock, script } from "./support.js";

const SANDBOX = ["--no-warnings", "--permission", `--allow-fs-read=${fileURLToPath(new URL("..", import.meta.url))}`];
const ALLOWED = [...SANDBOX, "--allow-worker", "--allow-net"];

/** Locks once in a new process. Resolves to "locked", or to the text of the error. */
async function outcome(t, proxy, flags, options = {}, setup = "") {
  const program = script(t, proxy, `
    ${setup}
    await using client = new redlockd.Client(${JSON.stringify({ servers: [proxy.url], ...options })});
    console.log(await client.using("a", () => "locked").catch(String));
  `, flags);
  assert.equal(await program.ended, 0);
  return program.line("the outcome", () => true);
}

for (const [name, flags, remedy, setup] of [
  ["without permissions", SANDBOX, "--allow-worker --allow-net"],
  ["without the network", [...SANDBOX, "--allow-worker"], "--allow-net"],
  ["that has dropped the network", ALLOWED, "--allow-net", "process.permission.drop('net');"],
]) {
  test(`a program ${name} gets Invalid with the missing flags, and sends nothing`, async (t) => {
    const proxy = await mock(t);
    assert.match(await outcome(t, proxy, flags, {}, setup), new RegExp(`^Invalid: .* with ${remedy}$`));
    assert.deepEqual(proxy.callsTo("Acquire"), []);
  });
}

test("each credential file needs the permission to read it", async (t) => {
  const [proxy, options] = await TRANSPORTS.TLS(t);
  options.tokenFile = folder(t)("token");
  fs.writeFileSync(options.tokenFile, "secret");
  const reads = [options.caFile, options.tokenFile].map((file) => `--allow-fs-read=${file}`);

  const refusal = await outcome(t, proxy, ALLOWED, options);
  assert.ok(refusal.startsWith("Invalid") && refusal.endsWith(reads.join(" ")), refusal);
  assert.equal(await outcome(t, proxy, [...ALLOWED, ...reads], options), "locked");
});

test("the worker has only the permissions that it needs and that the program has", async (t) => {
  const setup = `
    import { syncBuiltinESMExports } from "node:module";
    import threads from "node:worker_threads";
    const report = "require('node:fs').writeSync(1, ['net', 'worker', 'fs.read'].map((scope) => process.permission?.has(scope)) + '\\\\n');";
    threads.Worker = class extends threads.Worker {
      constructor(source, options) { super(report + source, options); }
    };
    syncBuiltinESMExports();
  `;
  assert.equal(await outcome(t, await mock(t), ALLOWED, {}, setup), "true,false,false");
});

test("an audit of permissions denies nothing", async (t) => {
  assert.equal(await outcome(t, await mock(t), ["--no-warnings", "--permission-audit"]), "locked");
});
