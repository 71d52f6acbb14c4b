// The in-memory test double.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Client, Contended, Lost, Unavailable } from "../index.js";
import { FakeService } from "../testing.js";
import { until } from "./support.js";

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

test("applies the conflict rules of each lock type", async () => {
  const cases = [
    [["a", { shared: true }], ["a", { shared: true }], true], [["a", { shared: true }], ["a"], false],
    [["a", { and: ["b"] }], ["b"], false], [["//a", { subtree: true }], ["//a/b"], false],
    [["//a/b"], ["//a", { subtree: true }], false], [["//a", { subtree: true }], ["//ab"], true], [["a"], ["a", { slots: 2 }], true],
  ];
  for (const [first, second, isGranted] of cases) {
    const { one, other } = setUp();
    await one.lock(...first);
    assert.equal(await other.tryLock(...second) !== null, isGranted, JSON.stringify([first, second]));
  }
});

test("supports minimum and maximum holds", async () => {
  const { service, one, other } = setUp();
  await one.using("a", { atMostEvery: 35 * 86_400_000 }, () => {});
  const lock = await one.lock("b", { atMostFor: 20 });
  await until("the release", () => !service.isHeld("b"));
  assert(lock.signal.reason instanceof Lost);
  await assert.rejects(other.lock("a"), (error) => error instanceof Contended && error.holdLeft > 0);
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
