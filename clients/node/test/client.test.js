// Client options and convenience methods.

import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";

import { Client, Invalid, NotAllowed, Unavailable } from "../index.js";
import { clientSettings } from "../lib/settings.js";
import { granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, mock, until } from "./support.js";

test("malformed client options throw instead of selecting the default address", () => {
  const url = "http://user:secret@locks.test";
  const wrong = [url, [url], new URL(url), null, { server: url }, { url }, { servers: url }, { servers: [] }, { servers: [undefined] }];
  for (const options of wrong) {
    assert.throws(() => new Client(options), (error) => error instanceof Invalid && /servers/.test(error) && !/secret/.test(error));
  }
  assert.throws(() => new Client({ onRenewalError: "log" }), /onRenewalError/);
  assert.throws(() => clientSettings({}, { REDLOCKD_SERVER: "," }), /REDLOCKD_SERVER/);
});

test("the environment applies unless `servers` is given", () => {
  const env = { REDLOCKD_SERVER: "http://one.test:1, http://two.test:2", REDLOCKD_TOKEN_FILE: "token" };
  const pick = ({ servers, credentials }) => [servers, credentials.tokenFile];
  assert.deepEqual(pick(clientSettings({ owner: "worker" }, env)), [["http://one.test:1", "http://two.test:2"], "token"]);
  assert.deepEqual(pick(clientSettings({ servers: ["three.test:3"] }, env)), [["http://three.test:3"], undefined]);
});

test("an address without a scheme never sends a token to another host in plaintext", () => {
  const canonical = (server, options) => clientSettings({ servers: [server], ...options }, {}).servers[0];
  const token = { tokenFile: "token" };

  for (const tls of [{ caFile: "ca" }, { certFile: "cert", keyFile: "key" }]) {
    assert.equal(canonical("locks.test:1", { ...tls, ...token }), "https://locks.test:1");
    assert.equal(canonical("127.0.0.1:1", tls), "https://127.0.0.1:1");
    assert.equal(canonical("http://locks.test:1", { ...tls, ...token }), "http://locks.test:1");
  }
  for (const host of ["localhost", "127.0.0.1", "127.8.9.10", "[::1]"]) assert.equal(canonical(`${host}:1`, token), `http://${host}:1`);
  for (const host of ["locks.test", "192.0.2.1", "127.0.0.1.test", "localhost.test", "[2001:db8::1]"]) {
    assert.throws(() => canonical(`${host}:1`, token), (error) => error instanceof Invalid && error.message.includes(`https://${host}:1`));
  }
  assert.equal(canonical("unix:/run/redlockd.sock", token), "unix:/run/redlockd.sock");
  assert.throws(() => clientSettings({}, { REDLOCKD_SERVER: "locks.test:1", REDLOCKD_TOKEN_FILE: "token" }), Invalid);
  assert.throws(() => canonical("user:secret@locks.test:1", token), (error) => error instanceof Invalid && !/secret/.test(error));
});

test("malformed arguments are rejected by name before any request", async (t) => {
  const proxy = await mock(t);
  const one = client([proxy]);
  const wrong = [
    [() => one.using("a", () => {}, {}), /options/], [() => one.using("a", {}), /\bwork\b/], [() => one.lock("a", 5_000), /options/],
    [() => one.lock("a", { atMostFor: 0 }), /atMostFor/], [() => one.lock("a", { signal: new AbortController() }), /signal/],
    [() => one.lead("a", { repeat: "no" }, () => {}), /repeat/], [() => one.attach("id", { wait: 1 }), /wait/], [() => one.attach(), /lock ID/],
  ];
  for (const [call, message] of wrong) await assert.rejects(call, { name: "Invalid", message });
  assert.equal(proxy.calls.length, 0);
});

test("`tryLock` rejects if the client is not allowed to lock", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => refused(403, "permission_denied") });
  await assert.rejects(one.tryLock("a"), NotAllowed);
}));

test("`wrap` derives the lock name from the arguments and keeps `this`", simulated(async (sim) => {
  const one = await sim.start({ Acquire: () => granted({ validity: "60s" }) });
  const shop = { fee: 5, bill: one.wrap((id) => `orders/${id}`, {}, function (lock, id, sum) { return [lock.name, id, sum + this.fee]; }) };
  assert.deepEqual(await shop.bill(42, 10), ["orders/42", 42, 15]);
  assert.equal(sim.calls("Release").length, 1);
}));

test("`onRenewalError` receives failures without secrets, and may throw", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }), Renew: ({ lockId }) => refused(503, "unavailable", lockId) });
  const reports = [];
  const onRenewalError = (...report) => {
    if (reports.push(report) % 2) throw new Error("the hook failed");
    return Promise.reject(new Error("the hook failed later"));
  };
  const lock = await client([proxy], { onRenewalError }).lock("a", { ttl: 600 });
  await until("three reports", () => reports.length >= 3);
  const [error, { name, validFor }] = reports[0];
  assert(error instanceof Unavailable && error.message.includes(proxy.url) && name === "a" && validFor > 0);
  assert(!inspect(reports).includes("rl1_secret"));
  proxy.handlers.Renew = () => ({ renewed: { validity: "90s" } });
  await until("a renewal", () => lock.validFor > 60_000);
});

test("`downgrade` fails over, and rejects with `Lost` for a lease that has ended", async (t) => {
  const first = await mock(t, { Acquire: () => granted({ validity: "60s" }), Renew: () => refused(503, "unavailable") });
  const second = await mock(t);
  const lock = await client([first, second]).lock("a", { ttl: 60_000 });
  await lock.downgrade();
  assert.equal(second.callsTo("Renew")[0].message.downgrade, true);
  second.handlers.Renew = () => ({ lost: {} });
  await assert.rejects(lock.downgrade(), (error) => error === lock.signal.reason);
});
