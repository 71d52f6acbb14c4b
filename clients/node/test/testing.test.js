// The in-memory test double. `integration-double.test.js` compares it with a real proxy.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Client, Contended, Invalid, Lost, Unavailable } from "../index.js";
import { FakeService } from "../testing.js";
import { until } from "./support.js";

/** Installs fake timers, and returns a function that advances them. */
function fakeTimers(t) {
  t.mock.timers.enable({ apis: ["setTimeout", "setImmediate", "Date"] });
  return (time) => t.mock.timers.tick(time);
}

function setUp() {
  const service = new FakeService();
  return { service, one: service.client({ owner: "one" }), other: service.client() };
}

test("simulates contention, and serves waiters in order with rising tokens", async () => {
  const { service, one, other } = setUp();
  assert(one instanceof Client);
  const free = service.occupy("a", { owner: "rival" });
  await assert.rejects(one.lock("a", { wait: 10 }), { name: "Contended", owner: "rival" });
  await assert.rejects(one.lock("a", { wait: Infinity, signal: AbortSignal.timeout(10) }), { name: "TimeoutError" });
  const tokens = [one, other].map((client) => client.using("a", { wait: Infinity }, (lock) => lock.token));
  free();
  assert.deepEqual([await Promise.all(tokens), service.isHeld("a")], [[2, 3], false]);
});

test("simulates a loss and unavailability", async () => {
  const { service, one } = setUp();
  await assert.rejects(one.using("a", {}, () => service.lose("a")), Lost);
  service.isAvailable = false;
  await assert.rejects(one.tryLock("a"), Unavailable);
  service.isAvailable = true;
  await one.lock("a");
  assert.equal(await one.leader("a"), "one");
});

test("supports `downgrade`, `detach`, `attach`, `lead` and `close`", async () => {
  const { service, one, other } = setUp();
  const lock = await one.lock("a");
  await lock.downgrade();
  await other.using("a", { shared: true }, () => {});
  const attached = await other.attach(await lock.detach());
  assert.deepEqual([attached.token, await attached.release()], [lock.token, true]);
  let terms = 0;
  const leading = Promise.all([one, other].map((client) => client.lead("a", {}, ({ signal }) => ++terms > 2 && once(signal, "abort"))));
  await until("a third term", () => terms === 3);
  await Promise.all([one.close(), other.close(), leading]);
  assert.deepEqual([terms, service.isHeld("a")], [3, false]);
});

test("enforces `atMostFor` on work that blocks the event loop", async () => {
  const { service, one } = setUp();
  let seen;
  await assert.rejects(one.using("a", { atMostFor: 200 }, (lock) => {
    for (const end = Date.now() + 200; Date.now() <= end;);
    seen = [lock.isValid, service.isHeld("a")];
  }), Lost);
  assert.deepEqual(seen, [false, false]);
});

test("signals the loss `notice` before `atMostFor` frees the lock", async (t) => {
  const advance = fakeTimers(t);
  const { service, one } = setUp();
  const lock = await one.lock("a", { atMostFor: 60_000, notice: 1_000 });
  advance(58_000);
  assert.deepEqual([lock.signal.aborted, lock.validFor], [false, 2_000]);
  advance(1_000);
  assert.deepEqual([lock.signal.reason.validFor, service.isHeld("a")], [1_000, true]);
  advance(1_000);
  assert.deepEqual([service.isHeld("a"), await lock.release()], [false, false]);
});

test("a detached lease expires unless it is attached", async (t) => {
  const advance = fakeTimers(t);
  const { service, one, other } = setUp();
  const [kept, left] = [await (await one.lock("a")).detach(), await (await one.lock("b")).detach()];
  advance(9_999);
  const lock = await other.attach(kept);
  assert(service.isHeld("b"));
  advance(1);
  await assert.rejects(other.attach(left), Lost);
  advance(60_000);
  assert.deepEqual([lock.isValid, service.isHeld("a"), service.isHeld("b")], [true, true, false]);
});

test("an outage loses only the leases whose TTL it outlasts, and fails the waiters", async (t) => {
  const advance = fakeTimers(t);
  const { service, one, other } = setUp();
  const [short, long] = [await one.lock("a", { ttl: 1_000 }), await one.lock("b")];
  const waiting = other.lock("a", { wait: Infinity });
  service.isAvailable = false;
  await assert.rejects(waiting, Unavailable);
  advance(1_000);
  service.isAvailable = true;
  advance(60_000);
  assert.deepEqual([short.signal.aborted, service.isHeld("a"), long.isValid], [true, false, true]);
});

test("a waiting writer or subtree request blocks later requests until it leaves", async () => {
  const cases = [["a", "a", {}], ["//a/b", "//a", { subtree: true }]];
  for (const [inner, outer, options] of cases) {
    const { one, other } = setUp();
    await one.lock(inner, { shared: true });
    const stop = new AbortController();
    const writer = other.lock(outer, { ...options, wait: Infinity, signal: stop.signal });
    assert.equal(await one.tryLock(inner, { shared: true }), null);
    const reader = one.lock(inner, { shared: true, wait: Infinity });
    stop.abort();
    await Promise.all([assert.rejects(writer, { name: "AbortError" }), reader]);
  }
});

test("a leader can react to `lose` before its successor starts", async () => {
  const { service, one, other } = setUp();
  const events = [];
  const first = one.using("a", async ({ signal }) => {
    const next = other.using("a", { wait: Infinity }, () => events.push("started"));
    queueMicrotask(() => service.lose("a"));
    await once(signal, "abort");
    for (let step = 0; step < 20; step++) await null;
    events.push("stopped");
    await next;
  });
  await assert.rejects(first, Lost);
  assert.deepEqual(events, ["stopped", "started"]);
});

test("`maxTtl` and `maxHold` change the limits", async () => {
  const one = new FakeService({ maxTtl: 3_600_000, maxHold: 0 }).client();
  await one.lock("a", { ttl: 3_600_000, atMostEvery: 60_000 });
  await assert.rejects(one.lock("b", { atMostEvery: 7_200_000 }), /limits.max_hold/);
  for (const options of [{ maxTtl: 3_600_001 }, { maxTtl: "5m" }, { max_ttl: 1_000 }]) assert.throws(() => new FakeService(options), Invalid);
});

test("`occupy` throws if the lock is held, and leaves no waiter", () => {
  const { service } = setUp();
  const free = service.occupy("a");
  assert.throws(() => service.occupy("a"), Contended);
  free();
  assert.equal(service.isHeld("a"), false);
});

test("only work that fails ends its hold after an outage", async (t) => {
  const tick = fakeTimers(t);
  const { service, one } = setUp();
  const options = { ttl: 1_000, atMostEvery: 86_400_000 };
  const [done, failed, limited] = await Promise.all([one.lock("a", options), one.lock("b", options), one.lock("c", { ...options, atMostFor: 500 })]);
  service.isAvailable = false;
  tick(5_000);
  service.isAvailable = true;
  await Promise.all([done.release(), failed.release({ failed: true }), limited.release({ failed: true })]);
  assert.deepEqual(["a", "b", "c"].map((name) => service.isHeld(name)), [true, false, true]);
});
