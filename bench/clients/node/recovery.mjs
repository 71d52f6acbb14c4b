// The client of ../recovery.py. Its arguments are a lock type, a size and the proxies' URLs. It runs
// the step that each input line names, and prints the result as JSON. Times are in milliseconds.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../clients/node/index.js";

/** @typedef {{ dueAt: number, endedAt?: number, error?: string }} Job */

const TTL = 10_000;
const JOB_INTERVAL = 10;
const WORK_TIME = 20;
const MAX_JOB_TIME = 250;
const TIME_BEFORE_FAULT = 2_000;
// The time without a late job that confirms a recovery. It exceeds the renewal period, so that it
// includes a renewal of every lease.
const STABLE_TIME = 4_000;
// The time for which the last jobs may still run.
const DRAIN_TIMEOUT = 5_000;
const RECOVERY_TIMEOUT = 15_000;
// The number of held leases that are acquired or released at once.
const GROUP_SIZE = 50;

const [lockType, size, ...servers] = process.argv.slice(2);
const heldCount = lockType === "semaphore" ? Math.round(0.9 * Number(size)) : Number(size);
const client = new Client({ servers });

/** @type {Record<string, (id: number) => [string, import("../../../clients/node/index.js").LockOptions]>} */
const REQUESTS = {
  exclusive: (id) => [`orders/${id}`, { ttl: TTL }],
  shared: () => ["orders", { ttl: TTL, shared: true }],
  semaphore: () => ["orders", { ttl: TTL, slots: Number(size), wait: 10_000 }],
  path: (id) => [`//orders/${id}`, { ttl: TTL }],
  multikey: (id) => [`orders/${id}`, { ttl: TTL, and: [`stock/${id}`] }],
  hold: (id) => [`orders/${id}`, { ttl: TTL, atMostEvery: 22 * 3_600_000 }],
};
const requestFor = REQUESTS[lockType];

/** @type {import("../../../clients/node/index.js").Lease[]} */
const leases = [];
/** @type {Job[]} */
const jobs = [];
/** @type {NodeJS.Timeout | undefined} */
let jobTimer;

/**
 * Acquires the held leases over one renewal period, so that renewals are due during any fault.
 * @type {() => Promise<void>}
 */
async function acquireLeases() {
  leases.push(await client.lock("unrelated", { ttl: TTL }));

  const startedAt = performance.now();
  for (let first = 0; first < heldCount; first += GROUP_SIZE) {
    const dueAt = startedAt + (first / heldCount) * (TTL / 3);
    await sleep(Math.max(0, dueAt - performance.now()));

    const length = Math.min(GROUP_SIZE, heldCount - first);
    const group = Array.from({ length }, (_, index) => client.lock(...requestFor(first + index)));
    leases.push(...await Promise.all(group));
  }
}

/** @type {(dueAt: number) => Promise<void>} */
async function runJob(dueAt) {
  /** @type {Job} */
  const job = { dueAt };
  jobs.push(job);

  try {
    const lease = await client.lock(...requestFor(heldCount + jobs.length));
    await sleep(WORK_TIME);
    if (!await lease.release()) job.error = "the lease was lost";
  } catch (error) {
    job.error = String(error);
  }
  job.endedAt = performance.now();
}

/** @type {(now: number) => Job[]} */
function findLateJobs(now) {
  return jobs.filter((job) => job.error || (job.endedAt ?? now) - job.dueAt > MAX_JOB_TIME);
}

/**
 * Starts the load. Resolves to the number of jobs that are late without a fault.
 * @type {() => Promise<number>}
 */
async function start() {
  await acquireLeases();

  let dueAt = performance.now();
  jobTimer = setInterval(() => {
    for (; dueAt <= performance.now(); dueAt += JOB_INTERVAL) void runJob(dueAt);
  }, JOB_INTERVAL);

  await sleep(TIME_BEFORE_FAULT);
  return findLateJobs(performance.now()).length;
}

/**
 * Resolves to the seconds until the last late job ended, or to `null` without a recovery.
 * @type {() => Promise<number | null>}
 */
async function waitForRecovery() {
  const faultEndedAt = performance.now();
  while (performance.now() < faultEndedAt + RECOVERY_TIMEOUT) {
    await sleep(250);
    const now = performance.now();
    const recoveredAt = Math.max(faultEndedAt, ...findLateJobs(now).map((job) => job.endedAt ?? now));
    if (now - recoveredAt < STABLE_TIME) continue;

    // A lease that has not been renewed since the fault may still be lost because of it.
    const isAnyAtRisk = leases.some((lease) => lease.isValid && now + lease.validFor < faultEndedAt + TTL);
    if (!isAnyAtRisk) return (recoveredAt - faultEndedAt) / 1000;
  }
  return null;
}

/**
 * Measures the recovery from a fault that has just ended, and stops the jobs.
 * @type {() => Promise<{ recovery: number | null, lost: number, started: number, done: number }>}
 */
async function observe() {
  const recovery = await waitForRecovery();
  clearInterval(jobTimer);
  const drainEndsAt = performance.now() + DRAIN_TIMEOUT;
  while (jobs.some((job) => !job.endedAt) && performance.now() < drainEndsAt) await sleep(WORK_TIME);

  const failed = jobs.filter((job) => job.error);
  if (failed.length > 0) console.error(`failed jobs: ${failed.length}; the first error: ${failed[0].error}`);

  const lost = leases.filter((lease) => !lease.isValid).length;
  const done = jobs.filter((job) => job.endedAt && !job.error).length;
  return { recovery, lost, started: jobs.length, done };
}

/**
 * Releases the held leases. Resolves to the number that were lost.
 * @type {() => Promise<number>}
 */
async function release() {
  let lost = 0;
  while (leases.length > 0) {
    const group = leases.splice(0, GROUP_SIZE).map((lease) => lease.isValid && lease.release());
    const results = await Promise.all(group);
    lost += results.filter((wasHeld) => !wasHeld).length;
  }
  return lost;
}

/** @type {Record<string, () => Promise<unknown>>} */
const STEPS = { start, observe, release };
for await (const step of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await STEPS[step]()));
}
process.exit();
