// The requests of a release by name. `parity.js` compares its results with those of a real proxy.

import assert from "node:assert/strict";
import { test } from "node:test";

import { NotAllowed, Unavailable } from "../index.js";
import { HANG, refused } from "./mock.js";
import { simulated } from "./simulation.js";

const NO_LEASE = "0000000000000000";
const NO_QUORUM = refused(503, "unavailable");
const OTHER_LEASE = refused(400, "failed_precondition");
const FAILURES = {
  "a timeout": HANG,
  "a lost quorum": NO_QUORUM,
  "an internal error": refused(500, "internal"),
  "a gateway error": { http: 502, text: "<html>" },
  "a response without an outcome": {},
};

/** Returns a proxy at which the lease `7` holds the lock, with the given responses to the three steps. */
const proxy = ({ guards = OTHER_LEASE, revocation = { ending: { lease: "7" } }, deletion = { deleted: {} } } = {}) =>
  ({ Revoke: ({ ifLease }) => (ifLease === NO_LEASE ? guards : ifLease ? deletion : revocation) });

const leaseIds = (sim) => sim.calls("Revoke").map(({ message }) => message.ifLease);

test("only a request that names a lease frees it", simulated(async (sim) => {
  const client = await sim.start(proxy({ revocation: { ending: { lease: "7" }, others: [{ lease: "8" }] } }));

  assert.equal(await client.forceRelease("a", { reason: "replaced" }), true);
  const request = { name: "a", reason: "replaced" };
  const freeing = (ifLease) => ({ ...request, ifLease, now: true });
  assert.deepEqual(sim.calls("Revoke").map(({ message }) => message), [freeing(NO_LEASE), request, freeing("8"), freeing("7")]);
}));

for (const [name, response] of Object.entries({ ...FAILURES, "a holder without a lease ID": { ending: {} } })) {
  test(`after ${name}, only the caller repeats the revocation`, simulated(async (sim) => {
    const client = await sim.start(proxy({ revocation: response }), proxy());

    await assert.rejects(client.forceRelease("a"), Unavailable);
    assert.deepEqual(leaseIds(sim), [NO_LEASE, undefined]);
    assert.equal(await client.forceRelease("a"), true);
  }));
}

for (const [name, response] of Object.entries(FAILURES)) {
  test(`after ${name}, the deletion of a lease is repeated`, simulated(async (sim) => {
    const client = await sim.start(proxy({ deletion: response }), proxy());

    assert.equal(await client.forceRelease("a"), true);
    assert.deepEqual(leaseIds(sim), [NO_LEASE, undefined, "7", "7"]);
  }));
}

for (const [name, guards, error] of [["a denial", refused(403, "permission_denied"), NotAllowed], ["a timeout", HANG, Unavailable]]) {
  test(`${name} of the first request leaves the holder alone`, simulated(async (sim) => {
    const client = await sim.start(proxy({ guards }), proxy());

    await assert.rejects(client.forceRelease("a"), error);
    assert.deepEqual(leaseIds(sim), [NO_LEASE]);
  }));
}

for (const [name, responses, result] of [
  ["the first request finds no quorum", { guards: NO_QUORUM }, true],
  ["the holder releases the revoked lease", { deletion: { free: {} } }, true],
  ["the next holder arrives before the deletion", { deletion: OTHER_LEASE }, true],
  ["the lock is free", { guards: { free: {} }, revocation: { free: {} } }, false],
]) {
  test(`the call resolves to ${result} if ${name}`, simulated(async (sim) => {
    assert.equal(await (await sim.start(proxy(responses))).forceRelease("a"), result);
  }));
}

test("the error for a failed deletion states that the lock is revoked", simulated(async (sim) => {
  const client = await sim.start(proxy({ deletion: NO_QUORUM }));

  await assert.rejects(client.forceRelease("a"), { name: "Unavailable", message: /was revoked, but may stay held/ });
}));

for (const step of ["guards", "revocation"]) {
  test(`${step}: a request that a limit has rejected moves to the next proxy`, simulated(async (sim) => {
    const client = await sim.start(proxy({ [step]: refused(429, "resource_exhausted") }), proxy());

    assert.equal(await client.forceRelease("a"), true);
  }));
}
