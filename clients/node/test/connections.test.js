// Transports, addresses, connection usage and process exit.

import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import https from "node:https";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, Invalid, Unavailable } from "../index.js";
import { CallBatcher } from "../lib/call-batcher.js";
import { Cancellation } from "../lib/cancellation.js";
import { CleanupTasks } from "../lib/cleanup.js";
import { Clock } from "../lib/clock.js";
import { tlsContext } from "../lib/credentials.js";
import { Semaphore } from "../lib/failover.js";
import { RedlockProxy } from "../lib/proxy.js";
import { HANG, granted, refused } from "./mock.js";
import { Program, certificate, client, failure, folder, mock, script, until } from "./support.js";

const unimplemented = () => refused(404, "unimplemented");

test("TLS certificates are read again for each new connection", async (t) => {
  const file = folder(t);
  const [server, one, other] = ["locks.test", "worker-1", "worker-2"].map((name) => certificate(file, name));
  const read = (name) => fs.readFileSync(name);
  const seen = [];
  const acquire = (_, { socket }) => {
    seen.push(socket.getPeerCertificate().subject.CN);
    // The padding makes the response span many TLS records and reads.
    return granted({ padding: "x".repeat(1 << 20) });
  };
  const identity = { cert: read(server.certFile), key: read(server.keyFile) };
  const known = { ca: [read(one.certFile), read(other.certFile)], requestCert: true, rejectUnauthorized: true };
  const proxy = await mock(t, { Acquire: acquire }, https.createServer({ ...identity, ...known }));
  const servers = [`https://127.0.0.1:${proxy.port}`];
  const mine = { certFile: file("mine.pem"), keyFile: file("mine.key") };
  const use = ({ certFile, keyFile }) => { fs.copyFileSync(certFile, mine.certFile); fs.copyFileSync(keyFile, mine.keyFile); };
  use(one);
  const encrypted = new Client({ servers, caFile: server.certFile, serverName: "locks.test", ...mine });
  await encrypted.lock("a");
  use(other);
  proxy.server.closeAllConnections();
  await encrypted.lock("b");
  assert.deepEqual([...new Set(seen)], ["worker-1", "worker-2"]);

  const wrong = [[{ serverName: "locks.test" }, "self-signed"], [{ caFile: server.certFile }, "IP"]];
  await Promise.all(wrong.map(async ([options, word]) => {
    const error = await failure(new Client({ servers, ...mine, ...options }).lock("a"));
    assert(error instanceof Unavailable && error.message.includes(word), `${word}: ${error}`);
  }));
  assert.throws(() => new Client({ servers, certFile: mine.certFile }), Invalid);
});

test("connects through a Unix socket", async (t) => {
  const socket = folder(t)("s");
  const proxy = await mock(t);
  const local = http.createServer((request, response) => proxy.server.emit("request", request, response)).listen(socket);
  await once(local, "listening");
  t.after(() => { local.closeAllConnections(); local.close(); });
  for (const name of [`unix:${socket}`, `unix://${socket}`]) assert.equal((await new Client({ servers: [name] }).lock("a")).token, 7);
});

test("addresses are parsed as on the command line", () => {
  for (const server of ["127.0.0.1:1", "http://a/", " https://a:2 ", "unix:/s", "[::1]:5"]) new Client({ servers: [server] });
  for (const server of ["ftp://a", "http://u:secret@a", "http://a/b", "unix:s", "http://", "a:b"]) {
    const isRight = (error) => error instanceof Invalid && !error.message.includes("secret");
    assert.throws(() => new Client({ servers: [server] }), isRight, server);
  }
});

test("HTTP proxy environment variables are ignored", async (t) => {
  const [proxy, web] = [await mock(t), await mock(t)];
  const named = { HTTP_PROXY: web.url, http_proxy: web.url, ALL_PROXY: web.url, NO_PROXY: "", no_proxy: "", NODE_USE_ENV_PROXY: "1" };
  const program = new Program(t, process.execPath, ["--input-type=module", "--eval", `
    import { lock } from ${JSON.stringify(new URL("../index.js", import.meta.url))};
    console.log((await lock("a")).token);
  `], { REDLOCKD_SERVER: proxy.url, ...named });
  assert.equal(await program.line("a token", () => true), "7");
  assert.equal(web.calls.length, 0);
});

test("a pending acquire keeps the process alive, but a held lease does not", async (t) => {
  const slow = async () => { await sleep(500); return granted({ validity: "60s" }); };
  const proxy = await mock(t, { Acquire: slow });
  const program = new Program(t, process.execPath, ["--input-type=module", "--eval", `
    import { lock } from ${JSON.stringify(new URL("../index.js", import.meta.url))};
    console.log((await lock("a")).token);
  `], { REDLOCKD_SERVER: proxy.url });
  assert.equal(await program.ended, 0);
  assert.equal(await program.line("a token", () => true), "7");
});

test("a rotated token file is read again", async (t) => {
  const tokenFile = folder(t)("token");
  fs.writeFileSync(tokenFile, "first");
  const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }) });
  await client([proxy], { tokenFile }).lock("a", { ttl: 600 });
  fs.writeFileSync(tokenFile, "second");
  await until("the new token", () => proxy.callsTo("Renew").some(({ headers }) => headers.authorization === "Bearer second"));
});

test("a reused connection that was closed does not cause a failover", async (t) => {
  const drop = ({ attempt }, { socket }) => (attempt === 1 ? socket.destroy() && HANG : granted());
  const [first, second] = [await mock(t, { Acquire: drop }), await mock(t)];
  const one = client([first, second]);
  await one.leader("a");
  await one.lock("a");
  assert.deepEqual([first.callsTo("Acquire").length, second.calls.length], [2, 0]);
});

for (const [how, ending] of [["runs out of work", "cancel.abort()"], ["calls `process.exit`", "process.exit()"]]) {
  test(`a process that ${how} withdraws its acquire first`, async (t) => {
    const proxy = await mock(t, { Acquire: ({ abandon }) => (abandon ? granted() : HANG) });
    const program = script(t, proxy, `
      const cancel = new AbortController();
      redlockd.lock("a", { wait: 60_000, signal: cancel.signal }).catch(() => {});
      process.stdin.resume().on("end", () => ${ending});
    `);
    await until("the request", () => proxy.calls.length > 0);
    program.child.stdin.end();
    assert.equal(await program.ended, 0);
    await until("the release", () => proxy.callsTo("Release").length > 0);
  });
}

test("hundreds of concurrent leases use few connections to a proxy without batch methods", async (t) => {
  let connections = 0;
  const acquire = ({ name }) => granted({ lockId: name, validity: "90s" });
  const proxy = await mock(t, { Acquire: acquire, Renew: () => ({ renewed: { validity: "90s" } }), RenewBatch: unimplemented, CallBatch: unimplemented });
  proxy.server.on("connection", () => { connections++; });
  const one = client([proxy]);
  const leases = await Promise.all(Array.from({ length: 500 }, (_, number) => one.lock(`a${number}`, { ttl: 9_000 })));
  await until("all renewals", () => proxy.countDistinct("Renew", "lockId") === 500);
  assert(leases.every((lease) => lease.isValid));
  // Each call that timed out on a busy host needs another connection.
  const repeated = proxy.calls.length - 1_000;
  assert(connections <= 200 + repeated, `${connections}`);
  await one.close();
  assert.equal(proxy.countDistinct("Release", "lockId"), 500);
  assert(leases.every((lease) => !lease.isValid && lease.signal.aborted));
});

test("an unusable credential file is `Invalid` and names its option", async (t) => {
  const file = folder(t);
  const [missing, text] = [file("missing"), file("text")];
  fs.writeFileSync(text, "two words");
  const servers = [`https://127.0.0.1:${(await mock(t)).port}`];
  for (const path of [missing, text]) {
    for (const options of [{ caFile: path }, { certFile: path, keyFile: path }, { tokenFile: path }]) {
      const one = new Client({ servers, ...options });
      const expected = { name: "Invalid", message: new RegExp(Object.keys(options)[0]) };
      for (const call of [() => one.lock("a"), () => one.leader("a"), () => one.lead("a", assert.fail)]) await assert.rejects(call, expected);
      await one.close();
    }
  }
});

test("a token file may appear after the first call, and vanish while it is rotated", async (t) => {
  const tokenFile = folder(t)("token");
  const errors = [];
  const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }) });
  const one = client([proxy], { tokenFile, onRenewalError: (error) => errors.push(error) });
  await assert.rejects(one.lock("a"), Invalid);
  fs.writeFileSync(tokenFile, "first");
  await one.lock("a", { ttl: 600 });
  fs.rmSync(tokenFile);
  const owner = one.leader("a");
  await until("a failed renewal", () => errors.length > 0);
  fs.writeFileSync(tokenFile, "second");
  assert.equal(await owner, null);
});

test("a lease is renewed while a backlog of acquires occupies every connection for calls", async (t) => {
  const proxy = await mock(t, { Acquire: ({ name }) => (name === "held" ? granted({ validity: "60s" }) : HANG), CallBatch: unimplemented });
  const one = client([proxy]);
  await one.lock("held", { ttl: 600 });
  const backlog = Array.from({ length: 2_000 }, (_, index) => failure(one.lock(`queued/${index}`)));
  await until("the backlog", () => proxy.callsTo("Acquire").length > 64);
  const before = proxy.callsTo("Renew").length;
  await until("more renewals", () => proxy.callsTo("Renew").length >= before + 3);
  assert(proxy.countDistinct("Acquire", "name") < backlog.length, "the renewals waited for the backlog");
  await Promise.all([one.close(), ...backlog]);
});

test("TLS files are parsed again only when they have changed", (t) => {
  const file = folder(t);
  const credentials = certificate(file, "worker");
  const first = tlsContext(credentials);
  assert.equal(tlsContext(credentials), first);
  certificate(file, "worker");
  assert.notEqual(tlsContext(credentials), first);
});

test("a batch has a timeout header below the client's timeout, and its errors omit the token", async (t) => {
  const tokenFile = folder(t)("token");
  fs.writeFileSync(tokenFile, "rlt_token");
  const proxy = await mock(t, { Acquire: (_, { headers }) => refused(400, "invalid_argument", headers.authorization) });
  const one = client([proxy], { tokenFile });
  await until("a batch", async () => {
    for (const error of await Promise.all([..."abcdefgh"].map((name) => failure(one.lock(name))))) assert.equal(error.message, "Bearer ***");
    return proxy.callsTo("CallBatch").length > 0;
  });
  assert.equal(proxy.callsTo("CallBatch")[0].headers["connect-timeout-ms"], "1800");
});

test("a call that is cancelled while its batch waits for a connection is not sent", async (t) => {
  const server = certificate(folder(t), "locks.test");
  const proxy = await mock(t, {}, https.createServer({ cert: fs.readFileSync(server.certFile), key: fs.readFileSync(server.keyFile) }));
  const clock = new Clock();
  const batcher = new CallBatcher({ clock, semaphores: { calls: new Semaphore(1) }, cleanup: new CleanupTasks() });
  const target = new RedlockProxy(`https://127.0.0.1:${proxy.port}`, { caFile: server.certFile, serverName: "locks.test" }, clock);
  const cancellation = new Cancellation();
  proxy.server.on("connection", () => cancellation.cancel());
  const cancelled = failure(batcher.call(target, "Acquire", { name: "a" }, { cancellation, onUnanswered: assert.fail }));
  await Promise.all([cancelled, batcher.call(target, "Acquire", { name: "b" })]);
  assert.deepEqual(proxy.callsTo("Acquire").map(({ message }) => message.name), ["b"]);
});

for (const [kind, count] of [["a lone release", 1], ["batched releases", 20]]) {
  test(`a process that calls \`process.exit\` first sends ${kind}`, async (t) => {
    const proxy = await mock(t, { Acquire: ({ name }) => granted({ lockId: name, validity: "60s" }) });
    const program = script(t, proxy, `
      const leases = await Promise.all(Array.from({ length: ${count} }, (_, number) => redlockd.lock("a" + number, { wait: 60_000 })));
      for (const lease of leases) lease.release();
      process.exit();
    `);
    assert.equal(await program.ended, 0);
    await until("the releases", () => proxy.countDistinct("Release", "lockId") === count);
  });
}
