// Tests the coordinator with the real node-cron, which `../check` installs and adds to `NODE_PATH`.

import assert from "node:assert/strict";
import fs from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";

import { Invalid, Lost, Unavailable } from "../index.js";
import { RedlockdCoordinator } from "../node-cron.js";
import { FakeService } from "../testing.js";
import { granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, folder, mock, until } from "./support.js";

const cron = createRequire(import.meta.url)("node-cron");
const logger = { info() {}, warn() {}, error() {}, debug() {} };

/** Schedules a task for every second, and returns the reasons for which its runs were skipped. */
function schedule(t, runCoordinator, work, options) {
  const task = cron.schedule("* * * * * *", work, { name: "report", distributed: true, runCoordinator, logger, startTimeout: 20_000, ...options });
  // Stop first, because destroying a running background task can time out in node-cron 4.6.
  t.after(async () => { await task.stop(); await task.destroy(); });
  const skips = [];
  task.on("execution:skipped", ({ reason }) => skips.push(reason));
  return skips;
}

/** Returns a coordinator and the errors that it reports. */
function coordinator(client) {
  const errors = [];
  return { errors, host: new RedlockdCoordinator(client, { onError: (error) => errors.push(error) }) };
}

test("each firing runs on one host, even if the task finishes immediately", async (t) => {
  const service = new FakeService();
  const runs = [];
  const skips = [1, 2, 3].map(() => {
    const { host } = coordinator(service.client());
    return schedule(t, host, (context) => runs.push([context.date.getTime(), host.lease(context)?.isValid]));
  });
  await until("two firings", () => runs.length >= 2 && skips.flat().length >= 4);
  assert.equal(new Set(runs.map(([time]) => time)).size, runs.length);
  assert(runs.every(([, isValid]) => isValid) && skips.flat().every((reason) => reason === "not-elected"));
});

test("a background task's error is printed, although node-cron does not log it", async (t) => {
  const proxy = await mock(t, { Acquire: () => refused(403, "permission_denied", "no permission") });
  const printed = t.mock.method(console, "error", () => {}).mock;
  const file = folder(t)("task.cjs");
  fs.writeFileSync(file, "exports.task = () => {};");
  const skips = schedule(t, new RedlockdCoordinator(client([proxy])), file);
  await until("a skipped run", () => skips.length > 0);
  // node-cron also skips a run if the coordinator has not responded within 5 s.
  await until("the error", () => printed.callCount() > 0);
  assert.equal(skips[0], "coordinator-error");
  assert.match(printed.calls[0].arguments[0], /report:.*no permission/);
});

test("duplicate names and an invalid `distributedLease` are reported", async (t) => {
  const { host, errors } = coordinator(new FakeService().client());
  const skips = [{}, {}, { name: "other", distributedLease: 0 }].map((options) => schedule(t, host, () => {}, options));
  await until("both errors", () => [/same name/, /distributedLease/].every((text) => errors.some((error) => text.test(error.message))));
  assert(skips.flat().every((reason) => reason === "coordinator-error"));
  assert.throws(() => new RedlockdCoordinator("http://locks.test"), Invalid);
});

test("a lock that arrives after `distributedLease` skips the run, and is freed", async (t) => {
  const service = new FakeService();
  const slow = service.client();
  let [now, delay] = [0, 0];
  t.mock.method(performance, "now", () => now);
  const { host, errors } = coordinator({ tryLock: (...args) => slow.tryLock(...args).finally(() => { now += delay; }) });
  for (const [key, ttlMs, acceptedDelay] of [["long", 30_000, 29_999], ["short", 10, 999]]) {
    delay = acceptedDelay;
    assert(await host.shouldRun(key, ttlMs));
    await host.onComplete(key);
  }
  delay = 30_000;
  await assert.rejects(host.shouldRun("late", 30_000), Unavailable);
  assert.match(errors[0].message, /another host may have run/);
  assert.equal(await slow.leader("late"), null);
});

test("a lease that is lost during a run is reported", async (t) => {
  const service = new FakeService();
  const { host, errors } = coordinator(service.client());
  schedule(t, host, (context) => service.lose(host.lease(context).name));
  assert(await until("the report", () => errors[0]) instanceof Lost);
});

test("a run whose release finds the lock gone is reported as lost", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "60s" }), Release: () => ({ outcome: "RELEASE_OUTCOME_NOT_HELD" }) });
  const { host, errors } = coordinator(one);
  assert.equal(await host.shouldRun("report", 1_000), true);
  await assert.rejects(host.onComplete("report"), Lost);
  assert.equal(errors.length, 1);
}));

test("a hold on the task's name skips its firings, but a lease on that name does not", async () => {
  const service = new FakeService();
  const { host, errors } = coordinator(service.client());
  await service.client().using("jobs:frozen", { atMostEvery: 3_600_000 }, () => {});
  service.occupy("jobs:busy");
  const fire = (name) => host.shouldRun(`jobs:${name}:${new Date().toISOString()}`, 60_000);
  assert.deepEqual([await fire("frozen"), await fire("busy"), await fire("free"), errors], [false, true, true, []]);
});

test("a task runs without a permission on its own name", async (t) => {
  const { host } = coordinator(client([await mock(t, { Get: () => refused(403, "permission_denied") })]));
  assert.equal(await host.shouldRun(`report:${new Date().toISOString()}`, 60_000), true);
});

test("with `bestEffortToken`, a firing runs on one host while no token can be issued", async () => {
  const service = new FakeService();
  service.issuesTokens = false;
  const date = new Date();
  const key = `report:${date.toISOString()}`;
  await assert.rejects(coordinator(service.client()).host.shouldRun(key, 30_000), { name: "Unavailable", message: /bestEffortToken/ });

  const [one, other] = [1, 2].map(() => new RedlockdCoordinator(service.client(), { bestEffortToken: true }));
  assert.deepEqual([await one.shouldRun(key, 30_000), await other.shouldRun(key, 30_000)], [true, false]);
  assert.equal(one.lease({ date, task: { name: "report" } }).token, null);
  await one.onComplete(key);
});
