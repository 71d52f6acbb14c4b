// Rules 4, 5 and 7: acquire retries, unresponsive proxies and cancellation.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Contended, Unavailable } from "../index.js";
import { HANG, granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, failure, mock, until } from "./support.js";

const contended = (retryAfter = "0.020s") => ({ contended: { owner: "somebody", retryAfter } });

test("retries at any proxy keep the request ID and increment the attempt", simulated(async (sim) => {
  const broken = { Acquire: () => new Error("the connection was reset") };
  const down = { Acquire: () => refused(503, "unavailable") };
  const busy = { Acquire: ({ attempt }) => (attempt < 9 ? refused(429, "resource_exhausted") : granted()) };
  const lock = await (await sim.start(broken, down, busy)).lock("a");
  assert.equal(lock.token, 7);
  const calls = sim.calls("Acquire").map((call) => call.message);
  assert.equal(new Set(calls.map((call) => call.requestId)).size, 1);
  assert.equal(Buffer.from(calls[0].requestId, "base64").length, 16);
  assert.deepEqual(calls.map((call) => call.attempt), [1, 2, 3, 4, 5, 6, 7, 8, 9]);
}));

test("contention fails immediately without a wait, and is retried during a wait", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => contended("5s") });
  const error = await failure(one.lock("a"));
  assert(error instanceof Contended && error.owner === "somebody" && error.retryAfter === 5_000, `${error}`);
  assert.equal(sim.calls("Acquire").length, 1);

  sim.handlers[0].Acquire = ({ attempt }) => (attempt < 3 ? contended() : granted());
  await one.lock("a", { wait: 9_000 });
  const waits = sim.calls("Acquire").slice(1).map((call) => parseFloat(call.message.wait));
  assert(waits.length === 3 && waits[0] <= 9 && waits[1] < waits[0] && waits[2] < waits[1], `${waits}`);
}));

test("lock options map to request fields", async (t) => {
  const proxy = await mock(t);
  const kinds = [
    [{}, {}],
    [{ shared: true, and: ["b"] }, { mode: "LOCK_MODE_SHARED", moreNames: ["b"] }],
    [{ and: ["b", "c"], reason: "x" }, { mode: "LOCK_MODE_ALL", moreNames: ["b", "c"], reason: "x" }],
    [{ subtree: true }, { mode: "LOCK_MODE_ALL", subtree: true }],
  ];
  for (const [options, fields] of kinds) {
    await client([proxy]).lock("a", options);
    const { mode, moreNames, subtree, reason } = proxy.callsTo("Acquire").at(-1).message;
    assert.deepEqual(JSON.parse(JSON.stringify({ mode, moreNames, subtree, reason })), fields);
  }
});

test("the error for a multi-key request names the contended lock", async (t) => {
  const proxy = await mock(t, { Acquire: () => ({ contended: { owner: "somebody", name: "b" } }) });
  assert.match((await failure(client([proxy]).lock("a", { and: ["b"] }))).message, /^b is held by somebody/);
});

test("an acquire that fails everywhere reports the error of each proxy", async (t) => {
  const [down, gone] = [await mock(t, { Acquire: () => refused(503, "unavailable", "no quorum") }), await mock(t)];
  gone.stop();
  const error = await failure(client([down, gone]).lock("a", { wait: 500 }));
  assert(error instanceof Unavailable && error.message.includes("no quorum") && error.message.includes("ECONNREFUSED"), `${error}`);
});

test("an acquire fails over from a hung proxy", async (t) => {
  const hanging = await mock(t, { Acquire: () => HANG, Check: () => HANG });
  const other = await mock(t);
  await Promise.all([client([hanging, other]).lock("a"), client([hanging, other]).lock("b", { wait: 60_000 })]);
  const [check] = hanging.callsTo("Check");
  assert.equal(check.path, "/grpc.health.v1.Health/Check");
});

test("a cancelled acquire rejects immediately, closes its connection and releases a late grant", async (t) => {
  let grant;
  const proxy = await mock(t, { Acquire: () => new Promise((resolve) => { grant = () => resolve(granted({ lockId: "rl1_late" })); }) });
  const cancel = new AbortController();
  const lock = failure(client([proxy]).lock("a", { wait: 60_000, signal: cancel.signal }));
  const [call] = await until("the request", () => proxy.callsTo("Acquire").length > 0 && proxy.callsTo("Acquire"));
  const closed = once(call.socket, "end");
  const reason = new Error("not wanted any more");
  cancel.abort(reason);
  assert.equal(await lock, reason);
  await closed;
  grant();
  const [release] = await until("the release", () => proxy.callsTo("Release").length > 0 && proxy.callsTo("Release"));
  assert.deepEqual(release.message, { lockId: "rl1_late" });
});
