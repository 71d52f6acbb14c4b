// Compares the test double with a real proxy.

import assert from "node:assert/strict";
import { test } from "node:test";

import { FakeService } from "../testing.js";
import { cluster } from "./cluster.js";
import { SCRIPTS } from "./parity.js";
import { client } from "./support.js";

test("the test double gives the same results as a proxy", async (t) => {
  const clients = [client(await cluster(t, 1), { owner: "ann" }), new FakeService().client({ owner: "ann" })];
  const differences = [];
  for (const [index, [script, run]] of Object.entries(SCRIPTS).entries()) {
    const unique = (name) => name.replace("*", `n${index}`);
    const [proxy, double] = await Promise.all(clients.map(async (one) => JSON.stringify(await run(one, unique))));
    if (proxy !== double) differences.push(`${script}: proxy ${proxy}, double ${double}`);
  }
  assert.equal(differences.join("\n"), "");
  await Promise.all(clients.map((one) => one.close()));
});
