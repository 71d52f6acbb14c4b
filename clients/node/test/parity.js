// Scripts whose results must be the same with a proxy and with the test double. Each receives a
// client and a function that makes a lock name unique to the script.

import { once } from "node:events";

const DAY = 86_400_000;

/** Resolves to the parts of an acquire's outcome that do not depend on time or chance. */
const outcome = (promise) => promise.then(() => "granted", ({ name, lockName, owner, reason, holdLeft }) =>
  (name === "Contended" ? { lockName, owner, reason, isHold: holdLeft !== null } : name));

/** Lock requests whose pairs cover every kind of conflict. `*` stands for the unique name. */
const REQUESTS = [
  ["*", {}], ["*", { shared: true }], ["*-z", { and: ["*"] }], ["//*", {}], ["//*", { shared: true }], ["//*", { subtree: true }],
  ["//*/b", {}], ["//*/b", { shared: true }], ["//*/b", { subtree: true }], ["//*/b/c", {}], ["//*//b", {}],
];

const named = (unique, [name, options]) => [unique(name), { ...options, and: options.and?.map(unique) }];

const many = (count) => Array.from({ length: count }, (_, index) => `*-${index}`);

/** Requests at and beyond the limits of a proxy. */
const LIMITS = [
  ...[0, 9, 300_000, 300_001].map((ttl) => ["*", { ttl }]),
  ...["", "redlockd:*", "*\n", "*\u0085", "*\u200d", "*\ud800", "é".repeat(256), `${"é".repeat(256)}x`].map((name) => [name, {}]),
  ...["", "a;b", "a\tb", "x".repeat(128), "x".repeat(129), 7].map((owner) => ["*", { owner }]),
  ...["a;b", "a\nb", "x".repeat(256), "x".repeat(257), 7].map((reason) => ["*", { reason }]),
  ...[-1, 0, 1.5, 1_000, 1_001].map((slots) => ["*", { slots }]),
  ["y".repeat(508), { slots: 2 }], ["y".repeat(509), { slots: 2 }],
  ...[[], ["*"], [""], many(63), many(64)].map((and) => ["*", { and }]),
  ...["*", "//", "//*/", "//*//b"].map((name) => [name, { subtree: true }]),
  ["//*", { subtree: true, and: ["*"] }], ["//*", { subtree: true, shared: true }], ["//*", { subtree: true, slots: 2 }],
  ["*", { shared: true, slots: 2 }], ["*", { and: ["*-z"], slots: 2 }], ["*", { and: ["*-z"], shared: true }],
  [`//*${"/b".repeat(100)}`, {}], [`//*${"/b".repeat(200)}`, {}],
  ...[35 * DAY, 35 * DAY + 1].map((atMostEvery) => ["*", { atMostEvery }]),
  ["*", { atMostEvery: DAY, slots: 2 }], ["*", { atMostEvery: DAY, ttl: 300_001 }],
];

/** @type {Record<string, (client: import("../index.js").Client, unique: (name: string) => string) => Promise<unknown>>} */
export const SCRIPTS = {};

for (const [index, request] of LIMITS.entries()) {
  SCRIPTS[`limit ${index}: ${JSON.stringify(request).slice(0, 80)}`] = (client, unique) => outcome(client.lock(...named(unique, request)));
}

for (const first of REQUESTS) {
  for (const second of REQUESTS) {
    SCRIPTS[`${JSON.stringify(second)} after ${JSON.stringify(first)}`] = async (client, unique) => {
      await client.lock(...named(unique, first));
      return [await client.leader(unique(second[0])), await outcome(client.lock(...named(unique, second)))];
    };
  }
  SCRIPTS[`attach and downgrade ${JSON.stringify(first)}`] = async (client, unique) => {
    const lock = await client.attach(await (await client.lock(...named(unique, first))).detach());
    const downgrades = [await outcome(lock.downgrade()), await outcome(lock.downgrade())];
    return [lock.name, downgrades, await outcome(client.lock(unique(first[0]), { shared: true })), await lock.release()];
  };
}

for (const atMostEvery of [60_000, DAY]) {
  SCRIPTS[`a hold of ${atMostEvery} ms`] = async (client, unique) => {
    const lock = await client.lock(unique("//*/b"), { atMostEvery, reason: "report" });
    const during = await outcome(client.lock(lock.name));
    await lock.release();
    const after = [await outcome(client.lock(lock.name)), await client.leader(lock.name)];
    return [during, after, await outcome(client.lock(unique("//*"), { subtree: true, wait: 5_000 }))];
  };
}

// A semaphore is not comparable, because a proxy may choose a slot that has another name.
for (const options of [{}, { shared: true }, { atMostEvery: DAY }, { and: ["*/other"] }]) {
  SCRIPTS[`a forced release of ${JSON.stringify(options)}`] = async (client, unique) => {
    const name = unique("*");
    const lock = await client.lock(name, { ...options, and: options.and?.map(unique), ttl: 120_000 });
    const results = [await client.forceRelease(name), await client.forceRelease(name, { reason: "again" })];
    const other = await client.leader(unique("*/other"));
    const invalid = [await outcome(client.forceRelease("")), await outcome(client.forceRelease(name, { reason: "\n" }))];
    return [results, other, invalid, await outcome(client.lock(name)), await lock.release(), await client.leader(unique("*/other"))];
  };
}

Object.assign(SCRIPTS, {
  async "a forced release of several shared holders"(client, unique) {
    for (let count = 0; count < 3; count++) await client.lock(unique("*"), { shared: true, ttl: 120_000 });
    return [await client.forceRelease(unique("*")), await outcome(client.lock(unique("*")))];
  },

  async "a forced release of a period whose work has finished"(client, unique) {
    const results = [];
    for (const atMostEvery of [60_000, DAY]) {
      await client.using(unique("//*/b"), { atMostEvery }, () => {});
      results.push(await client.forceRelease(unique("//*/b")), await client.leader(unique("//*/b")));
    }
    return results;
  },

  async "a semaphore beside plain locks"(client, unique) {
    await client.lock(unique("*"));
    const lock = await client.lock(unique("*"), { slots: 2 });
    const refusals = [await outcome(client.lock(unique("*"), { slots: 2 })), await outcome(client.lock(unique("*#1")))];
    const attached = await client.attach(await lock.detach());
    return [lock.slot, refusals, await client.leader(unique("*#1")), attached.name, attached.slot, await outcome(attached.downgrade())];
  },

  async "a lock ID that cannot be attached"(client, unique) {
    const lockId = await (await client.lock(unique("*"))).detach();
    const short = await outcome(client.attach(lockId, { ttl: 9 }));
    const lock = await client.attach(lockId, { ttl: DAY });
    return [short, lock.validFor <= 300_000, await lock.release(), await outcome(client.attach(lockId)), await outcome(client.attach("text"))];
  },

  async "an invalid name for `leader`"(client) {
    return outcome(client.leader(""));
  },

  async "a release after the maximum hold"(client, unique) {
    const lock = await client.lock(unique("*"), { atMostFor: 200 });
    await Promise.all([lock.signal.aborted || once(lock.signal, "abort"), client.lock(lock.name, { wait: 20_000 })]);
    return [lock.signal.reason.message, await lock.release()];
  },
});
