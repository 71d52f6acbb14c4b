// Direct calls: the first attempts that the main thread sends, and their takeover by the worker.

import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import https from "node:https";
import { describe, test } from "node:test";

import { Contended, NotAllowed, Unavailable } from "../index.js";
import { isDirect, warmUp } from "./direct.js";
import { DEFAULT_HANDLERS, HANG, granted, invalidField, refused } from "./mock.js";
import { ExecutionError, Redlock } from "./redlock/packages.js";
import { certificate, client, failure, folder, mock, script, until } from "./support.js";

const NOT_HELD = { outcome: "RELEASE_OUTCOME_NOT_HELD" };
const HELD_BY_COPY = { contended: { heldBySameRequest: true } };
/** Code that blocks the event loop until standard input closes. */
const BLOCK = "fs.readFileSync(0);";

/** Returns a grant whose lock ID shows the name and the attempt, such as `a/1`. */
const grant = ({ name, attempt }, more) => granted({ lockId: `${name}/${attempt}`, fencingToken: String(attempt), ...more });
const acquires = (proxy) => proxy.callsTo("Acquire").filter(({ message }) => message.name === "a");
const callsFor = (proxy, method, lockId = "a/1") => proxy.callsTo(method).filter(({ message }) => message.lockId === lockId);

function disconnect(_, { socket }) {
  socket.destroy();
  return HANG;
}

/** Starts a proxy whose given handlers apply only to the first attempt to lock `a`, and to its lease. */
const proxyWith = (t, { Acquire = (message) => grant(message), Release = DEFAULT_HANDLERS.Release } = {}, server) => mock(t, {
  Acquire: (message, call) => (message.name === "a" && message.attempt === 1 ? Acquire(message, call) : grant(message)),
  Release: (message, call) => (message.lockId === "a/1" ? Release(message, call) : DEFAULT_HANDLERS.Release()),
}, server);

async function busyClient(t, proxies, options) {
  const locks = client(proxies, options);
  t.after(() => locks.close());
  await warmUp(locks);
  return locks;
}

const busyScript = (t, proxy, code) => script(t, proxy, `
  import fs from "node:fs";
  import { warmUp } from ${JSON.stringify(new URL("direct.js", import.meta.url))};
  const client = new redlockd.Client();
  await warmUp(client);
  ${code}
`);

test("a busy client sends batches from its own thread, with TLS and the current token", async (t) => {
  const file = folder(t);
  const { certFile, keyFile } = certificate(file, "locks.test");
  const proxy = await proxyWith(t, {}, https.createServer({ cert: fs.readFileSync(certFile), key: fs.readFileSync(keyFile) }));
  fs.writeFileSync(file("token"), "old");
  const options = { caFile: certFile, serverName: "locks.test", tokenFile: file("token") };
  const locks = await busyClient(t, [{ url: `https://127.0.0.1:${proxy.port}` }], options);

  fs.writeFileSync(file("token"), "new");
  await Promise.all(["a", "b"].map((name) => locks.using(name, () => {})));

  const [batch] = proxy.callsTo("CallBatch");
  assert.ok(isDirect(batch));
  assert.equal(batch.headers.authorization, "Bearer new");
  assert.equal(batch.headers["redlock-single-group"], "1");
});

test("`batching: false` leaves every call to the worker", async (t) => {
  const proxy = await proxyWith(t);
  const locks = client([proxy], { batching: false });

  for (let count = 0; count < 20; count++) await locks.using("a", () => {});

  assert.ok(!proxy.calls.some(isDirect));
});

test("a rejected batch is repeated as single calls", async (t) => {
  const proxy = await proxyWith(t);
  proxy.handlers.CallBatch = () => refused(404, "unimplemented");
  const locks = await busyClient(t, [proxy]);

  assert.deepEqual(await Promise.all(["a", "b"].map((name) => locks.using(name, () => name))), ["a", "b"]);
});

for (const [kind, response] of [[Contended, { contended: { owner: "rival" } }], [NotAllowed, refused(403, "permission_denied")]]) {
  test(`${kind.name} is final`, async (t) => {
    const proxy = await proxyWith(t, { Acquire: () => response });
    const locks = await busyClient(t, [proxy]);

    await assert.rejects(locks.lock("a"), kind);
    assert.equal(acquires(proxy).length, 1);
  });
}

for (const [fault, Acquire] of Object.entries({ "a timeout": () => HANG, "an error": () => refused(503, "unavailable") })) {
  test(`after ${fault}, the worker retries an acquire at the next proxy with its request ID`, async (t) => {
    const proxies = [await proxyWith(t, { Acquire }), await proxyWith(t)];
    const locks = await busyClient(t, proxies);

    assert.equal(await locks.using("a", ({ token }) => token), 2);

    const [[first], [second]] = proxies.map(acquires);
    assert.equal(second.message.requestId, first.message.requestId);
  });
}

test("the worker takes over the lease of a copy, in a single call and in a batch", async (t) => {
  for (const names of [["a"], ["a", "b"]]) {
    const proxy = await proxyWith(t, { Acquire: () => HELD_BY_COPY });
    const locks = await busyClient(t, [proxy]);

    const [token] = await Promise.all(names.map((name) => locks.using(name, (lease) => lease.token)));

    const [first, second] = acquires(proxy);
    assert.ok(token > 1);
    assert.equal(second.message.requestId, first.message.requestId);
  }
});

test("a direct attempt counts towards the one retry for a copy", async (t) => {
  const proxy = await proxyWith(t);
  const locks = await busyClient(t, [proxy]);
  proxy.handlers.Acquire = (message) => (message.attempt <= 2 ? HELD_BY_COPY : grant(message));

  await assert.rejects(locks.lock("a"), Contended);

  await until("the release", () => callsFor(proxy, "Release", "a/3").length > 0);
});

test("a waiter's first attempt is a direct batch, and the worker continues its wait", async (t) => {
  const proxy = await proxyWith(t, { Acquire: () => ({ contended: {} }) });
  const locks = await busyClient(t, [proxy]);

  await locks.using("a", { wait: Infinity }, () => {});

  const [first, second] = acquires(proxy);
  assert.deepEqual([first.path.endsWith("/CallBatch"), first.message.wait, isDirect(second)], [true, "10.000s", false]);
  assert.equal(second.message.requestId, first.message.requestId);
});

test("a connection that serves no waiter is replaced, although the worker's connection works", async (t) => {
  const proxy = await mock(t);
  const locks = await busyClient(t, [proxy]);
  // A proxy without a quorum responds like this to every acquire with a wait.
  const withoutQuorum = new Set(proxy.calls.filter(isDirect).map(({ socket }) => socket));
  proxy.handlers.CallBatch = ({ calls }, { socket }) => ({
    results: calls.map(() => (withoutQuorum.has(socket) ? { mustQueue: {} } : { acquire: granted() })),
  });

  await until("a direct batch on a new connection", async () => {
    await locks.using("a", { wait: 60_000 }, () => {});
    return proxy.callsTo("CallBatch").some((call) => isDirect(call) && !withoutQuorum.has(call.socket));
  });
});

test("a held lock replaces a connection at most once a second", async (t) => {
  const proxy = await proxyWith(t, { Acquire: () => ({ contended: {} }) });
  const locks = await busyClient(t, [proxy]);
  const started = performance.now();

  for (let count = 0; count < 30; count++) await locks.using("a", { wait: 60_000 }, () => {});

  const connections = new Set(proxy.callsTo("CallBatch").map(({ socket }) => socket));
  assert.ok(connections.size <= 2 + (performance.now() - started) / 1_000);
});

test("the drop-in's direct calls", async (t) => {
  const proxy = await mock(t);
  const redlock = new Redlock([{}], { stage: "redlockd", namespace: "shop", client: client([proxy]) });
  const lockDirectly = () => until("a direct acquire", async () => {
    const lock = await redlock.acquire(["a"], 60_000);
    return isDirect(proxy.callsTo("Acquire").at(-1)) && lock;
  });

  await t.test("include the release", () => until("a direct release", async () => {
    await (await lockDirectly()).release();
    return proxy.callsTo("Release").some(isDirect);
  }));

  await t.test("leave a shortened lock to the worker", async () => {
    const before = proxy.callsTo("Release").length;
    await (await lockDirectly()).extend(100);
    await until("the release", () => proxy.callsTo("Release").length > before);
  });

  await t.test("report a lost lock", async () => {
    proxy.handlers.Release = () => NOT_HELD;
    await assert.rejects((await lockDirectly()).release(), ExecutionError);
  });

  await t.test("give way to long holds when the maximum TTL is lowered", async () => {
    await lockDirectly();
    proxy.handlers.Acquire = ({ holdFor }) => (holdFor ? granted({ holdFor }) : invalidField("ttl"));
    await redlock.acquire(["a"], 60_000);
    const before = proxy.calls.length;

    await redlock.acquire(["a"], 60_000);
    assert.ok(!proxy.calls.slice(before).some(isDirect));
  });
});

test("a grant that arrives after its timeout is released", async (t) => {
  const proxy = await proxyWith(t, { Acquire: (message, { socket }) => once(socket, "end").then(() => grant(message)) });
  const locks = await busyClient(t, [proxy]);

  await locks.using("a", () => {});

  await until("the release", () => callsFor(proxy, "Release").length > 0);
});

for (const [name, first, wasHeld] of [
  ["is a loss at the first attempt", () => NOT_HELD, false],
  ["is a loss after a rate limit", () => refused(429, "resource_exhausted"), false],
  ["is no loss after a lost response", disconnect, true],
]) {
  test(`NOT_HELD ${name}`, async (t) => {
    let attempts = 0;
    const proxy = await proxyWith(t, { Release: (...args) => (++attempts === 1 ? first(...args) : NOT_HELD) });
    const lease = await (await busyClient(t, [proxy])).lock("a");

    assert.equal(await lease.release(), wasHeld);
  });
}

test("a new lease can be downgraded, detached and lost", async (t) => {
  const proxy = await proxyWith(t);
  const locks = await busyClient(t, [proxy]);

  await locks.using("a", (lease) => lease.downgrade());
  assert.ok(callsFor(proxy, "Renew")[0].message.downgrade);
  assert.ok(callsFor(proxy, "Release").length > 0);

  assert.equal(await (await locks.lock("b")).detach(), "b/1");

  proxy.handlers.Renew = () => ({ lost: { revoked: true } });
  const { signal } = await locks.lock("c", { ttl: 1_000 });
  assert.match((await until("the loss", () => signal.reason)).message, /revoked/);
});

for (const [kind, name, options] of [["the same name", "a", { atMostFor: 60_000 }], ["several names", "b", { and: ["a"] }], ["a subtree", "b", { subtree: true }]]) {
  test(`an acquire does not overtake the worker's release of ${kind}`, async (t) => {
    const proxy = await proxyWith(t);
    const locks = await busyClient(t, [proxy]);
    const lease = await locks.lock(name, options);

    await Promise.all([lease.release(), locks.using("a", () => {})]);

    assert.ok(!acquires(proxy).some(isDirect));
  });
}

test("closing withdraws an acquire, and releases its late grant", async (t) => {
  let respond;
  const proxy = await proxyWith(t, { Acquire: (message) => new Promise((resolve) => { respond = () => resolve(grant(message)); }) });
  const locks = await busyClient(t, [proxy]);
  const error = failure(locks.lock("a"));
  await until("the acquire", () => respond);

  const closed = locks.close();
  await until("the withdrawal", () => acquires(proxy).some(({ message }) => message.abandon));
  respond();
  await closed;

  assert.ok(await error instanceof Unavailable);
  await until("both releases", () => ["a/1", "a/2"].every((lockId) => callsFor(proxy, "Release", lockId).length > 0));
});

describe("in its own process", { concurrency: 2 }, () => {
  test("a lease is renewed if the event loop blocks right after the grant", async (t) => {
    const proxy = await proxyWith(t);
    const program = busyScript(t, proxy, `await client.using("a", { ttl: 1_000 }, () => { ${BLOCK} });`);

    await until("renewals", () => callsFor(proxy, "Renew").length >= 2);
    program.child.stdin.end();
    assert.equal(await program.ended, 0);
  });

  test("a lone call does not wait for other work in the event loop", async (t) => {
    const proxy = await proxyWith(t);
    const program = busyScript(t, proxy, `setImmediate(() => { ${BLOCK} }); await client.lock("a");`);

    await until("the acquire", () => acquires(proxy).length > 0);
    program.child.stdin.end();
    assert.equal(await program.ended, 0);
  });

  test("a timeout is retried if global timers are numbers, as under jsdom", async (t) => {
    const program = busyScript(t, await proxyWith(t, { Acquire: () => HANG }), 'globalThis.setTimeout = () => 1; await client.lock("a");');

    assert.equal(await program.ended, 0);
  });

  test("a grant that expires while the event loop is blocked is replaced", async (t) => {
    const proxy = await proxyWith(t, { Acquire: (message) => grant(message, { validity: "1s" }) });
    const program = busyScript(t, proxy, `
      const lease = client.lock("a", { ttl: 1_000 });
      await new Promise(process.nextTick);
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_100);
      console.log((await lease).isValid ? "valid" : "expired");
    `);

    assert.equal(await program.line("the lease", () => true), "valid");
    assert.equal(new Set(acquires(proxy).map(({ message }) => message.requestId)).size, 1);
    assert.equal(await program.ended, 0);
  });

  for (const [name, delay] of [["before it is sent", ""], ["before it fails", "await new Promise(process.nextTick);"]]) {
    test(`a release completes if the event loop blocks ${name}`, async (t) => {
      const proxies = [await proxyWith(t, { Release: () => refused(503, "unavailable") }), await proxyWith(t)];
      const program = busyScript(t, { url: proxies.map(({ url }) => url).join() }, `
        const released = (await client.lock("a")).release();
        ${delay} ${BLOCK}
        process.exitCode = await released ? 0 : 1;
      `);

      await until("the release", () => callsFor(proxies[1], "Release").length > 0);
      program.child.stdin.end();
      assert.equal(await program.ended, 0);
    });
  }

  test("an exit withdraws an acquire, and sends a queued release", async (t) => {
    const proxy = await proxyWith(t, { Acquire: () => HANG });
    busyScript(t, proxy, 'client.lock("a"); await new Promise(process.nextTick); process.exit();');
    await until("the withdrawal", () => acquires(proxy).some(({ message }) => message.abandon));

    busyScript(t, proxy, '(await client.lock("b")).release(); process.exit();');
    await until("the release", () => callsFor(proxy, "Release", "b/1").length > 0);
  });

  test("fake timers do not delay a call", async (t) => {
    const program = busyScript(t, await proxyWith(t), `
      import timers from "node:timers";
      for (const name of ["setImmediate", "setTimeout", "queueMicrotask"]) globalThis[name] = timers[name] = () => {};
      console.log(await client.using("a", () => "done"));
    `);

    assert.equal(await program.line("the result", () => true), "done");
  });
});
