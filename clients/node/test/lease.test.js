// Rules 1 to 3 and 8: lease expiry, renewal and the loss signal.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Lost } from "../index.js";
import { granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, mock, script, until } from "./support.js";

const LONG = 60_000;

test("an excessive `servedFor` does not extend the lease", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "20s", servedFor: "3600s" }) });
  const lock = await client([proxy]).lock("a", { ttl: LONG });
  assert(lock.validFor <= 20_000, `${lock.validFor}`);
});

test("each lease has its own deadline, even after a request that could not be sent", async (t) => {
  const proxy = await mock(t, { Acquire: ({ name }) => granted({ validity: `${name}000s` }) });
  const one = client([proxy]);
  await assert.rejects(one.lock("1", { reason: () => {} }), { name: "DataCloneError" });
  const numbers = Array.from({ length: 130 }, (_, index) => index + 1);
  const leases = await Promise.all(numbers.map((number) => one.lock(`${number}`, { ttl: LONG })));
  assert.deepEqual(leases.map((lease) => Math.round(lease.validFor / 1e6)), numbers);
});

test("a signal that is first read after the loss is aborted, also in a copy of the lease", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }), Renew: () => ({ lost: {} }) });
  const lock = await client([proxy]).lock("a", { ttl: 300 });
  await until("the loss", () => !lock.isValid);
  assert({ ...lock }.signal === lock.signal && lock.signal.reason instanceof Lost);
});

test("a failed renewal keeps the lease and is retried at every proxy", async (t) => {
  const first = await mock(t, { Acquire: () => granted({ validity: "20s" }), Renew: () => refused(503, "unavailable") });
  const second = await mock(t, { Renew: () => refused(403, "permission_denied") });
  const third = await mock(t, { Renew: () => ({ renewed: { validity: "90s" } }) });
  const lock = await client([first, second, third]).lock("a", { ttl: 900 });
  await until("the third proxy", () => lock.validFor > 30_000);
  assert(first.callsTo("Renew").length > 0 && second.callsTo("Renew").length > 0);
  assert(lock.isValid && !lock.signal.aborted);
});

test("a `lost` response is signalled immediately and is final", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "60s" }), Renew: () => ({ lost: { revoked: true, validity: "3s" } }) });
  const lock = await one.lock("a", { ttl: 600 });
  await once(lock.signal, "abort");
  assert.match(lock.signal.reason.message, /an operator revoked it/);
  assert(lock.signal.reason.validFor <= 3_000);
  assert.equal(lock.isValid, false);
  await sim.sleep(400);
  assert.equal(sim.calls("Renew").length, 1);
}));

test("renewals continue while the event loop is blocked, and are visible right after", async (t) => {
  const proxy = await mock(t);
  const program = script(t, proxy, `
    import fs from "node:fs";
    const lock = await redlockd.lock("a", { ttl: 600 });
    fs.writeSync(1, "blocked\\n");
    fs.readFileSync(0);
    console.log(lock.validFor);
  `);
  await program.line("the block", (line) => line === "blocked");
  let renewals = 0;
  proxy.handlers.Renew = () => { renewals++; return { renewed: { validity: "600s" } }; };
  await until("renewals", () => renewals >= 3);
  program.child.stdin.end();
  assert(Number(await until("the validity", () => program.lines[1])) > LONG);
});

test("`isValid` is false right after the event loop was blocked past the expiry", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "1s" }), Renew: () => refused(503, "unavailable") });
  const lock = await one.lock("a", { ttl: 1_000 });
  sim.now += 1_100;
  // The event loop has not yet delivered the worker's loss message.
  assert.equal(lock.signal.aborted, false);
  assert.equal(lock.isValid, false);
  assert(lock.signal.reason instanceof Lost);
}));
