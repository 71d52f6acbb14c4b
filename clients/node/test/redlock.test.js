// The settings, lock names and timing of the drop-in, without servers.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Invalid, Lost, NotAllowed, Unavailable } from "../index.js";
import { nameMapping, sha256 } from "../lib/redlock/names.js";
import { FakeService } from "../testing.js";
import { HANG, granted, invalidField, refused } from "./mock.js";
import { ExecutionError, Lock, Redis, Redis5, Redlock } from "./redlock/packages.js";
import { simulated } from "./simulation.js";
import { failure } from "./support.js";

const LAZY = { lazyConnect: true };
/** A Redis client on which every script and deletion succeeds. */
const WILLING_REDIS = { evalsha: async (_, count) => count, del: async () => 1 };
const dropIn = (settings, scripts) => new Redlock([new Redis(LAZY)], { stage: "redlockd", namespace: "shop", ...settings }, scripts);

/** A proxy whose maximum TTL is 9 s. */
const CAPPED = { Acquire: () => granted({ validity: "9s" }), Renew: ({ ttl }) => ({ renewed: { validity: `${Math.min(parseFloat(ttl), 9)}s` } }) };

test("a call that redlockd refuses causes one warning in `redis`, and one later", async (t) => {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  const service = new FakeService();
  service.isAvailable = false;
  const settings = { stage: "redis", namespace: "shop", client: service.client() };
  const redlock = new Redlock([{ evalsha: async (_, count) => count }], settings);

  await (await (await redlock.acquire(["a"], 86_400_000)).extend(9_000)).extend(9_000);
  assert.equal(mock.callCount(), 0);

  for (const [pattern, call] of [
    [/custom Lua/, () => dropIn(settings, { extendScript: String })],
    [/65 resources/, (more) => redlock.acquire(Array.from({ length: 65 + more }, (_, index) => `${index}`), 9_000)],
    [/max_hold/, (more) => redlock.acquire(["a"], Number.MAX_SAFE_INTEGER - more)],
    [/rebuilt/, () => new Lock(redlock, ["a"], "copied", [], Infinity).extend(9_000)],
    [/refused.*max_hold/, () => assert.rejects(dropIn({ ...settings, stage: "both" }).acquire(["a"], Number.MAX_SAFE_INTEGER), Invalid)],
  ]) {
    mock.resetCalls();
    for (const more of [0, 1]) await call(more);
    assert.deepEqual(mock.calls.map(({ arguments: [message] }) => pattern.test(message)), [true], String(pattern));
  }
});

test("the stage and the namespace are required, and custom scripts are refused", () => {
  for (const settings of [{ stage: undefined }, { stage: "new" }, { namespace: undefined }, { namespace: "a/b" }, { client: {} }]) {
    assert.throws(() => dropIn(settings), Invalid);
  }
  assert.throws(() => dropIn({}, { extendScript: String }), Invalid);
  assert.doesNotThrow(() => dropIn({ stage: "redis" }, { extendScript: String }));
});

test("keys have the same lock names as in the Python client", () => {
  const nameOf = nameMapping("shop", [new Redis(LAZY)]);

  for (const key of ["", "lock:é {a}", "a".repeat(400)]) assert.equal(nameOf(key), `shop/0/${key}`);
  for (const key of ["a".repeat(401), "é".repeat(201), "\u0085", Buffer.from([255]), "sha256:x"]) assert.equal(nameOf(key), `shop/0/sha256:${sha256(key)}`);
  assert.equal(nameOf("a\nb"), "shop/0/sha256:7e18f737311b2dc3b2f269dd78396b0351f14fb66efa879f768cb23181883c78");
});

test("a lock name has the database and the key prefix, in any order of the clients", () => {
  for (const Connection of [Redis, Redis5]) {
    const clients = [new Connection("redis://127.0.0.1/3", { ...LAZY, keyPrefix: "app:" }), new Connection({ ...LAZY, db: 12 })];
    const cluster = new Connection.Cluster([], { ...LAZY, redisOptions: { keyPrefix: "app:" } });

    const names = [clients, clients.toReversed(), [cluster]].map((list) => nameMapping("shop", list)("a"));
    assert.deepEqual(names, ["shop/3/app:a", "shop/3/app:a", "shop/0/app:a"]);
  }
});

test("the retry settings become one wait, and the request does not reveal the value", simulated(async (sim) => {
  const redlock = dropIn({ client: await sim.start(CAPPED, CAPPED) });
  const { value } = await redlock.acquire(["a"], 9_000);
  for (const retryCount of [0, -1]) await redlock.acquire(["a"], 9_000, { retryCount });
  await sim.sleep(20_000);

  const waits = sim.calls("Acquire").map(({ message }) => [message.wait, message.furtherWait]);
  assert.deepEqual(waits, [["1.500s", "0.500s"], ["0.000s", undefined], ["1.500s", "315360000.000s"]]);
  assert(!JSON.stringify(sim.calls("Acquire")).includes(value));
  assert.deepEqual([sim.times("Renew"), sim.times("Release")], [[], []]);
}));

test("first attempts share a batch, and only one for a held lock continues alone", simulated(async (sim) => {
  const Acquire = ({ name, attempt }) => (name.endsWith("held") && attempt === 1 ? { contended: {} } : granted());
  const redlock = dropIn({ client: await sim.start({ Acquire }) });
  await Promise.all(["free", "held"].map((key) => redlock.acquire([key], 9_000)));

  assert.deepEqual(sim.calls("Acquire").map(({ at, message }) => [at, message.name, message.attempt]), [[0, "shop/0/held", 2]]);
}));

test("an unreachable proxy gives the library's error and event", simulated(async (sim) => {
  const redlock = dropIn({ client: await sim.start({ Acquire: () => new Error("connection refused") }) });

  const [[event], error] = await Promise.all([once(redlock, "error"), failure(redlock.acquire(["a"], 9_000))]);
  assert(event instanceof Unavailable && error instanceof ExecutionError);
  assert.deepEqual([...(await error.attempts[0]).votesAgainst.values()], [event]);
}));

test("a capped extension is repeated until its end is covered", simulated(async (sim) => {
  const lock = await dropIn({ client: await sim.start(CAPPED) }).acquire(["a"], 9_000);
  await lock.extend(16_000);
  await sim.sleep(30_000);

  assert.deepEqual(sim.calls("Renew").map(({ at, message }) => [at, message.ttl]), [[0, "16.000s"], [3_000, "13.000s"], [6_000, "10.000s"], [9_000, "7.000s"]]);
}));

for (const [name, response, lostAt] of [["an outage", refused(503, "unavailable"), 8_500], ["a hung proxy", HANG, 8_500], ["a revocation", { lost: {} }, 3_000]]) {
  test(`${name} invalidates a capped extension in time`, simulated(async (sim) => {
    const redlock = dropIn({ client: await sim.start(CAPPED) });
    const lock = await (await redlock.acquire(["a"], 9_000)).extend(100_000);
    sim.handlers[0].Renew = () => response;

    await once(redlock, "error");
    assert.deepEqual([sim.now, lock.expiration], [lostAt, 0]);
  }));
}

test("a release that ends after the expiry reports a loss that an extension found", simulated(async (sim) => {
  const Release = () => sim.sleep(200).then(() => ({ outcome: "RELEASE_OUTCOME_NOT_HELD" }));
  const lock = await dropIn({ client: await sim.start({ ...CAPPED, Renew: () => ({ lost: {} }), Release }) }).acquire(["a"], 9_000);
  await assert.rejects(lock.extend(9_000), ExecutionError);
  await sim.sleep(8_850 - sim.now);

  await assert.rejects(lock.release(), (error) => error.cause instanceof Lost);
}));

test("an extension passes over a hung proxy before the lock expires", simulated(async (sim) => {
  const lock = await dropIn({ client: await sim.start(CAPPED, CAPPED) }).acquire(["a"], 9_000);
  await sim.sleep(8_400);
  const responses = [HANG];
  for (const handlers of sim.handlers) handlers.Renew = () => responses.pop() ?? { renewed: { validity: "9s" } };

  await lock.extend(9_000);
  assert(sim.now < 9_000, `extended at ${sim.now}`);
}));

test("an extension at a hung proxy fails when the lock expires", simulated(async (sim) => {
  const lock = await dropIn({ client: await sim.start({ ...CAPPED, Renew: () => HANG }) }).acquire(["a"], 9_000);
  await sim.sleep(8_400);

  await assert.rejects(lock.extend(9_000), ExecutionError);
  assert(sim.now < 9_100, `failed at ${sim.now}`);
}));

test("an aged grant is renewed, and a lost one is replaced only a few times after the wait", simulated(async (sim) => {
  const redlock = dropIn({ client: await sim.start({ ...CAPPED, Acquire: () => granted({ validity: "7.9s" }) }), retryCount: 0 });
  await redlock.acquire(["a"], 9_000);
  assert.deepEqual(sim.calls("Renew").map(({ message }) => message.ttl), ["9.000s"]);

  sim.handlers[0].Renew = () => ({ lost: {} });
  await assert.rejects(redlock.acquire(["a"], 9_000), ExecutionError);
  assert.deepEqual([sim.calls("Acquire").length, sim.calls("Release").length], [4, 3]);
}));

test("calls that are not awaited reach the proxy in order", simulated(async (sim) => {
  const slowly = (response) => () => sim.sleep(100).then(() => response);
  const client = await sim.start({ ...CAPPED, Renew: slowly({ renewed: { validity: "9s" } }), Release: slowly({ outcome: "RELEASE_OUTCOME_RELEASED" }) });
  const redlock = new Redlock([{ quit() {} }], { stage: "redlockd", namespace: "shop", client });
  const lock = await redlock.acquire(["a"], 9_000);

  const calls = [lock.extend(5_000), lock.extend(9_000), lock.release(), redlock.acquire(["a"], 9_000)];
  await redlock.quit();
  assert.equal(sim.now, 300);

  await Promise.all(calls);
  assert.deepEqual(["Renew", "Release", "Acquire"].map((method) => sim.times(method)), [[0, 100], [200], [0, 300]]);
}));

const HOUR = 3_600_000;
const grantOnlyHolds = ({ holdFor }) => (holdFor ? granted({ holdFor }) : invalidField("ttl", "too long"));

test("a refused TTL is avoided for a minute, or until a hold is refused", simulated(async (sim) => {
  const redlock = dropIn({ client: await sim.start({ Acquire: grantOnlyHolds }) });
  async function requestsFor(duration) {
    const before = sim.calls("Acquire").length;
    await redlock.acquire(["a"], duration);
    return sim.calls("Acquire").slice(before).map(({ message }) => (message.holdFor ? "hold" : "ttl"));
  }

  assert.deepEqual(await requestsFor(HOUR), ["ttl", "hold"]);
  await sim.sleep(59_000);
  assert.deepEqual(await requestsFor(HOUR - 59_000), ["hold"]);
  await sim.sleep(1_000);
  assert.deepEqual(await requestsFor(HOUR), ["ttl", "hold"]);

  sim.handlers[0].Acquire = ({ ttl }) => (ttl ? granted({ validity: ttl }) : invalidField("hold_for", "disabled"));
  assert.deepEqual(await requestsFor(9_000), ["ttl"]);
  assert.deepEqual(await requestsFor(HOUR), ["hold", "ttl"]);
  assert.deepEqual(await requestsFor(HOUR), ["ttl"]);
}));

for (const [name, outage, end, isOwn = true] of [
  ["a release frees a hold whose lease has ended", 0, (lock) => lock.release()],
  ["a background release frees such a hold", 15_000, (lock) => failure(lock.release())],
  ["the end of a shortened lock frees such a hold", 0, (lock) => lock.extend(1_000)],
  ["a release leaves the next holder's hold", 0, (lock) => failure(lock.release()), false],
]) {
  test(name, simulated(async (sim) => {
    const client = await sim.start({
      Acquire: grantOnlyHolds,
      Release: () => (sim.now < outage ? refused(503, "unavailable") : { outcome: "RELEASE_OUTCOME_NOT_HELD" }),
      Get: () => ({ held: { lease: "7", owner: isOwn ? sim.calls("Acquire")[0].message.owner : "rival" } }),
      Revoke: () => ({ deleted: {} }),
    });
    await end(await dropIn({ client }).acquire(["a"], HOUR));
    await sim.sleep(10_000);

    const revocation = { name: "shop/0/a", reason: "released with the lock's value", ifLease: "7", now: true };
    assert.deepEqual(sim.calls("Revoke").map(({ message }) => message), isOwn ? [revocation] : []);
  }));
}

for (const stage of ["redis", "both", "redlockd"]) {
  test(`${stage}: a denied release by name or by value is reported`, (t) => simulated(async (sim) => {
    t.mock.method(process, "emitWarning", () => {});
    const client = await sim.start({
      Get: () => ({ held: { lease: "7", owner: `other #${sha256("copied").slice(0, 32)}` } }),
      Revoke: () => refused(403, "permission_denied"),
    });
    const redlock = new Redlock([WILLING_REDIS], { stage, namespace: "shop", client });

    await assert.rejects(redlock.forceRelease("a"), NotAllowed);
    await assert.rejects(new Lock(redlock, ["a"], "copied", [], 0).release(), (error) => error instanceof ExecutionError && error.cause instanceof NotAllowed);
  })());
}

test("redis: a denial only warns if the name has no lease", (t) => simulated(async (sim) => {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  const client = await sim.start({ Revoke: () => refused(403, "permission_denied", "only a local peer") });
  const redlock = new Redlock([WILLING_REDIS], { stage: "redis", namespace: "shop", client });

  assert.equal(await redlock.forceRelease("a"), true);
  await new Lock(redlock, ["a"], "copied", [], 0).release();
  assert.match(mock.calls[0].arguments[0], /`both`.*only a local peer/);

  sim.handlers[0].Get = () => refused(403, "permission_denied");
  await assert.rejects(redlock.forceRelease("a"), NotAllowed);
})());

test("with `bestEffortToken`, a lock has no `fencingToken` while none can be issued", async () => {
  const service = new FakeService();
  service.issuesTokens = false;
  assert.match((await failure(dropIn({ client: service.client() }).acquire(["a"], 5_000))).cause.message, /bestEffortToken/);

  const redlock = dropIn({ client: service.client(), bestEffortToken: true });
  assert.equal((await (await redlock.acquire(["a"], 5_000)).extend(5_000)).fencingToken, undefined);
  assert.deepEqual(await redlock.using(["b"], 5_000, async (signal) => [signal.fencingToken, service.isHeld("shop/0/b")]), [undefined, true]);
});

test("closing the client signals `using`, and leaves its lock to expire", async () => {
  const service = new FakeService();
  const client = service.client();
  let reported;

  await failure(dropIn({ client }).using(["a"], 60_000, (signal) => client.close().then(() => { reported = signal.error; })));
  assert(reported instanceof ExecutionError);
  assert(service.isHeld("shop/0/a"));
});

test("on the test double, a lock follows fake timers", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout", "Date"] });
  const service = new FakeService();
  await (await dropIn({ client: service.client() }).acquire(["a"], 5_000)).extend(3_600_000);

  t.mock.timers.tick(3_599_999);
  assert(service.isHeld("shop/0/a"));
  t.mock.timers.tick(1);
  assert(!service.isHeld("shop/0/a"));
});

test("`both` makes another attempt if its wait ends just after the first refusal", async (t) => {
  t.mock.timers.enable({ apis: ["Date"], now: Date.now() });

  const acquire = (retryCount) => {
    const service = new FakeService();
    const free = service.occupy("shop/0/a");
    let calls = 0;
    // The second script releases the library's lock after the refusal.
    const evalsha = async (_, count) => {
      if (++calls === 2) {
        free();
        t.mock.timers.tick(60_000);
      }
      return count;
    };
    const redlock = new Redlock([{ evalsha }], { stage: "both", namespace: "shop", client: service.client() });
    return redlock.acquire(["a"], 5_000, { retryCount, retryDelay: 200 });
  };

  await (await acquire(2)).release();
  await assert.rejects(acquire(0), ExecutionError);
});
