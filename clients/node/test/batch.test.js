// Shared renewal ticks and batch calls, checked on a virtual clock.

import assert from "node:assert/strict";
import { afterEach, beforeEach, test } from "node:test";

import { HANG, refused } from "./mock.js";
import { DEFAULT_HANDLERS, Simulation, granted } from "./simulation.js";

/** A TTL that gives a renewal every 4 s, at most 1 s early. */
const TTL = 12_000;
const RENEWED = { renewed: { validity: "12s" } };

/** @type {Simulation} */
let sim;
beforeEach(() => { sim = new Simulation(); });
afterEach(() => sim.stop());

/**
 * Starts proxies that use the lock name as the lock ID. Returns a function that acquires locks.
 * @param {import("./simulation.js").Handlers[]} proxies
 */
async function start(...proxies) {
  const defaults = { Acquire: ({ name, ttl }) => granted({ lockId: name, validity: ttl }), Renew: ({ ttl }) => ({ renewed: { validity: ttl } }) };
  const client = await sim.start(...proxies.map((handlers) => ({ ...defaults, ...handlers })));
  return (names, ttl = TTL) => sim.run(Promise.all([...names].map((name) => client.lock(name, { ttl }))));
}

const batches = () => sim.calls("RenewBatch").map(({ at, proxy, message }) => [at, proxy, message.renewals.map(({ lockId }) => lockId).sort().join("")]);
const singles = () => sim.calls("Renew").map(({ at, proxy, message }) => [at, proxy, message.lockId]);
const singleProxies = () => singles().map(([, proxy, lockId]) => `${lockId}@${proxy}`).sort();
const reported = () => sim.renewalErrors.map(({ name }) => name).sort().join("");

test("a tick includes each lease that is due within a twelfth of its own TTL", async () => {
  const lock = await start({});
  await lock("a");
  await sim.advance(1_000);
  await lock("b");
  await sim.advance(1);
  await lock("c");
  await sim.advance(2_499);
  await lock("d", 3_000);
  await sim.advance(600);
  assert.deepEqual([batches(), singles()], [[[4_000, 0, "ab"]], []]);
  assert.deepEqual(sim.calls("RenewBatch")[0].path, "/redlock.v1.BatchService/RenewBatch");
  await sim.advance(1_500);
  assert.deepEqual([batches().slice(1), singles()], [[[4_500, 0, "cd"]], [[5_500, 0, "d"]]]);
});

test("1,000 evenly spread leases are renewed on time with few calls", async () => {
  const lock = await start({});
  const renewedAt = new Map();
  for (let number = 0; number < 1_000; number++) {
    await lock([`${number}`]);
    renewedAt.set(`${number}`, sim.now);
    await sim.advance(4);
  }
  await sim.advance(12_000);
  for (const { at, message } of sim.calls("RenewBatch")) {
    for (const { lockId } of message.renewals) {
      const interval = at - renewedAt.get(lockId);
      assert(interval >= 3_000 && interval <= 4_000, `${interval}`);
      renewedAt.set(lockId, at);
    }
  }
  assert(Math.min(...renewedAt.values()) >= 12_000 && batches().length <= 13 && singles().length === 0);
});

/** Returns the most renewals that were sent within 250 ms, from the time `from` on. */
function largestBurst(from) {
  const times = sim.calls("RenewBatch").flatMap(({ at, message }) => message.renewals.map(() => at));
  const counts = new Map();
  for (const at of [...times, ...sim.times("Renew")].filter((time) => time >= from)) {
    const window = Math.floor(at / 250);
    counts.set(window, (counts.get(window) ?? 0) + 1);
  }
  return Math.max(...counts.values());
}

test("evenly spread leases are renewed a batch at a time, also after an outage", async () => {
  const lock = await start({});
  const leases = [];
  for (let group = 0; group < 40; group++) {
    leases.push(...await lock(Array.from({ length: 50 }, (_, number) => `${group}/${number}`)));
    await sim.advance(100);
  }
  await sim.advance(4_000);
  assert.equal(largestBurst(0), 256);

  const healthy = { ...sim.handlers[0] };
  const outage = sim.sleep(3_000);
  const fail = () => outage.then(() => refused(503, "unavailable"));
  Object.assign(sim.handlers[0], { Renew: fail, RenewBatch: fail });
  await sim.run(outage);
  Object.assign(sim.handlers[0], healthy);
  await sim.advance(10_000);
  assert.equal(largestBurst(12_000), 256);
  assert(leases.every((lease) => lease.isValid));
});

test("each lease gets its own result, and a failed one rejoins the tick after its retry", async () => {
  const results = {
    a: { renewed: { validity: "20s", servedFor: "0.100s" } },
    b: { lost: { revoked: true } },
    rl1_c: { failed: { code: 14, message: "no quorum\nfor rl1_c" } },
    d: { failed: { code: 7, message: "no permission" } },
  };
  const RenewBatch = ({ renewals }) => sim.sleep(300).then(() => ({ results: renewals.map(({ lockId }) => results[lockId]) }));
  const leases = await (await start({ RenewBatch }, {}))(Object.keys(results));
  await sim.advance(5_000);
  assert.deepEqual([leases[0].validFor, leases.map((lease) => lease.isValid)], [19_100, [true, false, true, true]]);
  assert.match(leases[1].signal.reason.message, /revoked/);
  assert.deepEqual(sim.renewalErrors.map(({ error }) => String(error)).sort(), [
    "NotAllowed: http://127.0.0.1:1: no permission", "Unavailable: http://127.0.0.1:1: no quorum; for ***",
  ]);
  await sim.advance(4_000);
  assert.deepEqual([singleProxies(), batches()[1]], [["d@1", "rl1_c@1"], [8_000, 1, "adrl1_c"]]);
});

test("batches have at most 256 renewals and 60,000 bytes", async () => {
  const lock = await start({});
  await lock(Array.from({ length: 600 }, (_, number) => `${number}`));
  await sim.advance(2_000);
  await lock([..."abcde"].map((letter) => letter + "é".repeat(12_000)));
  await sim.advance(4_500);
  const sizes = sim.calls("RenewBatch").map(({ at, message }) => [at, message.renewals.length]);
  assert.deepEqual([sizes, sim.times("Renew")], [[[4_000, 256], [4_000, 256], [4_000, 88], [6_000, 2], [6_000, 2]], [6_000]]);
});

const REJECTIONS = [refused(404, "unimplemented"), refused(403, "permission_denied"), ...[400, 403, 404, 405, 413, 501].map((http) => ({ http, text: "<html>" }))];
for (const rejection of REJECTIONS) {
  test(`HTTP ${rejection.http} with ${rejection.json?.code ?? "HTML"} causes single calls for 60 s`, async () => {
    const leases = await (await start({ RenewBatch: () => rejection }, {}))("ab");
    await sim.advance(65_000);
    assert.deepEqual(batches(), [[4_000, 0, "ab"], [64_000, 0, "ab"]]);
    assert.deepEqual(singles().map(([at, proxy]) => [at, proxy]), Array.from({ length: 32 }, (_, index) => [4_000 * (1 + (index >> 1)), 0]));
    assert(leases.every((lease) => lease.isValid) && reported() === "");
  });
}

test("a rejection by one proxy does not stop batches to another", async () => {
  await (await start({ RenewBatch: () => REJECTIONS[0], Renew: () => refused(503, "unavailable") }, {}))("ab");
  await sim.advance(9_000);
  assert.deepEqual(batches().map(([, proxy]) => proxy), [0, 1]);
});

for (const [name, response] of Object.entries({
  "an error": refused(503, "unavailable", "ids: rl1_a rl1_b"),
  "a gateway error": { http: 502, text: "<html>" },
  "no results": {},
  "too few results": { results: [RENEWED] },
  "too many results": { results: [RENEWED, RENEWED, RENEWED] },
  "malformed results": { results: [null, { renewed: { validity: 12 } }] },
})) {
  test(`a batch response with ${name} is a failed attempt of each lease`, async () => {
    await (await start({ RenewBatch: () => response }, {}))(["rl1_a", "rl1_b"]);
    await sim.advance(4_101);
    assert.deepEqual([reported(), batches()[1], singles()], ["rl1_arl1_b", [4_000, 1, "rl1_arl1_b"], []]);
    assert(sim.renewalErrors.every(({ error }) => !error.message.includes("rl1_")));
  });
}

for (const count of [1, 3]) {
  test(`single calls follow if batches fail at all of ${count} proxies`, async () => {
    const leases = await (await start(...Array(count).fill({ RenewBatch: () => refused(503, "unavailable") })))("ab");
    await sim.advance(4_101);
    assert.deepEqual([batches().length, singles().length], [Math.min(count, 2), 2]);
    await sim.advance(20_000);
    assert(leases.every((lease) => lease.isValid));
  });
}

test("a hung batch fails over after the shortest timeout of its leases", async () => {
  const lock = await start({ RenewBatch: () => HANG }, {});
  const leases = await lock("a");
  await sim.advance(3_000);
  leases.push(...await lock("b", 3_000));
  await sim.advance(1_950);
  // Lease b is lost at 5,850 ms, and an attempt may take half of the remaining time.
  assert.deepEqual([batches(), singles()], [[[4_000, 0, "ab"], [4_925, 1, "ab"]], []]);
  await sim.advance(20_000);
  assert(leases.every((lease) => lease.isValid));
});

for (const [outcome, result] of Object.entries({ renewed: RENEWED, lost: { lost: {} }, failed: { failed: { code: 14 } } })) {
  test(`a \`${outcome}\` result is ignored for a lease that was released or detached during the batch`, async () => {
    const RenewBatch = ({ renewals }) => sim.sleep(500).then(() => ({ results: renewals.map(({ lockId }) => (lockId === "c" ? RENEWED : result)) }));
    const [a, b, c] = await (await start({ RenewBatch }, {}))("abc");
    await sim.advance(4_100);
    assert.deepEqual(await sim.run(Promise.all([a.release(), b.detach()])), [true, "b"]);
    await sim.advance(5_000);
    assert.deepEqual([batches(), singles(), reported()], [[[4_000, 0, "abc"]], [[8_000, 0, "c"]], ""]);
    assert.deepEqual([a.signal.aborted, a.isValid, c.isValid], [false, false, true]);
  });
}

test("a batch result does not revive a lease that was lost meanwhile", async () => {
  const RenewBatch = (message) => sim.sleep(1_500).then(() => DEFAULT_HANDLERS.RenewBatch(message));
  const leases = await (await start({ RenewBatch, Renew: () => HANG }))("ab", 2_100);
  await sim.advance(2_300);
  assert.deepEqual([batches().length, leases.map((lease) => lease.isValid)], [1, [false, false]]);
});
