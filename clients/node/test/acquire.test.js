// Long holds, long waits and cancellation, checked on a virtual clock.

import assert from "node:assert/strict";
import { afterEach, beforeEach, test } from "node:test";

import { HANG, invalidField, refused } from "./mock.js";
import { Simulation, granted } from "./simulation.js";

const DAY = 86_400_000;

let sim;
beforeEach(() => { sim = new Simulation(); });
afterEach(() => sim.stop());

const acquire = async (options, ...proxies) => sim.run((await sim.start(...proxies)).lock("a", options));
const sent = (field) => sim.calls("Acquire").map(({ message }) => message[field]);
const releasedIds = () => sim.calls("Release").map(({ message }) => message.lockId);
/** Responds like a proxy at which the lock stays held for the whole wait. */
const timeOut = ({ wait }) => sim.sleep(parseFloat(wait) * 1000).then(() => ({ contended: { retryAfter: "5s" } }));
/** Returns a handler that rejects a TTL beyond 5 minutes and passes other requests on. */
const limitTtl = (handler) => (message) => (parseFloat(message.ttl) > 300 ? invalidField("ttl", "too long") : handler(message));

/** Starts an acquire that is cancelled after 100 ms. */
async function cancelled(options, ...proxies) {
  const cancel = new AbortController();
  sim.sleep(100).then(() => cancel.abort());
  const client = await sim.start(...proxies);
  await assert.rejects(sim.run(client.lock("a", { wait: 60_000, ...options, signal: cancel.signal })), { name: "AbortError" });
  return client;
}

test("a period beyond the maximum TTL becomes a long hold", async () => {
  const lock = await acquire({ atMostEvery: 35 * DAY, atMostFor: 30 * DAY }, { Acquire: limitTtl(() => granted({ validity: "10s" })) });
  assert.deepEqual([sent("mode"), sent("holdFor")], [["LOCK_MODE_ALL", "LOCK_MODE_HOLD"], [undefined, "3024000.000s"]]);
  assert.equal(sent("ttl")[1], "10.000s");
  await sim.advance(1_000);
  assert.equal(await sim.run(lock.release()), true);
  assert.equal(sim.calls("Release")[0].message.keepFor, "3023999.000s");
});

test("a rejected long hold is not retried", async () => {
  await assert.rejects(acquire({ atMostEvery: DAY }, { Acquire: limitTtl(() => invalidField("hold_for")) }), { name: "Invalid", message: /^hold_for: / });
  assert.equal(sim.calls("Acquire").length, 2);
});

test("a contended error shows the reason and the end of a hold", async () => {
  const Acquire = () => ({ contended: { owner: "ops", reason: "release freeze", holdLeft: "3600s" } });
  const message = /^a is held by ops until \d{4}-\S+Z: release freeze$/;
  await assert.rejects(acquire({}, { Acquire }), { name: "Contended", reason: "release freeze", holdLeft: 3_600_000, message });
});

test("a long wait is a series of requests without pauses that keep their place", async () => {
  await assert.rejects(acquire({ wait: 25_000 }, { Acquire: timeOut }, {}), { name: "Contended", holdLeft: null, reason: "" });
  assert.deepEqual(sim.times("Acquire"), [0, 1_500, 11_500, 21_500]);
  assert.deepEqual([sent("wait"), sent("waited")], [["1.500s", "10.000s", "10.000s", "3.500s"], [undefined, "1.500s", "11.500s", "21.500s"]]);
  assert.deepEqual([sent("attempt"), new Set(sent("requestId")).size, sim.now], [[1, 2, 3, 4], 1, 25_000]);
});

test("a waiter stays at its proxy when another call fails over", async () => {
  const client = await sim.start({ Acquire: timeOut, Get: () => refused(503, "unavailable") }, {});
  sim.sleep(100).then(() => client.leader("a"));
  await assert.rejects(sim.run(client.lock("a", { wait: 15_000 })), { name: "Contended" });
  assert.deepEqual(["Get", "Acquire"].map((method) => sim.calls(method).map(({ proxy }) => proxy)), [[0, 1], [0, 0, 0]]);
});

for (const [name, wait, Acquire, expected] of [
  ["is omitted without a wait", 0, () => granted(), [undefined]],
  ["is omitted if one request covers the wait", 1_500, () => granted(), [undefined]],
  ["is the rest of a long wait", 25_000, (message) => (message.attempt < 3 ? timeOut(message) : granted()), ["23.500s", "13.500s", "3.500s"]],
  ["is ten years for an unlimited wait", Infinity, () => granted(), ["315360000.000s"]],
]) {
  test(`\`furtherWait\` ${name}`, async () => {
    await acquire({ wait }, { Acquire }, {});
    assert.deepEqual(sent("furtherWait"), expected);
  });
}

for (const [name, failure] of [["`unavailable`", refused(503, "unavailable")], ["a gateway error", { http: 504, text: "<html>" }]]) {
  test(`a wait moves to the next proxy after ${name}`, async () => {
    await acquire({ wait: 60_000 }, { Acquire: () => sim.sleep(500).then(() => failure) }, {});
    await sim.advance(5_000);
    assert.deepEqual(sim.calls("Acquire").map(({ proxy, at }) => [proxy, at]), [[0, 0], [1, 500]]);
  });
}

test("a cancelled request that stays open is abandoned after 1 s, and a grant is released", async () => {
  await cancelled({ and: ["b"] }, { Acquire: ({ abandon }) => (abandon ? granted({ lockId: "rl1_found" }) : HANG) }, {});
  await sim.advance(30_000);
  const [first, second, ...more] = sim.calls("Acquire");
  const { wait, furtherWait, ...same } = first.message;
  assert.deepEqual([second.proxy, second.at, second.message, more], [0, 1_100, { ...same, attempt: 2, abandon: true }, []]);
  assert.deepEqual(releasedIds(), ["rl1_found"]);
});

test("a cancelled request that gets a response is not abandoned", async () => {
  await cancelled({}, { Acquire: () => sim.sleep(300).then(() => granted({ lockId: "rl1_late" })) });
  await sim.advance(5_000);
  assert.deepEqual([sent("attempt"), releasedIds()], [[1], ["rl1_late"]]);
});

test("a cancelled request whose copy holds the lock is abandoned", async () => {
  const heldByCopy = () => sim.sleep(300).then(() => ({ contended: { heldBySameRequest: true } }));
  await cancelled({}, { Acquire: ({ abandon }) => (abandon ? granted({ lockId: "rl1_found" }) : heldByCopy()) });
  await sim.advance(5_000);
  assert.deepEqual([sent("abandon"), releasedIds()], [[undefined, true], ["rl1_found"]]);
});

test("a request whose copy always holds the lock is retried once, and so is its abandon request", async () => {
  await assert.rejects(acquire({}, { Acquire: () => ({ contended: { heldBySameRequest: true } }) }), { name: "Contended" });
  await sim.advance(30_000);
  assert.deepEqual(sent("abandon"), [undefined, undefined, true, true]);
});

test("a grant that arrives after the abandon request is released", async () => {
  const late = () => sim.sleep(9_000).then(() => granted({ lockId: "rl1_late" }));
  await cancelled({}, { Acquire: ({ abandon }) => (abandon ? { contended: {} } : late()) });
  await sim.advance(25_000);
  assert.deepEqual([sent("abandon"), releasedIds()], [[undefined, true], ["rl1_late"]]);
});

test("an acquire that gives up abandons only the attempts with an unknown result", async () => {
  const gateway = { Acquire: ({ abandon }) => (abandon ? granted() : { http: 502, text: "<html>" }) };
  await assert.rejects(acquire({}, gateway, { Acquire: () => ({ contended: {} }) }), { name: "Contended" });
  await sim.advance(5_000);
  assert.deepEqual(sim.calls("Acquire").map(({ proxy, message }) => [proxy, message.abandon]), [[0, undefined], [1, undefined], [0, true]]);
  assert.equal(releasedIds().length, 1);
});

test("`close` abandons at once and waits at most 2 s", async () => {
  const client = await cancelled({}, { Acquire: () => HANG });
  await sim.run(client.close());
  assert.deepEqual([sim.times("Acquire"), sim.now], [[0, 100], 2_100]);
});

for (const [status, times] of [["SERVING", [0, 1_500, 2_000]], ["NOT_SERVING", [0, 1_500]]]) {
  test(`a waiter leaves a proxy without a quorum only for a better one: ${status}`, async () => {
    const Acquire = (message) => (message.attempt === 1 ? timeOut(message) : sim.sleep(8_000).then(() => granted({ servedFor: "8s" })));
    const Check = ({ service }) => ({ status: service === "redlock.v1.LockService" ? "NOT_SERVING" : "SERVING" });
    await acquire({ wait: 60_000 }, { Acquire, Check }, { Check: () => ({ status }) });
    assert.deepEqual(sim.times("Acquire"), times);
  });
}

test("a waiter soon leaves a serving proxy that cannot grant", async () => {
  await acquire({ wait: 60_000 }, { Acquire: (message) => timeOut(message).then(() => refused(503, "unavailable")) }, {});
  assert.deepEqual(sim.times("Acquire"), [0, 1_500]);
});

test("a waiter leaves a proxy that falls silent during a long request", async () => {
  await acquire({ wait: 60_000 }, { Acquire: (message) => (message.attempt === 1 ? timeOut(message) : HANG), Check: () => HANG }, {});
  assert.deepEqual(sim.times("Acquire"), [0, 1_500, 4_000]);
});

test("with one address, retries wait briefly only for the first 10 s", async () => {
  const Acquire = ({ attempt }) => (attempt > 4 ? granted() : sim.sleep(3_000).then(() => refused(503, "unavailable")));
  await acquire({ wait: 60_000 }, { Acquire });
  assert.deepEqual(sent("wait"), ["10.000s", "1.500s", "1.500s", "1.500s", "10.000s"]);
});
