// Gives the same random calls to node-redlock and to the drop-in. `$SEEDS` sets the number of sequences.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { FakeService } from "../testing.js";
import { seededRandom } from "./random.js";
import { ExecutionError, Library, Lock, Redlock } from "./redlock/packages.js";
import { connection, oneRedis } from "./redlock/servers.js";
import { client, until } from "./support.js";

const SEEDS = Number(process.env.SEEDS ?? 8);
const STEPS = 50;
const MINUTE = 60_000;
const SETTINGS = { retryCount: 0, retryDelay: 5, retryJitter: 0 };
const KEYS = ["a", "b", "é {c}", "line\nbreak", "x".repeat(600)];
/** Durations that outlast a sequence. The last two exceed the proxy's maximum TTL. */
const DURATIONS = [2 * MINUTE, 4 * MINUTE, 10 * MINUTE, 30 * MINUTE];
const INVALID_DURATIONS = [0, -1, 1.5, NaN, Infinity, "5000", undefined];

async function describeVotes(attempts) {
  const stats = await attempts.at(-1);
  const refusals = stats && [...stats.votesAgainst.values()].map(({ name }) => name === "ResourceLockedError");
  return stats && [stats.membershipSize, stats.quorumSize, stats.votesFor.size, refusals];
}

async function describe(result) {
  if (result instanceof Error) return [result.name, result.message, result instanceof ExecutionError];
  if (!(result instanceof Lock)) return result?.attempts ? describeVotes(result.attempts) : result;
  const minutesLeft = Math.ceil((result.expiration - Date.now()) / MINUTE);
  return [result.resources, result.value.length, minutesLeft, await describeVotes(result.attempts)];
}

/** Runs the sequence of a seed, and returns what each call has shown. */
async function runSequence(seed, redlock, forceRelease) {
  const random = seededRandom(seed);
  const pick = (items) => items[random(items.length)];
  const key = () => `${seed}:${pick(KEYS)}`;
  const locks = [await redlock.acquire([key()], DURATIONS[0])];
  const trace = [];
  /** Records a call that was not awaited before the next one, and returns the latter. */
  async function inOrder(first, second) {
    const [{ value, reason }] = await Promise.allSettled([first, second]);
    trace.push(JSON.stringify(await describe(reason ?? value)));
    return second;
  }

  for (let step = 0; step < STEPS; step++) {
    const resources = [...new Set(Array.from({ length: pick([0, 1, 1, 1, 1, 1, 2, 3]) }, key))];
    const isValid = random(10) > 0;
    const duration = pick(isValid ? DURATIONS.slice(0, resources.length > 1 ? 2 : 4) : INVALID_DURATIONS);
    const settings = pick([undefined, { retryCount: 2 }, { driftFactor: 0.5 }]);
    const lock = pick(locks.slice(-3));
    const calls = {
      acquire: () => redlock.acquire(resources, duration, settings),
      extend: () => lock.extend(duration),
      release: () => lock.release(),
      releaseCopy: () => redlock.release(new Lock(redlock, lock.resources, pick([lock.value, "other"]), [], 0)),
      using: () => redlock.using(resources, duration, settings, async (signal) => [signal.aborted, signal.error]),
      failedWork: () => redlock.using(resources, duration, () => Promise.reject(new TypeError("the work failed"))),
      nested: () => redlock.using(resources, duration, () => redlock.using([key()], MINUTE, async () => "inner")),
      forceRelease: () => forceRelease(key()),
      releaseThenAcquire: () => inOrder(lock.release(), redlock.acquire(lock.resources, DURATIONS[0])),
      forceThenAcquire: (own = key()) => inOrder(forceRelease(own), redlock.acquire([own], duration)),
      extendThenRelease: () => inOrder(lock.extend(DURATIONS[2]), lock.release()),
      async expire() {
        const own = [`${seed}:short:${step}`];
        const short = await (await redlock.acquire(own, MINUTE)).extend(100).catch(() => undefined);
        const next = await until("the expiry", () => redlock.acquire(own, MINUTE).catch(() => undefined));
        await assert.rejects(async () => short.extend(MINUTE));
        await assert.rejects(async () => short.release());
        return next;
      },
    };

    const call = step % 25 === 24 ? "expire" : pick(["acquire", "acquire", "extend", "release", ...Object.keys(calls).slice(0, -1)]);
    const result = await calls[call]().catch((error) => error);
    if (result instanceof Lock) locks.push(result);
    const votes = isValid && result instanceof ExecutionError && await describeVotes(result.attempts);
    trace.push(JSON.stringify([step, call, await describe(result), votes, lock.expiration === 0]).replaceAll(KEYS.at(-1), "long"));
  }
  return trace;
}

test("the drop-in gives the library's results and errors", async (t) => {
  const { server, proxy } = await oneRedis(t);
  const redis = connection(t, server);
  const real = client([proxy]);
  const double = new FakeService().client();
  const variants = [["redis", real], ["both", real], ["redlockd", real], ["both", double], ["redlockd", double]];
  const dropIns = variants.map(([stage, client], index) =>
    new Redlock([connection(t, server, { db: index + 1 })], { ...SETTINGS, stage, namespace: "shop", client }));

  // The library keeps the order of its calls only once Redis has its scripts.
  await (await (await new Library([redis]).acquire(["scripts"], MINUTE)).extend(MINUTE)).release();

  for (let seed = 1; seed <= SEEDS; seed++) {
    const [expected, ...traces] = await Promise.all([
      runSequence(seed, new Library([redis], SETTINGS), async (key) => await redis.del(key) > 0),
      ...dropIns.map((dropIn) => runSequence(seed, dropIn, (key) => dropIn.forceRelease(key))),
    ]);
    for (const [variant, trace] of traces.entries()) {
      for (const [step, line] of trace.entries()) assert.equal(line, expected[step], `seed ${seed}, variant ${variant}: ${line} instead of ${expected[step]}`);
    }
  }
});

test("like the library, the drop-in", async (t) => {
  const { server, proxy } = await oneRedis(t, "--limits-max-ttl", "4s", "--limits-default-ttl", "4s");
  const locks = client([proxy]);
  const create = (stage, redis = connection(t, server)) =>
    new (stage === "library" ? Library : Redlock)([redis], { ...SETTINGS, stage, namespace: "shop", client: locks });
  const stages = ["library", "both", "redlockd"];

  await t.test("gives a waiter its whole duration after a blocked event loop", async () => {
    const blockFor = 6_000;
    // The first two grants expire unread, and the last two are long holds.
    const cases = stages.flatMap((stage) => [4_000, 4_500, 10_000].map((duration) => ({ stage, duration, keys: [`${stage}:${duration}`] })));
    await locks.leader("first call");
    const freeAt = Date.now() + 1_000;
    await Promise.all(cases.map(({ stage, keys }) => create(stage === "both" ? "redlockd" : stage).acquire(keys, 1_000)));

    let resumedAt = 0;
    const waiters = cases.map(async ({ stage, duration, keys }) => {
      const redlock = create(stage);
      const lock = await redlock.acquire(keys, duration, { retryCount: 20, retryDelay: 200 });
      // The library counts its `expiration` from the start of the wait.
      const end = stage === "library" ? await connection(t, server).pttl(keys[0]) + Date.now() : lock.expiration;
      if (resumedAt === 0) return;
      assert(end > resumedAt + duration * 0.8, `${keys} ends after ${end - resumedAt} ms`);
      assert(await redlock.acquire(keys, MINUTE).then(() => Date.now() >= end, () => true), `${keys} has two holders`);
    });
    await sleep(300);
    // On a stalled host, a wait may already have ended.
    const areAllWaiting = Date.now() < freeAt;
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, blockFor);
    if (areAllWaiting) resumedAt = Date.now();
    await Promise.all(waiters);
  });

  await t.test("completes a release that is not awaited before `redis.quit()`", async () => {
    for (const stage of stages) {
      const redis = connection(t, server);
      await (await create(stage, redis).acquire([stage], MINUTE)).release();
      const lock = await create(stage, redis).acquire([stage], MINUTE);

      await Promise.all([lock.release(), redis.quit()]);
      await create(stage).acquire([stage], MINUTE);
    }
  });
});
