// Acquires and releases that share a `CallBatch` request, checked on a virtual clock.

import assert from "node:assert/strict";
import { afterEach, beforeEach, test } from "node:test";

import { withFailureDetails } from "../lib/response.js";
import { HANG, invalidField, refused, runCallBatch } from "./mock.js";
import { Simulation, granted } from "./simulation.js";

const TTL = 120_000;
const NOT_HELD = { outcome: "RELEASE_OUTCOME_NOT_HELD" };
const UNIMPLEMENTED = refused(404, "unimplemented");

let sim;
let client;
beforeEach(() => { sim = new Simulation(); });
afterEach(() => sim.stop());

const grant = ({ name }) => granted({ lockId: `rl1_${name}`, validity: "120s" });
const after = (delay, handler) => (message) => sim.sleep(delay).then(() => handler(message));
const grantBatch = (batch) => runCallBatch(batch, (_, message) => grant(message));
/** Returns a handler that uses `first` for one request and `later` for the others. */
const onceThen = (first, later, count = 0) => (message) => (count++ === 0 ? first : later)(message);
const numbered = (count) => Array.from({ length: count }, (_, number) => `${number}`);

async function start(...proxies) {
  client = await sim.start(...proxies.map((handlers) => ({ Acquire: grant, ...handlers })));
}

/** Starts acquires at the same moment. Each resolves to its lease or its error. */
const begin = (names, options) => Promise.all([...names].map((name) => client.lock(name, { ttl: TTL, ...options }).catch((error) => error)));
const lock = (names, options) => sim.run(begin(names, options));
const release = (leases) => sim.run(Promise.all(leases.map((lease) => lease.release())));
const outcomes = (results) => results.map((result) => result.name);
const label = ({ name, lockId }) => name ?? lockId;
const batches = () => sim.calls("CallBatch").map(({ message }) => message.calls.map((call) => label(call.acquire ?? call.release)).join());
const sizes = () => sim.calls("CallBatch").map(({ message }) => message.calls.length);
const singles = (method = "Acquire") => sim.calls(method).map(({ message }) => label(message));
const abandoned = () => sim.calls("Acquire").filter(({ message }) => message.abandon).map(({ message }) => message.name);

/** Starts an acquire, and returns a function that cancels it. */
function cancellable(name) {
  const cancel = new AbortController();
  begin([name], { signal: cancel.signal });
  return () => cancel.abort();
}

test("a lone call is sent at once as a single call", async () => {
  await start({});
  await release(await lock("a"));
  assert.deepEqual([sim.times("Acquire"), sim.times("Release"), batches()], [[0], [0], []]);
});

test("acquires and releases of the same moment share a batch", async () => {
  await start({});
  const [a] = await lock("a");
  const [wasHeld, leases] = await sim.run(Promise.all([a.release(), begin("bc")]));
  assert.deepEqual([wasHeld, outcomes(leases), batches(), sim.now], [true, ["b", "c"], ["rl1_a,b,c"], 0]);
  assert.equal(sim.calls("CallBatch")[0].path, "/redlock.v1.CallBatchService/CallBatch");
});

test("an acquire with a wait is not batched", async () => {
  await start({});
  await lock("ab", { wait: 1_000 });
  assert.deepEqual([singles(), batches()], [["a", "b"], []]);
});

test("a release is batched only with calls to the proxy that granted its lease", async () => {
  await start({ Get: () => refused(503, "unavailable") }, {});
  const leases = await lock("ab");
  await sim.run(client.leader("a"));
  await release([...leases, ...await lock("cd")]);
  assert.deepEqual([batches().slice(2), sim.calls("CallBatch").map(({ proxy }) => proxy)], [["rl1_a,rl1_b", "rl1_c,rl1_d"], [0, 1, 0, 1]]);
});

test("batches have at most 256 calls and 60,000 bytes", async () => {
  await start({});
  await lock(numbered(600));
  await lock([..."abcde"].map((letter) => letter + "é".repeat(12_000)));
  await lock(["x".repeat(61_000), "f", "g"]);
  assert.deepEqual([sizes(), singles().map((name) => name[0])], [[256, 256, 88, 2, 2, 2], ["e", "x"]]);
});

test("a slow batch does not delay later calls", async () => {
  await start({ CallBatch: onceThen(after(1_500, grantBatch), grantBatch) });
  const slow = begin(numbered(256));
  await sim.advance(1);
  await lock("ab");
  await lock("c");
  assert.equal(sim.now, 1);
  await sim.run(slow);
});

test("a backlog has a bounded number of calls in flight, and does not delay renewals", async () => {
  await start({ CallBatch: after(1_000, grantBatch), Renew: () => ({ renewed: { validity: "120s" } }) });
  await lock("a", { ttl: 1_500 });
  const backlog = begin(numbered(3_000));
  await sim.advance(999);
  assert.deepEqual([sizes().reduce((sum, size) => sum + size), sim.times("Renew")], [64 + 1_024, [500]]);
  assert.deepEqual(outcomes(await sim.run(backlog)), numbered(3_000));
});

test("calls that never share a batch use at most 64 connections, also after batches", async () => {
  await start({ Acquire: (message) => (message.name === "hung" ? HANG : grant(message)) });
  const cancel = cancellable("a");
  const earlier = begin(numbered(300));
  cancel();
  await sim.run(earlier);
  for (let count = 0; count < 70; count++) {
    begin(["hung"]);
    await sim.advance(1);
  }
  assert.equal(singles().length, 64);
});

test("the validity of a batched grant counts from the send time", async () => {
  await start({ CallBatch: after(700, grantBatch) });
  assert.deepEqual((await lock("ab")).map((lease) => lease.validFor), [119_300, 119_300]);
});

test("each call gets its own result, and errors contain no secret", async () => {
  const responses = {
    b: () => ({ contended: { owner: "somebody" } }),
    c: ({ requestId }) => refused(400, "invalid_argument", `bad\n${requestId}`),
    d: () => refused(403, "permission_denied"),
    e: () => refused(400, "failed_precondition"),
  };
  await start({ Acquire: (message) => (responses[message.name] ?? grant)(message), Release: ({ lockId }) => refused(403, "permission_denied", lockId) });
  const results = await lock("abcdef");
  assert.deepEqual([outcomes(results), results[2].message], [["a", "Contended", "Invalid", "NotAllowed", "Invalid", "f"], "bad; ***"]);
  const errors = await sim.run(Promise.all([results[0], results[5]].map((lease) => lease.release().catch(String))));
  assert.deepEqual([errors, sizes(), singles()], [["NotAllowed: ***", "NotAllowed: ***"], [6, 2], []]);
});

test("an error of the whole batch contains no secret of any call", async () => {
  await start({ CallBatch: ({ calls }) => refused(401, "unauthenticated", `${calls[0].release.lockId} ${calls[1].acquire.requestId}`) });
  const [a] = await lock("a");
  const errors = await sim.run(Promise.all([a.release().catch(String), begin("b").then(String)]));
  assert.deepEqual(errors, ["NotAllowed: *** ***", "NotAllowed: *** ***"]);
});

test("only a failed call is retried, after the suggested delay and without an abandon", async () => {
  const results = [{ acquire: grant({ name: "a" }) }, { failed: { code: 14, retryAfter: "0.8s" } }];
  await start({ CallBatch: () => ({ results }), Acquire: () => ({ contended: {} }) });
  assert.deepEqual(outcomes(await lock("ab")), ["a", "Contended"]);
  await sim.advance(5_000);
  const [{ at, message }, ...more] = sim.calls("Acquire");
  assert.deepEqual([at >= 400, message.name, message.attempt, more], [true, "b", 2, []]);
});

test("a rejected field changes the next attempt of that call", async () => {
  await start({ Acquire: (message) => (parseFloat(message.ttl) > 300 ? invalidField("ttl") : grant(message)) });
  assert.deepEqual(outcomes(await lock("ab", { atMostEvery: 86_400_000 })), ["a", "b"]);
  assert.deepEqual(sim.calls("CallBatch")[1].message.calls.map(({ acquire }) => acquire.mode), ["LOCK_MODE_HOLD", "LOCK_MODE_HOLD"]);
});

for (const [name, response] of Object.entries({
  "an error": refused(503, "unavailable"),
  "a gateway error": { http: 502, text: "<html>" },
  "too few results": { results: [{}] },
  "results without an outcome": { results: [null, { mustQueue: {} }] },
  "malformed failures": { results: [{ failed: { retryAfter: 1 } }, { failed: 1 }] },
})) {
  test(`the calls move to the next proxy after a batch response with ${name}`, async () => {
    await start({ CallBatch: () => response }, {});
    assert.deepEqual([outcomes(await lock("ab")), sim.calls("Acquire").map(({ proxy, at }) => [proxy, at])], [["a", "b"], [[1, 0], [1, 0]]]);
  });
}

test("a call that is cancelled before the batch is sent is left out", async () => {
  await start({});
  const cancel = cancellable("a");
  const others = begin("bc");
  cancel();
  await sim.run(others);
  await sim.advance(5_000);
  assert.deepEqual([batches(), singles()], [["b,c"], []]);
});

for (const [delay, expected] of [[500, []], [1_500, ["a"]]]) {
  test(`a grant for a cancelled caller is released after ${delay} ms, and the others keep theirs`, async () => {
    await start({ CallBatch: after(delay, grantBatch), Acquire: () => ({ contended: {} }) });
    sim.sleep(100).then(cancellable("a"));
    assert.deepEqual(outcomes(await lock("bc")), ["b", "c"]);
    await sim.advance(5_000);
    assert.deepEqual([batches(), singles("Release"), abandoned()], [["a,b,c"], ["rl1_a"], expected]);
  });
}

test("each acquire of a batch without a response is abandoned in a single call", async () => {
  await start({ CallBatch: () => new Error("reset"), Acquire: () => ({ contended: {} }) }, { Acquire: () => ({ contended: {} }) });
  assert.deepEqual(outcomes(await lock("ab")), ["Contended", "Contended"]);
  await sim.advance(5_000);
  assert.deepEqual([abandoned(), batches()], [["a", "b"], ["a,b"]]);
});

test("grants that arrive after the timeout of their batch are released", async () => {
  await start({ Acquire: after(2_500, grant) }, { Acquire: () => ({ contended: {} }) });
  await lock("ab");
  await sim.advance(5_000);
  assert.deepEqual([batches(), sim.times("CallBatch"), abandoned()], [["a,b", "rl1_a,rl1_b"], [0, 2_500], []]);
});

for (const [name, response, wasHeld] of [["lost", new Error("reset"), true], ["rejected", UNIMPLEMENTED, false]]) {
  test(`NOT_HELD after a ${name} batch resolves to ${wasHeld}`, async () => {
    await start({ CallBatch: () => response, Release: () => NOT_HELD }, { Release: () => NOT_HELD });
    assert.deepEqual(await release(await lock("ab", { wait: 1 })), [wasHeld, wasHeld]);
  });
}

test("a batch on a stale connection is repeated at once at the same proxy", async () => {
  await start({ CallBatch: onceThen(() => withFailureDetails(new Error("reset"), { isStaleConnection: true }), grantBatch) }, {});
  await lock("ab");
  assert.deepEqual(sim.calls("CallBatch").map(({ proxy, at }) => [proxy, at]), [[0, 0], [0, 0]]);
});

test("`close` releases held leases and the grants of a batch in flight", async () => {
  const released = [];
  const Release = ({ lockId }) => released.push(lockId) && NOT_HELD;
  await start({ Acquire: (message) => (message.abandon ? { contended: {} } : after(900, grant)(message)), Release });
  await lock("ab");
  begin("cd");
  await sim.advance(1);
  await sim.run(client.close());
  assert.deepEqual(released.sort(), ["rl1_a", "rl1_b", "rl1_c", "rl1_d"]);
});

for (const rejection of [UNIMPLEMENTED, refused(403, "permission_denied"), { http: 400, text: "<html>" }]) {
  test(`HTTP ${rejection.http} causes single calls at once and for 60 s, but renewals stay batched`, async () => {
    await start({ CallBatch: () => rejection }, {});
    assert.deepEqual(outcomes(await lock("ab")), ["a", "b"]);
    await sim.advance(59_999);
    await lock("cd");
    await sim.advance(1);
    await lock("ef");
    assert.deepEqual([batches(), sim.times("Acquire")], [["a,b", "e,f"], [0, 0, 59_999, 59_999, 60_000, 60_000]]);
    assert.deepEqual([sim.times("RenewBatch"), sim.calls("Acquire").filter(({ proxy }) => proxy > 0)], [[40_000], []]);
  });
}

test("a rejected `RenewBatch` does not stop call batches", async () => {
  await start({ RenewBatch: () => UNIMPLEMENTED });
  await lock("ab");
  await sim.advance(40_001);
  await lock("cd");
  assert.deepEqual([sim.times("RenewBatch"), batches()], [[40_000], ["a,b", "c,d"]]);
});

test("the calls of rejected batches use at most 64 connections, and cancelled ones are not sent", async () => {
  await start({ CallBatch: after(10, () => UNIMPLEMENTED), Acquire: after(100, grant) });
  sim.sleep(5).then(cancellable("a"));
  const results = begin(numbered(300));
  sim.sleep(50).then(cancellable("b"));
  await sim.advance(60);
  assert.equal(singles().length, 64);
  assert.deepEqual([outcomes(await sim.run(results)), singles().sort()], [numbered(300), numbered(300).sort()]);
});

test("a malformed call fails alone and does not stop batches", async () => {
  const invalid = refused(400, "invalid_argument");
  await start({ CallBatch: onceThen(() => invalid, grantBatch), Acquire: (message) => (message.name.isWellFormed() ? grant(message) : invalid) });
  assert.deepEqual(outcomes(await lock(["a", "\ud800", "b"])), ["a", "Invalid", "b"]);
  await lock("cd");
  assert.equal(batches()[1], "c,d");
});

const mixedGroups = (prefixes) => () =>
  refused(400, "failed_precondition", "mixed", [{ type: "google.rpc.ErrorInfo", debug: { reason: "MIXED_GROUPS", metadata: { prefixes } } }]);

test("calls are batched by their routing prefix once a proxy has reported it", async () => {
  await start({ CallBatch: onceThen(mixedGroups("//eu/\neu/\neu/x"), (batch) => runCallBatch(batch, (method, message) => (method === "Acquire" ? grant(message) : NOT_HELD))) });
  await lock(["a", "eu/1"]);
  await release(await lock(["b", "eu", "eu/2", "eu/3", "eu/x", "//eu"]));
  assert.deepEqual(singles().sort(), ["//eu", "a", "eu/1", "eu/x"]);
  assert.deepEqual(batches(), ["a,eu/1", "b,eu", "eu/2,eu/3", "rl1_b,rl1_eu", "rl1_eu/2,rl1_eu/3"]);
});

test("the backlog of one routing prefix does not delay another", async () => {
  await start({ CallBatch: onceThen(mixedGroups("eu/"), after(1_000, grantBatch)) });
  await lock(["a", "eu/a"]);
  const backlog = begin(numbered(1_200).map((number) => `eu/${number}`));
  assert.deepEqual([outcomes(await lock("b")), sim.now], [["b"], 0]);
  await sim.run(backlog);
});
