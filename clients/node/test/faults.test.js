// What the caller and a rival see after an outage or a failed proxy, on a virtual clock.

import assert from "node:assert/strict";
import { afterEach, beforeEach, test } from "node:test";

import { HANG, refused } from "./mock.js";
import { DEFAULT_HANDLERS, Simulation, granted } from "./simulation.js";

const DAILY = { atMostEvery: 86_400_000 };
const NO_QUORUM = refused(503, "unavailable");
const NOT_HELD = { outcome: "RELEASE_OUTCOME_NOT_HELD" };

let sim;
beforeEach(() => { sim = new Simulation(); });
afterEach(() => sim.stop());

/** Returns a handler that fails until a virtual time, and then responds like `handler`. */
const downUntil = (time, handler) => (message) => (sim.now < time ? NO_QUORUM : handler(message));

test("work that succeeds after its lease has expired keeps its hold", async () => {
  const client = await sim.start({ Renew: () => NO_QUORUM });
  await assert.rejects(sim.run(client.using("a", DAILY, () => sim.sleep(10_000))), { name: "Lost" });
  assert.equal(sim.calls("Release")[0].message.keepFor, "86390.000s");
});

test("work that fails in an outage ends its hold once a proxy responds", async () => {
  const down = { Renew: () => NO_QUORUM, Release: () => NO_QUORUM };
  const client = await sim.start(down, { ...down, Release: downUntil(25_000, DEFAULT_HANDLERS.Release) });
  await assert.rejects(sim.run(client.using("a", DAILY, () => sim.sleep(10_000).then(() => JSON.parse("")))), SyntaxError);
  await sim.advance(10_000);
  const { proxy, at, message } = sim.calls("Release").at(-1);
  assert.deepEqual([proxy, at >= 25_000, message], [1, true, { lockId: "rl1_secret" }]);
});

for (const [name, failure, recovery, releases] of [
  ["moves on from a hung proxy", HANG, 0, [1]],
  ["moves on from a broken connection", new Error("reset"), 0, [1]],
  ["outlasts a short outage of all proxies", NO_QUORUM, 5_000, [1]],
  ["ends in a long outage", NO_QUORUM, 12_000, []],
]) {
  test(`the abandon request ${name}`, async () => {
    const client = await sim.start({ Acquire: ({ abandon }) => (abandon ? failure : HANG) }, { Acquire: downUntil(recovery, () => granted()) });
    const cancel = new AbortController();
    sim.sleep(100).then(() => cancel.abort());
    await assert.rejects(sim.run(client.lock("a", { signal: cancel.signal })), { name: "AbortError" });
    await sim.advance(20_000);
    assert.deepEqual(sim.calls("Release").map(({ proxy }) => proxy), releases);
  });
}

for (const [name, first, count, wasHeld] of [
  ["`resource_exhausted`", { Release: () => refused(429, "resource_exhausted") }, 1, false],
  ["`resource_exhausted` in a batch", { Release: () => refused(429, "resource_exhausted") }, 2, false],
  ["a gateway's rate limit", { Release: () => ({ http: 429, text: "<html>" }) }, 1, false],
  ["a gateway error", { Release: () => ({ http: 502, text: "<html>" }) }, 1, true],
  ["`unavailable` in a batch", { Release: () => NO_QUORUM }, 2, true],
  ["a timeout", { Release: () => HANG }, 1, true],
]) {
  test(`NOT_HELD after ${name} resolves to ${wasHeld}`, async () => {
    const client = await sim.start({ Acquire: () => granted({ validity: "60s" }), ...first }, { Release: () => NOT_HELD });
    const leases = await sim.run(Promise.all(["a", "b"].slice(0, count).map((lock) => client.lock(lock))));
    assert.deepEqual(await sim.run(Promise.all(leases.map((lease) => lease.release()))), Array(count).fill(wasHeld));
  });
}
