// The ways in which applications use node-redlock, through the drop-in on real servers.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Invalid, Unavailable } from "../index.js";
import { FakeService } from "../testing.js";
import { ExecutionError, Lock, Redlock } from "./redlock/packages.js";
import { connection, oneRedis } from "./redlock/servers.js";
import { START_TIMEOUT, client, failure, script, until } from "./support.js";

const MAX_TTL = 6_000;
const HOUR = 3_600_000;
const WAIT = { retryCount: 200 };

test("the drop-in", { concurrency: 5, timeout: 300_000 }, async (t) => {
  const { server, proxy } = await oneRedis(t, "--limits-max-ttl", `${MAX_TTL}ms`, "--limits-default-ttl", "5s");
  const redis = connection(t, server);
  const locks = client([proxy]);
  const inStage = (stage, client = locks) => new Redlock([redis], { stage, namespace: "shop", client, retryCount: 0 });
  const hasLease = async (key) => await locks.leader(`shop/0/${key}`) !== null;
  // Start the worker thread before any lock is running out.
  await hasLease("first call");

  const cases = [];
  const add = (name, body) => cases.push(t.test(name, (t) => body(name, t)));

  const inProcess = (t, stage, key, code) => script(t, proxy, `
    import fs from "node:fs";
    import { Redlock, connect } from ${JSON.stringify(new URL("redlock/packages.js", import.meta.url))};
    const redlock = new Redlock([connect(${JSON.stringify(server)})], { stage: "${stage}", namespace: "shop" });
    const keys = ${JSON.stringify([key])};
    ${code}
    await redlock.quit();
  `);

  add("both: the extension of a lost lease does not prolong the key", async (key) => {
    const lock = await inStage("both").acquire([key], HOUR);
    await locks.forceRelease(`shop/0/${key}`);
    await assert.rejects(lock.extend(24 * HOUR), ExecutionError);

    await until("the old timeout", async () => await redis.pttl(key) < 2 * HOUR);
    assert(await redis.pttl(key) + Date.now() >= lock.expiration);
  });

  add("both: locks with the same value are independent", async (key) => {
    const redlock = Object.assign(inStage("both"), { _random: () => "host-1" });
    const pair = [await redlock.acquire([`${key}:1`], HOUR), await redlock.acquire([`${key}:2`], HOUR)];

    for (const lock of pair) await (await lock.extend(HOUR)).release();
  });

  for (const stage of ["both", "redlockd"]) {
    const redlock = inStage(stage);

    add(`${stage}: \`using\` extends its lock`, (key) => redlock.using([key], MAX_TTL, { automaticExtensionThreshold: 4_500 }, async (signal) => {
      await sleep(MAX_TTL + 500);
      assert.deepEqual([await hasLease(key), signal.aborted, signal.fencingToken > 0], [true, false, true]);
    }));

    add(`${stage}: a lock that is left alone expires, but not early`, async (key) => {
      const lock = await redlock.acquire([key], 2_000);
      const next = await inStage("redlockd").acquire([key], HOUR, WAIT);

      assert(Date.now() >= lock.expiration);
      assert(next.fencingToken > lock.fencingToken);
      await assert.rejects(lock.release(), ExecutionError);
      assert(await hasLease(key));
    });

    add(`${stage}: a lock beyond the maximum TTL lasts, and can be shortened`, async (key) => {
      const lock = await redlock.acquire([key], HOUR);
      await sleep(MAX_TTL + 500);
      assert(await hasLease(key));

      assert.equal((await lock.extend(1_000)).fencingToken, lock.fencingToken);
      await redlock.acquire([key], HOUR, WAIT);
    });

    add(`${stage}: a long extension survives a blocked event loop`, async (key, t) => {
      const holder = inProcess(t, stage, key, `
        const lock = await (await redlock.acquire(keys, ${MAX_TTL})).extend(${HOUR});
        fs.writeSync(1, "held\\n");
        fs.readFileSync(0);
        await lock.release();
      `);
      await holder.line("the lock", Boolean, START_TIMEOUT);
      await sleep(MAX_TTL + 500);
      assert(await hasLease(key));

      holder.child.stdin.end();
      assert.deepEqual([await holder.ended, await hasLease(key)], [0, false]);
    });

    add(`${stage}: a refused request leaves no lock, and names the remedy`, async (key) => {
      const many = Array.from({ length: 64 }, (_, index) => `${key}${index}`);
      for (const [others, duration] of [[many, MAX_TTL], [[many[0]], HOUR]]) {
        const error = await failure(redlock.acquire([key, ...others], duration));
        assert(error instanceof Invalid && error.message.includes("`extend`"), error);
      }
      await (await redlock.acquire([key, key], HOUR)).release();
    });

    add(`${stage}: \`using\` signals a forced release`, async (key) => {
      let reported;
      // Extend early, so that an extension finds the loss on a busy machine too.
      await assert.rejects(redlock.using([key], MAX_TTL, { automaticExtensionThreshold: MAX_TTL - 1_000 }, async (signal) => {
        await Promise.all([once(signal, "abort"), redlock.forceRelease(key)]);
        reported = signal.error;
      }), ExecutionError);
      assert(reported instanceof ExecutionError);
    });
  }

  for (const [taker, releaser] of [["redis", "both"], ["both", "both"], ["redlockd", "both"], ["redlockd", "redlockd"]]) {
    add(`a lock from ${taker} outlives its process, and its value releases it in ${releaser}`, async (key, t) => {
      const holder = inProcess(t, taker, key, `console.log((await redlock.acquire(keys, ${HOUR})).value);`);
      const value = await holder.line("the value", Boolean, START_TIMEOUT);
      assert.equal(await holder.ended, 0);
      const redlock = inStage(releaser);
      const rebuilt = (value) => new Lock(redlock, [key], value, [], Infinity);

      await assert.rejects(rebuilt("another value").release(), ExecutionError);
      assert.match((await failure(rebuilt(value).extend(HOUR))).cause.message, /`attach`/);
      await assert.rejects(redlock.acquire([key], HOUR), ExecutionError);

      await rebuilt(value).release();
      await redlock.acquire([key], HOUR);
    });
  }

  for (const stage of ["redis", "redlockd"]) {
    add(`${stage}: a release by name or by value frees both locks of a worker in both`, async (key) => {
      const redlock = inStage(stage);
      for (const release of [() => redlock.forceRelease(key), ({ value }) => new Lock(redlock, [key], value, [], 0).release()]) {
        const lock = await inStage("both").acquire([key], HOUR);
        await assert.rejects(new Lock(redlock, [key], "another value", [], 0).release(), ExecutionError);
        assert.deepEqual([await redis.exists(key), await hasLease(key)], [1, true]);

        assert(await release(lock));
        assert.deepEqual([await redis.exists(key), await hasLease(key)], [0, false]);
      }
    });
  }

  add("a release by name does not need the server of another stage", async (key) => {
    const service = new FakeService();
    service.isAvailable = false;
    const hungRedis = { del: () => new Promise(() => {}) };

    for (const redlock of [inStage("redis", service.client()), new Redlock([hungRedis], { stage: "redlockd", namespace: "shop", client: locks })]) {
      await redlock.acquire([key], HOUR);
      assert.equal(await redlock.forceRelease(key), true);
    }
  });

  for (const isTaken of [false, true]) {
    add(`both: the key ${isTaken ? "is taken" : "is free"} during the wait for the lease`, async (key) => {
      const blocker = await inStage("redlockd").acquire([key], HOUR);
      const redlock = inStage("both");
      const waiting = redlock.acquire([key], HOUR, WAIT);
      await once(redlock, "error");
      await until("the release of the key", async () => !await redis.exists(key));
      if (isTaken) await redis.set(key, "another holder");

      await Promise.all([once(redlock, "error"), blocker.release()]);
      if (isTaken) {
        await until("the release of the lease", async () => !await hasLease(key));
        await redis.del(key);
      }

      const lock = await waiting;
      assert.deepEqual([await redis.get(key), await hasLease(key)], [lock.value, true]);
      await lock.release();
    });
  }

  add("both: without redlockd, calls fail and leave no key", async (key) => {
    const service = new FakeService();
    const redlock = inStage("both", service.client());
    const lock = await redlock.acquire([key], HOUR);
    service.isAvailable = false;

    for (const call of [() => lock.extend(HOUR), () => lock.release(), () => redlock.acquire([key], HOUR)]) {
      const error = await failure(call());
      assert(error instanceof ExecutionError && error.cause instanceof Unavailable, error);
    }
    assert.equal(await redis.exists(key), 0);
  });

  await Promise.all(cases);
});
