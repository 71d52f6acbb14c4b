// Rules 1 to 3 and 8: lease expiry, renewal and the loss signal.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Lost } from "../index.js";
import { granted, refused } from "./mock.js";
import { Conformance, client, mock, until } from "./support.js";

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

test("a `lost` response is signalled immediately and is final", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }), Renew: () => ({ lost: { revoked: true, validity: "3s" } }) });
  const lock = await client([proxy]).lock("a", { ttl: 600 });
  await once(lock.signal, "abort");
  assert.match(lock.signal.reason.message, /an operator revoked it/);
  assert(lock.signal.reason.validFor <= 3_000);
  assert.equal(lock.isValid, false);
  await sleep(400);
  assert.equal(proxy.callsTo("Renew").length, 1);
});

test("renewals continue while the event loop is blocked, and are visible right after", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "2s" }) });
  const program = new Conformance(t, [proxy]);
  await program.ask({ do: "lock", id: 1, name: "a", ttl: 2_000 }, "held");
  program.do({ do: "block", id: 2, for: 4_000 });
  const valid = await program.ask({ do: "valid", id: 1 }, "valid");
  await program.waitForEvent(2, "done");
  assert(valid.valid_for > 0);
});

test("`isValid` is false right after the event loop was blocked past the expiry", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "1s" }), Renew: () => refused(503, "unavailable") });
  const lock = await client([proxy]).lock("a", { ttl: 1_000 });
  for (const end = performance.now() + 1_100; performance.now() < end;);
  // The event loop has not yet delivered the worker's loss message.
  assert.equal(lock.signal.aborted, false);
  assert.equal(lock.isValid, false);
  assert(lock.signal.reason instanceof Lost);
});
