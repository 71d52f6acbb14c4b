// Locks without a fencing token.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Invalid, Unavailable } from "../index.js";
import { FakeService } from "../testing.js";
import { isDirect, warmUp } from "./direct.js";
import { granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, mock, until } from "./support.js";

const BEST_EFFORT = { bestEffortToken: true };
const NO_TOKEN = { fencingToken: undefined, noToken: { reason: "the counter server is down" } };

/** Responds to an acquire like a proxy without its counter server. */
const withoutCounter = ({ token }) =>
  (token === "TOKEN_REQUIREMENT_BEST_EFFORT" ? granted(NO_TOKEN) : refused(503, "unavailable", "Use TOKEN_REQUIREMENT_BEST_EFFORT"));

function fakeWithoutCounter() {
  const service = new FakeService();
  service.issuesTokens = false;
  return service;
}

test("the error names the option, with which the lease has a `token` of null and is renewed", simulated(async (sim) => {
  const one = await sim.start({ Acquire: withoutCounter });
  const errors = await Promise.all(["a", "b"].map((name) => one.lock(name).catch((error) => error)));
  for (const error of errors) assert(error instanceof Unavailable && /Use the option `bestEffortToken`/.test(error), error);

  const lease = await one.lock("a", BEST_EFFORT);
  await sim.sleep(20_000);
  assert(lease.token === null && sim.calls("Renew").length > 0 && lease.isValid);
}));

test("a grant without a token is released if the request requires one", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted(NO_TOKEN) });

  await assert.rejects(one.lock("a"), Unavailable);
  assert(sim.calls("Release").length > 0);
}));

test("a direct call accepts a grant without a token", async (t) => {
  let wasDirect = false;
  const proxy = await mock(t);
  const one = client([proxy]);
  await warmUp(one);
  proxy.handlers.Acquire = (message, call) => {
    wasDirect = isDirect(call);
    return withoutCounter(message);
  };

  await until("a direct grant", () => one.using("a", BEST_EFFORT, ({ token }) => token === null && wasDirect));
});

test("`attach` accepts a lease without a token, which is null only with the option", simulated(async (sim) => {
  const one = await sim.start({ Check: () => ({ held: { name: "a", ...NO_TOKEN } }) });
  assert.equal((await one.attach("id", BEST_EFFORT)).token, null);

  const lease = await one.attach("id");
  assert.throws(() => lease.token, { name: "Invalid", message: /bestEffortToken/ });
  assert.equal(await lease.release(), true);
}));

test("a block that requires a token joins only a lease that has one", async () => {
  const service = fakeWithoutCounter();
  const one = service.client();
  const nest = (inner) => one.using("a", { reentrant: true, ...BEST_EFFORT }, () => one.using("a", { reentrant: true, ...inner }, ({ token }) => token));

  await assert.rejects(nest({}), Invalid);
  assert.equal(await nest(BEST_EFFORT), null);
  service.issuesTokens = true;
  assert(await nest({}) > 0);
});

test("the test double passes over a waiter that requires a token", async () => {
  const service = fakeWithoutCounter();
  const one = service.client();
  const free = service.occupy("a");
  const [strict, lenient] = [one.lock("a", { wait: 60_000 }), one.lock("a", { wait: 60_000, ...BEST_EFFORT })];
  free();

  await assert.rejects(strict, { name: "Unavailable", message: /bestEffortToken/ });
  assert.equal((await lenient).token, null);
});
