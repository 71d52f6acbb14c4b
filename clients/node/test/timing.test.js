// The timing rules of docs/design/protocol/clients.md, checked on a virtual clock.

import assert from "node:assert/strict";
import { once } from "node:events";
import { afterEach, beforeEach, test } from "node:test";

import { Contended, Lost, Unavailable } from "../lib/errors.js";
import { HANG, refused } from "./mock.js";
import { DEFAULT_HANDLERS, Simulation, granted } from "./simulation.js";

/** @type {Simulation} */
let sim;
beforeEach(() => { sim = new Simulation(); });
afterEach(() => sim.stop());

/** @type {(options: object, ...proxies: import("./simulation.js").Handlers[]) => Promise<any>} */
async function acquire(options, ...proxies) {
  const client = await sim.start(...proxies);
  return sim.run(client.lock("a", options));
}

/** @type {(delay: number, response: object) => () => Promise<object>} */
const delayed = (delay, response) => () => sim.sleep(delay).then(() => response);
const contended = () => ({ contended: { retryAfter: "5s" } });

test("validity counts from before the request", async () => {
  const Acquire = delayed(300, granted({ validity: "20s", servedFor: "0.100s" }));
  assert.equal((await acquire({}, { Acquire })).validFor, 19_800);
});

test("a renewal extends the lease and never shortens it", async () => {
  const validities = ["30s", "5s"];
  const Renew = () => ({ renewed: { validity: validities.shift() } });
  const lock = await acquire({ ttl: 600 }, { Renew });
  await sim.advance(500);
  assert.deepEqual([validities, lock.validFor], [[], 29_700]);
});

test("a renewal starts a third of the TTL after the last successful one was sent", async () => {
  await acquire({ ttl: 1_500 }, { Renew: delayed(100, DEFAULT_HANDLERS.Renew()) });
  await sim.advance(2_200);
  assert.deepEqual(sim.times("Renew"), [500, 1_000, 1_500, 2_000]);
  assert.equal(sim.calls("Renew")[0].message.ttl, "1.500s");
});

test("shortened renewals keep the lease", async () => {
  const Acquire = () => granted({ validity: "3s" });
  const lock = await acquire({ ttl: 3_000 }, { Acquire, Renew: () => ({ renewed: { validity: "0.500s" } }) });
  await sim.advance(10_000);
  assert(lock.isValid);
});

test("a hung proxy leaves time to renew at the next one", async () => {
  const lock = await acquire({ ttl: 2_000 }, { Renew: () => HANG }, {});
  await sim.advance(3_000);
  assert.deepEqual(sim.calls("Renew").slice(0, 2).map(({ proxy }) => proxy), [0, 1]);
  assert(lock.isValid);
});

test("a loss reports the last error from each proxy", async () => {
  const lock = await acquire({ ttl: 2_000 }, ...["first", "second"].map((reason) => ({ Renew: () => new Error(reason) })));
  await sim.run(once(lock.signal, "abort"));
  assert.match(lock.signal.reason.message, /in time: \S+:1: first; \S+:2: second$/);
});

test("the loss is signalled `notice` before expiry and is final", async () => {
  const Renew = delayed(1_000, { renewed: { validity: "90s" } });
  const lock = await acquire({ ttl: 2_000, notice: 900 }, { Renew });
  await sim.run(once(lock.signal, "abort"));
  const lost = lock.signal.reason;
  assert(lost instanceof Lost);
  assert.match(lost.message, /the lease of a is lost: no proxy renewed it in time/);
  assert.deepEqual([sim.now, lock.signal.reason.validFor], [1_100, 900]);
  await sim.advance(800);
  assert.deepEqual([lock.isValid, lock.validFor], [false, 0]);
});

test("contention fails immediately without a wait", async () => {
  await assert.rejects(acquire({}, { Acquire: contended }), Contended);
  assert.equal(sim.now, 0);
});

test("an acquire is retried until 10 s after its wait", async () => {
  const Acquire = () => refused(503, "unavailable");
  await assert.rejects(acquire({ wait: 500 }, { Acquire }), Unavailable);
  // The client skips the last backoff, which is random and at most 100 ms.
  assert(sim.now >= 10_400 && sim.now <= 10_500, `${sim.now}`);
});

for (const [wait, failover] of [[0, 2_000], [60_000, 3_500]]) {
  test(`an acquire with a wait of ${wait} ms leaves a hung proxy at ${failover} ms`, async () => {
    await acquire({ wait }, { Acquire: () => HANG, Check: () => HANG }, {});
    assert.deepEqual(sim.times("Acquire"), [0, failover]);
  });
}

test("a waiter stays at a proxy that responds to health checks", async () => {
  await acquire({ wait: 60_000 }, { Acquire: delayed(5_000, granted({ servedFor: "4.9s" })) });
  assert.deepEqual([sim.times("Acquire"), sim.times("Check")], [[0], [2_000, 4_000]]);
});

test("a wait does not count towards the first renewal, but a slow attempt does", async () => {
  await acquire({ wait: 60_000, ttl: 9_000 }, { Acquire: delayed(5_000, granted({ servedFor: "5s", validity: "8s" })) });
  await sim.advance(3_000);
  assert.deepEqual(sim.times("Renew"), [7_000]);
});

test("an acquire that is cancelled during backoff is not retried", async () => {
  const cancel = new AbortController();
  sim.sleep(100).then(() => cancel.abort());
  const options = { wait: 60_000, signal: cancel.signal };
  await assert.rejects(acquire(options, { Acquire: contended }), { name: "AbortError" });
  await sim.advance(5_000);
  assert.deepEqual(sim.times("Acquire"), [0]);
});

test("a grant that arrives after its request timed out is released", async () => {
  await acquire({}, { Acquire: delayed(3_000, granted({ lockId: "rl1_old" })) }, {});
  await sim.advance(1_500);
  assert.deepEqual(sim.calls("Release").map(({ message }) => message.lockId), ["rl1_old"]);
});

for (const [validity, timeout] of [["1s", 2_000], ["60s", 10_000]]) {
  test(`an unanswered release of a ${validity} lease fails at ${timeout} ms`, async () => {
    const lock = await acquire({}, { Acquire: () => granted({ validity }), Release: () => HANG });
    await assert.rejects(sim.run(lock.release()), Unavailable);
    assert.equal(sim.now, timeout);
  });
}

for (const [name, options, start, stall, wasHeld] of [
  ["expires before the worker receives the release", {}, 1_800, 300, true],
  ["is missing before its expiry", {}, 1_800, 100, false],
  ["expired before the release", {}, 2_000, 300, false],
  ["was lost before the release", { notice: 500 }, 1_800, 300, false],
  ["reaches `atMostFor` before the worker receives the release", { atMostFor: 1_000 }, 800, 300, true],
]) {
  test(`a release resolves to ${wasHeld} if the lease ${name}`, async () => {
    const proxy = { Renew: () => HANG, Release: () => ({ outcome: "RELEASE_OUTCOME_NOT_HELD" }) };
    const lock = await acquire({ ttl: 2_000, ...options }, proxy);
    await sim.advance(start);
    sim.messageDelay = stall;
    assert.equal(await sim.run(lock.release()), wasHeld);
  });
}

test("a release requests the remainder of `atMostEvery`", async () => {
  const lock = await acquire({ atMostEvery: 50_000 }, {});
  await sim.advance(300);
  await sim.run(lock.release());
  assert.equal(sim.calls("Release")[0].message.keepFor, "49.700s");
});

test("`atMostEvery` counts from the arrival of the grant", async () => {
  const Acquire = delayed(5_000, granted({ validity: "50s", servedFor: "4s" }));
  const lock = await acquire({ atMostEvery: 50_000, wait: 10_000 }, { Acquire });
  await sim.run(lock.release());
  assert.equal(sim.calls("Release")[0].message.keepFor, "50.000s");
});

test("`atMostFor` signals the loss `notice` early and releases on time, with the minimum hold", async () => {
  const lock = await acquire({ ttl: 1_500, notice: 400, atMostFor: 5_000, atMostEvery: 8_000 }, {});
  await sim.run(once(lock.signal, "abort"));
  assert.deepEqual([sim.now, lock.signal.reason.validFor, sim.times("Release")], [4_600, 400, []]);
  assert.match(lock.signal.reason.message, /atMostFor/);
  await sim.advance(1_000);
  assert.equal(await sim.run(lock.release()), false);
  assert.deepEqual(sim.calls("Release").map(({ at, message }) => [at, message.keepFor]), [[5_000, "3.000s"]]);
  assert.equal(sim.calls("Renew").length, 9);
});

test("`close` signals each holder, and releases when the holder does or after `notice`", async () => {
  const client = await sim.start({ Acquire: ({ name }) => granted({ lockId: name, validity: "60s" }) });
  const lock = (name, more) => sim.run(client.lock(name, { ttl: 60_000, notice: 3_000, ...more }));
  const [prompt, slow] = [await lock("prompt"), await lock("slow")];
  const periodic = await lock("periodic", { atMostEvery: 50_000_000 });
  prompt.signal.addEventListener("abort", () => sim.sleep(700).then(() => prompt.release()));
  const closed = client.close();
  assert.deepEqual([slow.isValid, slow.signal.reason.validFor], [false, 3_000]);
  await sim.run(closed);
  await sim.run(sim.sleep(1_000).then(() => periodic.release()));
  const releases = sim.calls("Release").map(({ at, message }) => [at, message.lockId, message.keepFor]);
  assert.deepEqual(releases, [[700, "prompt", undefined], [3_000, "slow", undefined], [4_000, "periodic", "49996.000s"]]);
});

for (const [stopsAfter, closedAt] of [[3_000, 3_000], [20_000, 8_000]]) {
  test(`\`close\` waits ${closedAt} ms for a daily job that stops after ${stopsAfter} ms`, async () => {
    const client = await sim.start({});
    const job = client.using("a", { atMostEvery: 50_000_000 }, () => sim.sleep(stopsAfter)).catch(() => {});
    await sim.advance(0);

    await sim.run(client.close());
    assert.equal(sim.now, closedAt);
    await sim.run(job);
    assert.deepEqual(sim.times("Release"), [stopsAfter]);
  });
}

test("daily jobs that close their client wait neither for themselves nor for each other", async () => {
  const client = await sim.start({});
  const job = (name) => client.using(name, { atMostEvery: 50_000_000, notice: 200 }, () => sim.sleep(100).then(() => client.close()));

  await sim.run(Promise.allSettled([job("a"), job("b")]));
  assert.equal(sim.now, 300);
});
