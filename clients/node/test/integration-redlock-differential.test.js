// Gives the same random calls to node-redlock and to the drop-in. `$SEEDS` sets the number of sequences.

import assert from "node:assert/strict";
import { test } from "node:test";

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
