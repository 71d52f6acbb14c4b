// A lease ends only by its own release, at the end of its own block, or after a loss signal.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Invalid, Lost, Unavailable } from "../index.js";
import { HANG, granted } from "./mock.js";
import { client, failure, mock, script, until } from "./support.js";

const REENTRANT = { reentrant: true };

/** Starts a proxy that grants every request, and returns it with a client. */
async function setUp(t) {
  const proxy = await mock(t, { Acquire: ({ requestId }) => granted({ lockId: `rl1_${requestId}`, validity: "60s" }) });
  return { proxy, one: client([proxy]), counts: () => [proxy.countDistinct("Acquire", "requestId"), proxy.countDistinct("Release", "lockId")] };
}

test("garbage collection neither releases a lease nor stops its renewal", async (t) => {
  const { proxy } = await setUp(t);
  const program = script(t, proxy, `
    await new redlockd.Client().lock("a", { ttl: 600 });
    setInterval(() => { gc(); console.log("collected"); }, 100);
  `, ["--expose-gc"]);
  await until("collections", () => program.lines.length > 2);
  const before = proxy.callsTo("Renew").length;
  await until("more renewals", () => proxy.callsTo("Renew").length > before + 1);
  assert.equal(proxy.callsTo("Release").length, 0);
});

test("`close` during the work signals it, and `using` rejects with `Lost`", async (t) => {
  const { one, counts } = await setUp(t);
  const error = await failure(one.using("a", {}, async (lock) => {
    const closed = one.close();
    assert.deepEqual([lock.signal.aborted, counts()], [true, [1, 0]]);
    await closed;
  }));
  assert(error instanceof Lost && error.message.includes("closed"), `${error}`);
  assert.deepEqual(counts(), [1, 1]);
});

test("`close` rejects pending and later calls", async (t) => {
  const proxy = await mock(t, { Acquire: ({ abandon }) => (abandon ? { contended: {} } : HANG) });
  const one = client([proxy]);
  const waits = failure(one.lock("a", { wait: 60_000 }));
  const { socket } = await until("the request", () => proxy.calls[0]);
  await Promise.all([once(socket, "end"), one.close(), one.close()]);
  assert(await waits instanceof Unavailable);
  for (const call of [one.lock("a"), one.tryLock("a"), one.lead("a", {}, assert.fail), one.leader("a"), one.attach("id")].map(failure)) {
    assert(await call instanceof Invalid);
  }
});

test("a generator is rejected, because its body would run after the release", async (t) => {
  const { one, counts } = await setUp(t);
  async function* rows() { yield assert.fail("the body ran"); }
  assert.throws(() => one.wrap("a", {}, rows), Invalid);
  for (const work of [rows, () => rows()]) await assert.rejects(one.using("a", {}, work), Invalid);
  assert.deepEqual(counts(), [1, 1]);
});

test("a reentrant block that outlives the outer one keeps the lock", async (t) => {
  const { one, counts } = await setUp(t);
  const finish = new AbortController();
  const { inner } = await one.using("a", REENTRANT, () => ({
    inner: one.using("a", REENTRANT, (lock) => once(finish.signal, "abort").then(() => lock.isValid)),
  }));
  assert.deepEqual(counts(), [1, 0]);
  finish.abort();
  assert.deepEqual([await inner, counts()], [true, [1, 1]]);
});

test("only an opted-in block inside a running block re-enters", async (t) => {
  const { one, counts } = await setUp(t);
  const finish = new AbortController();
  const { late } = await one.using("a", REENTRANT, async () => {
    await one.using("a", {}, () => {});
    await one.using("a", { ...REENTRANT, and: ["b"] }, () => {});
    return { late: once(finish.signal, "abort").then(() => one.using("a", REENTRANT, () => {})) };
  });
  finish.abort();
  await Promise.all([late, one.using("a", REENTRANT, () => {})]);
  assert.deepEqual(counts(), [5, 5]);
  await assert.rejects(one.using("a", { ...REENTRANT, shared: true }, () => one.using("a", REENTRANT, assert.fail)), Invalid);
  await assert.rejects(one.lock("a", REENTRANT), /`using`/);
});

test("`detach` signals the holder, and neither the block's end nor `close` releases", async (t) => {
  const { one, counts } = await setUp(t);
  const lockId = await one.using("a", {}, (lock) => {
    lock.signal.addEventListener("abort", () => lock.release());
    return lock.detach().finally(() => assert(lock.signal.reason instanceof Lost && !lock.isValid));
  });
  assert.deepEqual([lockId.slice(0, 4), counts()], ["rl1_", [1, 0]]);
  await one.using("b", { atMostEvery: 1_000 }, (lock) => assert.rejects(lock.detach(), /atMostEvery/));
  await one.close();
  assert.deepEqual(counts(), [2, 1]);
});

test("a reentrant block joins only a lease that excludes the holders that it must exclude", async (t) => {
  const { one, counts } = await setUp(t);
  const nest = (outer, inner) => one.using("a", { ...REENTRANT, ...outer }, () => one.using("a", { ...REENTRANT, ...inner }, () => "ran"));
  const refused = [[{ slots: 2 }, {}], [{ slots: 3 }, { slots: 2 }], [{ slots: 2 }, { shared: true }], [{ shared: true }, { slots: 2 }]];
  for (const pair of refused) await assert.rejects(nest(...pair), Invalid, JSON.stringify(pair));
  const joined = [[{}, { slots: 2 }], [{}, { slots: 0 }], [{ slots: 2 }, { slots: 2 }], [{ slots: 2 }, { slots: 3 }], [{}, { shared: true }]];
  for (const pair of joined) assert.equal(await nest(...pair), "ran");
  assert.deepEqual(counts(), [9, 9]);
});
