// Integration tests against real nodes and proxies, through the conformance driver.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Contended, Invalid, Lost } from "../index.js";
import { Conformance, client, failure, mock, until } from "./support.js";
import { cluster } from "./cluster.js";

/** The TTL of a lease that a test outlasts. It leaves over 3 s for each renewal. */
const SHORT_TTL = 6_000;

test("with three nodes and two proxies", async (t) => {
  const proxies = await cluster(t, 2);
  const program = () => new Conformance(t, proxies);
  const [one, other] = [program(), program()];
  const lock = (id, name, more) => ({ do: "lock", id, name, ttl: 60_000, ...more });
  /** Sends a request to the first proxy, and returns its response in the form of a mock handler. */
  const post = async (path, message) => {
    const request = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(message) };
    const response = await fetch(proxies[0].url + path, request);
    return { http: response.status, json: await response.json() };
  };

  // These tests mostly wait, so they run together.
  await t.test("past the first TTL", { concurrency: true }, (t) => Promise.all([
    t.test("many leases are renewed in batches", async (t) => {
      const renewed = new Set();
      const forward = async (message, { path }) => {
        const response = await post(path, message);
        response.json.results?.forEach((result, index) => result.renewed && renewed.add(message.renewals[index].lockId));
        return response;
      };
      const holder = client([await mock(t, { Acquire: forward, Renew: forward, RenewBatch: forward, Release: forward })]);
      const leases = [];
      // Acquire one at a time, because a burst through this forwarder can time out on a busy host.
      for (let number = 0; number < 40; number++) leases.push(await holder.lock(`many/${number}`, { ttl: 9_000 }));
      const firstExpiry = performance.now() + 9_000;
      await until("batch renewals past the first expiry", () => renewed.size >= 30 && performance.now() > firstExpiry);
      for (const lease of leases) assert(lease.isValid && await lease.release());
    }),

    t.test("another process becomes the leader when the leader is killed", async () => {
      const lead = { do: "lead", id: 50, name: "l", ttl: SHORT_TTL };
      const leader = program();
      await leader.ask(lead, "leads");
      other.do(lead);
      assert.match((await one.ask({ do: "leader", id: 50, name: "l" }, "leader")).owner, new RegExp(`:${leader.child.pid}$`));
      leader.child.kill("SIGKILL");
      await other.waitForEvent(50, "leads");
      await other.ask({ do: "cancel", id: 50 }, "follows");
      await until("no leader", async () => await client(proxies).leader("l") === null);
    }),
  ]));

  await t.test("many concurrent callers on few names never overlap", async () => {
    const clients = [client(proxies), client(proxies.toReversed())];
    const locks = Array.from({ length: 4 }, (_, index) => ({ name: `few/${index}`, holders: 0, token: 0, grants: 0 }));
    await Promise.all(Array.from({ length: 96 }, async (_, caller) => {
      const state = locks[caller % locks.length];
      while (state.grants < 15) {
        const lease = await clients[caller % 3 % 2].tryLock(state.name, { ttl: 60_000 });
        if (!lease) continue;
        assert(++state.holders === 1 && lease.token > state.token, `${state.name} has two holders`);
        state.token = lease.token;
        state.grants++;
        await sleep(2);
        state.holders--;
        assert.equal(await lease.release(), true);
      }
    }));
  });

  await t.test("each call in a batch gets its own result", async (t) => {
    const statuses = [];
    const forward = async (message, { path }) => {
      const response = await post(path, message);
      if (path.endsWith("/CallBatch")) statuses.push(response.http);
      return response;
    };
    const holder = client([await mock(t, { Acquire: forward, Release: forward, CallBatch: forward })]);
    t.after(() => holder.close());
    await client(proxies).lock("own/held", { ttl: 120_000 });
    let round = 0;
    const outcomes = (...requests) => Promise.all(requests.map(([name, options]) =>
      holder.lock(name, { ttl: 60_000, ...options }).then(() => "granted", (error) => error.name)));
    // The threads decide which calls share a batch, so repeat until each kind of batch has occurred.
    await until("a batch with a malformed call", async () => {
      assert.deepEqual(await outcomes([`own/${++round}`], ["\ud800"], [`own/${++round}`]), ["granted", "Invalid", "granted"]);
      return statuses.includes(400);
    });
    await until("a later batch", async () => {
      const requests = [["own/held"], ["redlockd:x"], [`own/${++round}`, { atMostEvery: 86_400_000 }], [`own/${++round}`, { and: [`own/${++round}`] }]];
      assert.deepEqual(await outcomes(...requests), ["Contended", "Invalid", "granted", "granted"]);
      return statuses.at(-1) === 200;
    });
  });

  await t.test("a cancelled wait leaks no lease", async () => {
    const [holder, waiter] = [client(proxies), client(proxies)];
    // The grant can cross the cancellation and exist briefly. A leaked one would outlast the wait.
    for (let round = 0; round < 12; round++) {
      const held = await holder.lock("c", { wait: 20_000 });
      const cancel = new AbortController();
      const waiting = waiter.using("c", { ttl: 120_000, wait: 60_000, signal: cancel.signal }, () => {}).catch((error) => error);
      await sleep(round === 0 ? 500 : 50);
      await Promise.all([sleep(round % 4).then(() => cancel.abort()), sleep(1).then(() => held.release())]);
      assert([undefined, cancel.signal.reason].includes(await waiting));
    }
    await holder.using("c", { wait: 20_000 }, () => {});
  });

  await t.test("a hold of 35 days outlasts its lease and shows its reason", async () => {
    const period = 35 * 86_400_000;
    await one.ask(lock(33, "g", { at_most_every: period }), "held");
    await one.ask({ do: "release", id: 33, failed: true }, "released");
    await one.ask(lock(34, "g", { at_most_every: period, reason: "monthly report" }), "held");
    await one.ask({ do: "release", id: 34 }, "released");
    const refusal = await other.ask(lock(32, "g"), "contended");
    assert.equal(refusal.reason, "monthly report");
    assert(refusal.hold_left > period * 0.9, refusal.detail);
    const { detail } = await one.ask(lock(35, "h", { at_most_every: 2 * period }), "invalid");
    assert.match(detail, /max_hold/);
  });

  await t.test("a detached lease continues in another process", async () => {
    const { token } = await one.ask(lock(42, "t", { ttl: 30_000 }), "held");
    const { lock_id: lockId } = await one.ask({ do: "detach", id: 42 }, "detached");
    const receiver = client(proxies);
    const lease = await receiver.attach(lockId);
    assert.deepEqual([lease.name, lease.token], ["t", token]);
    assert(await failure(receiver.lock("t")) instanceof Contended);
    assert.equal(await lease.release(), true);
    assert(await failure(receiver.attach(lockId)) instanceof Lost);
    assert(await failure(receiver.attach("malformed")) instanceof Invalid);
    assert(!one.lines.some((line) => line.includes('"id":42,"is":"lost"')));
  });

  await t.test("`at_most_for` frees the lock of a holder that never releases it", async () => {
    await one.ask(lock(43, "m", { ttl: 60_000, at_most_for: 1_000 }), "held");
    await other.ask(lock(43, "m", { wait: 15_000 }), "held");
    await one.waitForEvent(43, "lost");
  });

  await t.test("an invalid request is rejected with the name of the field", async () => {
    assert.match((await one.ask(lock(40, "redlockd:x"), "invalid")).detail, /name/);
    assert.match((await one.ask(lock(41, "i", { ttl: 3_600_000 }), "invalid")).detail, /\bttl\b/);
  });

  await t.test("a holder and a waiter both fail over from a hung proxy", async () => {
    await one.ask(lock(60, "p", { ttl: 9_000 }), "held");
    other.do(lock(60, "p", { wait: 60_000 }));
    await sleep(300);
    proxies[0].program.child.kill("SIGSTOP");
    await sleep(9_500);
    assert((await one.ask({ do: "valid", id: 60 }, "valid")).valid_for > 0);
    await one.ask({ do: "release", id: 60 }, "released");
    await other.waitForEvent(60, "held");
    proxies[0].program.child.kill("SIGCONT");
  });

  await t.test("the driver releases all locks when its input closes", async () => {
    await one.ask(lock(70, "z"), "held");
    one.do(lock(71, "p", { wait: 60_000 }));
    one.child.stdin.end();
    assert.equal(await one.ended, 0);
    await other.ask(lock(70, "z"), "held");
  });
});
