// Leader election with `lead`.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Unavailable } from "../index.js";
import { HANG, granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, failure, mock, script, until } from "./support.js";

test("a leader stops when its lease is lost and then waits for the lock again", simulated(async (sim) => {
  const responses = [refused(429, "resource_exhausted"), granted({ fencingToken: "8" }), granted({ fencingToken: "9" })];
  const one = await sim.start({ Acquire: () => responses.shift() ?? HANG, Renew: () => ({ lost: {} }) });
  const end = new AbortController();
  const tokens = [];
  const leading = one.lead("a", { ttl: 600, signal: end.signal }, async (lock) => {
    tokens.push(lock.token);
    await once(lock.signal, "abort");
    // Throw like any API that accepts a signal.
    lock.signal.throwIfAborted();
  });
  await sim.sleep(5_000);
  assert.equal(sim.calls("Acquire").length, 4, "the request for a third term");
  end.abort();
  await leading;
  assert.deepEqual(tokens, [8, 9]);
  assert.equal(sim.calls("Release").length, 2);
}));

test("cancelling `lead` aborts the lease's signal and releases after the work stops", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "60s" }) });
  const end = new AbortController();
  await one.lead("a", { signal: end.signal }, async (lock) => {
    setTimeout(() => end.abort(), 50);
    await once(lock.signal, "abort");
    assert(lock.isValid && sim.calls("Release").length === 0);
  });
  assert.equal(sim.calls("Release").length, 1);
}));

test("an error from the work ends `lead`", simulated(async (sim) => {
  const one = await sim.start({});
  const mine = new Unavailable("thrown by the work");
  assert.equal(await failure(one.lead("a", {}, () => { throw mine; })), mine);
  assert.equal(sim.calls("Release").length, 1);
}));

test("`repeat: false` competes again after a loss, but not after the work has returned", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "60s" }), Renew: () => ({ lost: {} }) });
  let terms = 0;
  await one.lead("a", { ttl: 600, repeat: false }, async (lock) => {
    if (++terms === 1) await once(lock.signal, "abort");
    sim.handlers[0].Renew = () => ({ renewed: { validity: "60s" } });
  });
  assert.deepEqual([terms, sim.calls("Release").length], [2, 2]);
}));

test("closing a client ends `lead` for leaders and followers", async (t) => {
  const proxy = await mock(t, { Acquire: ({ name, abandon }) => (name === "a" || abandon ? granted({ validity: "60s" }) : HANG) });
  const one = client([proxy]);
  const terms = [];
  const calls = ["a", "b"].map((name) => one.lead(name, {}, (lock) => terms.push(name) && once(lock.signal, "abort")));
  await until("both requests", () => terms.length === 1 && proxy.callsTo("Acquire").length >= 2);
  await one.close();
  await Promise.all(calls);
  assert.deepEqual(terms, ["a"]);
});

test("`repeat: false` competes again if the release finds the lock gone", simulated(async (sim) => {
  const responses = [{ outcome: "RELEASE_OUTCOME_NOT_HELD" }];
  const Release = () => responses.shift() ?? { outcome: "RELEASE_OUTCOME_RELEASED" };
  let terms = 0;
  const one = await sim.start({ Acquire: () => granted({ validity: "60s" }), Release });
  await one.lead("a", { repeat: false }, () => terms++);
  assert.equal(terms, 2);
}));

test("`lead` keeps the process alive while its work awaits the signal, and no longer", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }), Renew: () => ({ renewed: { validity: "60s" } }) });
  const program = script(t, proxy, `
    const stop = new AbortController();
    process.once("SIGTERM", () => stop.abort());
    await redlockd.lead("a", { ttl: 600, signal: stop.signal }, ({ signal }) => new Promise((end) => { signal.onabort = end; }));
  `);
  await until("renewals", () => proxy.callsTo("Renew").length >= 3);
  program.child.kill("SIGTERM");
  assert.equal(await program.ended, 0);
});
