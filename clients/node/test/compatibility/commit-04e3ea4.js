// A program written against the API of commit 04e3ea4. It must keep compiling and passing without
// changes. `../integration.test.js` runs it with `REDLOCKD_SERVER` set to real proxies.

import assert from "node:assert/strict";
import { once } from "node:events";

import * as redlockd from "redlockd";
import { Client, Contended, Invalid, Lost, NotAllowed, Unavailable } from "redlockd";
import { RedlockdCoordinator } from "redlockd/node-cron";

const servers = String(process.env.REDLOCKD_SERVER).split(",");
const client = new Client({ servers, owner: "pinned", tokenFile: undefined, caFile: undefined });

const lock = await client.lock("pinned/a", { ttl: 30_000, wait: 30_000, notice: 100, reason: "a test" });
assert.deepEqual([lock.name, lock.slot, lock.isValid, lock.signal.aborted], ["pinned/a", 0, true, false]);
assert(lock.token > 0 && lock.validFor > 0);
assert.equal(await redlockd.leader("pinned/a"), "pinned");
await assert.rejects(redlockd.lock("pinned/a"), (error) => error instanceof Contended && error.owner === "pinned" && error.retryAfter > 0);
await assert.rejects(client.lock("pinned/a", { wait: Infinity, signal: AbortSignal.timeout(100) }), { name: "TimeoutError" });
assert.equal(await lock.release(), true);
assert.deepEqual([lock.isValid, lock.validFor, lock.signal.aborted], [false, 0, false]);
assert(await redlockd.using("pinned/a", { wait: 30_000, owner: "other" }, (next) => next.token) > lock.token);

await client.using("pinned/b", { shared: true }, () => client.using("pinned/b", { shared: true }, () => {}));
await client.using("//pinned", { and: ["//more"], subtree: true }, () => assert.rejects(client.lock("//more/c"), Contended));
await client.using("pinned/d", { slots: 2 }, (one) => client.using("pinned/d", { slots: 2 }, (two) => assert.notEqual(one.slot, two.slot)));
await (await client.lock("pinned/e", { atMostEvery: 60_000 })).release({ failed: true });
await (await client.lock("pinned/e", { atMostEvery: 60_000 }))[Symbol.asyncDispose]();
await assert.rejects(client.lock("pinned/e"), Contended);
await assert.rejects(client.lock(""), Invalid);

const stop = new AbortController();
let terms = 0;
await redlockd.lead("pinned/f", { signal: stop.signal }, async ({ signal }) => {
  if (++terms < 2) return;
  setTimeout(() => stop.abort());
  await once(signal, "abort");
});
assert.equal(terms, 2);
assert.equal(await client.leader("pinned/f"), null);

const coordinator = new RedlockdCoordinator(client);
assert.equal(await coordinator.shouldRun("pinned/g", 60_000), true);
await coordinator.onComplete("pinned/g");
assert.equal(await new RedlockdCoordinator(client).shouldRun("pinned/g", 60_000), false);

assert.deepEqual([Lost, NotAllowed, Unavailable].map((kind) => new kind("message").name), ["Lost", "NotAllowed", "Unavailable"]);
await client.lock("pinned/h");
await client.close();
await client[Symbol.asyncDispose]();
assert.equal(await redlockd.leader("pinned/h"), null);
