// Rule 6: releases, including those by `using` and with `atMostEvery`.

import assert from "node:assert/strict";
import http from "node:http";
import { test } from "node:test";

import { Invalid, Lost, Unavailable } from "../index.js";
import { HANG, granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, failure, mock } from "./support.js";

const NOT_HELD = { outcome: "RELEASE_OUTCOME_NOT_HELD" };
const long = () => granted({ validity: "60s" });

test("a release goes to the proxy that renewed last, and then to others", simulated(async (sim) => {
  const first = { Acquire: long, Renew: () => refused(503, "unavailable") };
  const second = { Renew: () => ({ renewed: { validity: "70s" } }), Release: () => refused(503, "unavailable") };
  const lock = await (await sim.start(first, second)).lock("a", { ttl: 1_500 });
  await sim.sleep(1_000);
  assert.equal(await lock.release(), true);
  assert.equal(lock.isValid, false);
  assert.equal(lock.signal.aborted, false, "a release does not abort the signal");
  assert.equal(await lock.release(), true, "a second release returns the first result");
  assert.deepEqual(sim.calls("Release").map(({ proxy }) => proxy), [1, 0]);
}));

test("a release goes to the granting proxy even after the client has failed over", simulated(async (sim) => {
  const first = { Acquire: ({ name }) => (name === "a" ? long() : refused(503, "unavailable")) };
  const second = { Acquire: long };
  const one = await sim.start(first, second);
  const [a, b] = [await one.lock("a"), await one.lock("b")];
  await Promise.all([a.release(), b.release()]);
  assert.deepEqual(sim.calls("Release").map(({ proxy }) => proxy), [0, 1]);
}));

test("NOT_HELD resolves to false, unless an earlier attempt may have released the lock", simulated(async (sim) => {
  const one = await sim.start({ Acquire: long, Release: () => NOT_HELD });
  assert.equal(await (await one.lock("a")).release(), false);
  const responses = [refused(503, "unavailable"), NOT_HELD];
  sim.handlers[0].Release = () => responses.shift();
  assert.equal(await (await one.lock("a")).release(), true);
}));

test("an unanswered release times out and does not mask the work's outcome", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "1s" }), Release: () => HANG });
  assert((await failure((await one.lock("a")).release())) instanceof Unavailable);
  const mine = new Error("mine");
  assert.equal(await failure(one.using("b", {}, () => { throw mine; })), mine);
  assert.equal(await one.using("c", {}, () => 42), 42);
  const lock = await one.lock("d");
  await lock[Symbol.asyncDispose]();
}));

test("disposal rejects for a lost lease, unless the program has released or detached it", simulated(async (sim) => {
  const one = await sim.start({ Renew: () => ({ lost: {} }), RenewBatch: ({ renewals }) => ({ results: renewals.map(() => ({ lost: {} })) }) });
  const dispose = (lock) => lock[Symbol.asyncDispose]();
  const [lost, released, detached] = [await one.lock("a", { ttl: 2_000 }), await one.lock("b", { ttl: 2_000 }), await one.lock("c")];
  await detached.detach();
  await sim.sleep(3_000);

  assert.equal(await failure(dispose(lost)), lost.signal.reason);
  await released.release();
  await dispose(released);
  await dispose(detached);

  sim.handlers[0].Release = () => ({ outcome: "RELEASE_OUTCOME_NOT_HELD" });
  await assert.rejects(dispose(await one.lock("d")), { name: "Lost", message: /before its release/ });
}));

test("`using` passes the lease to the work and releases it afterwards", simulated(async (sim) => {
  const one = await sim.start({});
  const token = await one.using("a", {}, async (lock) => {
    assert(lock.isValid && sim.calls("Release").length === 0);
    return lock.token;
  });
  assert.equal(token, 7);
  assert.equal(sim.calls("Release").length, 1);
  assert.equal(await one.using("b", {}, (lock) => lock.release()), true, "the work may release the lease");
}));

test("`using` rejects with `Lost` after a lost lease, unless the work throws its own error", async (t) => {
  const proxy = await mock(t, { Renew: () => ({ lost: {} }) });
  const one = client([proxy]);
  const whenLost = (then) => (lock) => new Promise((resolve, reject) => {
    lock.signal.addEventListener("abort", () => then(resolve, reject));
  });
  assert(await failure(one.using("a", { ttl: 300 }, whenLost((resolve) => resolve()))) instanceof Lost);
  const mine = new Error("mine");
  assert.equal(await failure(one.using("a", { ttl: 300 }, whenLost((_, reject) => reject(mine)))), mine);
});

test("`atMostEvery` sends `keepFor` with the release, unless the work failed", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "60s" }) });
  const options = { atMostEvery: 50_000, ttl: 3_000 };
  await one.using("a", options, () => {});
  await failure(one.using("a", options, () => { throw new Error("mine"); }));
  const [request] = sim.calls("Acquire");
  assert.equal(request.message.ttl, "50.520s");
  assert.equal(request.message.mode, "LOCK_MODE_ALL");
  const [done, failed] = sim.calls("Release");
  assert(done.message.keepFor);
  assert.equal(failed.message.keepFor, undefined);
}));

test("invalid arguments are rejected before any request is sent", async (t) => {
  const proxy = await mock(t);
  const one = client([proxy]);
  const wrong = [[7, {}, "name"], ["a", { ttl: "10s" }, "ttl"], ["a", { ttl: NaN }, "ttl"], ["a", { at_most_every: 1 }, "atMostEvery"]];
  for (const [name, options, word] of wrong) {
    const error = await failure(one.lock(name, options));
    assert(error instanceof Invalid && error.message.includes(word), `${error}`);
  }
  assert.equal(proxy.calls.length, 0);
});

test("`using` rejects with `Lost` if the release finds the lock gone, unless the work failed", simulated(async (sim) => {
  const one = await sim.start({ Acquire: long, Release: () => NOT_HELD });
  for (const options of [{}, { reentrant: true }]) await assert.rejects(one.using("a", options, () => 42), Lost);
  await assert.rejects(one.wrap("a", () => 42)(), Lost);
  const mine = new Error("mine");
  assert.equal(await failure(one.using("a", () => { throw mine; })), mine);
}));

test("`using` resolves if only a repeated release finds the lock gone", async (t) => {
  const responses = [refused(503, "unavailable")];
  const proxy = await mock(t, { Acquire: long, Release: () => responses.shift() ?? NOT_HELD });
  assert.equal(await client([proxy]).using("a", () => 42), 42);
});

test("a refused connection does not hide a loss", async (t) => {
  // Without keep-alive, the release needs a new connection.
  const server = http.createServer().on("request", (_, response) => response.setHeader("connection", "close"));
  const first = await mock(t, { Acquire: long }, server);
  const second = await mock(t, { Release: () => NOT_HELD });
  await assert.rejects(client([first, second]).using("a", () => first.stop()), Lost);
});
