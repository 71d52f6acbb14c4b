// When a release by name is repeated. `parity.js` compares its results with those of a real proxy.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Unavailable } from "../index.js";
import { HANG, refused } from "./mock.js";
import { simulated } from "./simulation.js";

const HEALTHY = { Revoke: () => ({ deleted: {} }) };

for (const [name, response] of Object.entries({
  "a timeout": HANG,
  "a lost quorum": refused(503, "unavailable"),
  "an internal error": refused(500, "internal"),
  "a gateway error": { http: 502, text: "<html>" },
  "a response without an outcome": {},
})) {
  test(`after ${name}, only the caller repeats it`, simulated(async (sim) => {
    const client = await sim.start({ Revoke: () => response }, HEALTHY);

    await assert.rejects(client.forceRelease("a"), Unavailable);
    assert.equal(sim.calls("Revoke").length, 1);
    assert.equal(await client.forceRelease("a"), true);
  }));
}

test("a request that a limit has rejected moves to the next proxy", simulated(async (sim) => {
  const client = await sim.start({ Revoke: () => refused(429, "resource_exhausted") }, HEALTHY);

  assert.equal(await client.forceRelease("a", { reason: "replaced" }), true);
  assert.deepEqual(sim.calls("Revoke")[1].message, { name: "a", reason: "replaced", now: true });
}));
