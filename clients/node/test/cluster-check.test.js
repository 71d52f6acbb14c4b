// An earlier DNS answer must not lead a client to another installation.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Worker } from "node:worker_threads";

import { refused } from "./mock.js";
import { mock, until } from "./support.js";

const [OLD, NEW] = ["127.0.0.1", "127.0.0.2"];
const [PRODUCTION, STAGING] = ["00000000000000aa", "00000000000000bb"];
/** A delay of DNS after which the client has long used its earlier answer, in milliseconds. */
const SLOW = 300;

/** Starts a proxy that checks cluster IDs, and closes each connection so that every call needs DNS. */
async function installation(t, clusterIds, address) {
  const proxy = await mock(t, {
    Get(_, call) {
      const expected = call.headers["redlock-if-cluster"]?.split(",");
      const headers = { connection: "close", ...proxy.clusterIds && { "redlock-cluster": proxy.clusterIds } };
      const isOther = proxy.clusterIds && expected?.every((id) => !proxy.clusterIds.includes(id));
      if (isOther) return { ...refused(503, "unavailable"), headers: { ...headers, "redlock-other-cluster": "1" } };
      return { json: { held: { owner: proxy.clusterIds ?? "old" } }, headers };
    },
  }, undefined, address);
  return Object.assign(proxy, { clusterIds });
}

/** Returns a function that makes one call from a new thread while DNS behaves as its argument says. */
function caller(t, { port }) {
  const worker = new Worker(new URL("dns-driver.js", import.meta.url), { workerData: `http://locks.test:${port}` });
  t.after(() => worker.terminate());
  return async (dns) => {
    worker.postMessage(dns);
    return (await once(worker, "message"))[0];
  };
}

const REFUSED = { error: "DNS is slow or down, and the last known address has another cluster ID", mayHaveRun: false };

test("another installation at the old address refuses, until DNS leads to the new one", async (t) => {
  const old = await installation(t, PRODUCTION);
  const get = caller(t, old);
  assert.deepEqual(await get({ address: OLD }), { servedBy: PRODUCTION });

  old.clusterIds = STAGING;
  await installation(t, PRODUCTION, { host: NEW, port: old.port });
  assert.deepEqual(await get({}), REFUSED);
  await until("the new address", async () => {
    const result = await get({ address: NEW, delay: SLOW });
    assert.notEqual(result.servedBy, STAGING);
    return result.servedBy === PRODUCTION;
  });
});

test("the earlier answer serves while DNS is down, at a proxy with one of the IDs or an older one", async (t) => {
  const proxy = await installation(t, `${PRODUCTION},00000000000000ab`);
  const get = caller(t, proxy);
  await get({ address: OLD });

  proxy.clusterIds = PRODUCTION;
  assert.deepEqual(await get({}), { servedBy: PRODUCTION });
  proxy.clusterIds = undefined;
  assert.deepEqual(await get({}), { servedBy: "old" });
  proxy.clusterIds = STAGING;
  assert.deepEqual(await get({}), REFUSED);
});

test("a client adopts a new cluster ID if a slow lookup still lists the address", async (t) => {
  const proxy = await installation(t, PRODUCTION);
  const get = caller(t, proxy);
  await get({ address: OLD });

  proxy.clusterIds = STAGING;
  await until("the new ID", async () => (await get({ address: OLD, delay: SLOW })).servedBy === STAGING);
});

test("a connection with a new answer names no cluster", async (t) => {
  const proxy = await installation(t, PRODUCTION);
  const get = caller(t, proxy);
  await get({ address: OLD });

  proxy.clusterIds = STAGING;
  assert.deepEqual(await get({ address: OLD }), { servedBy: STAGING });
});

test("before its first response, a client uses each answer once", async (t) => {
  const proxy = await installation(t, PRODUCTION);
  const serve = proxy.handlers.Get;
  proxy.handlers.Get = (_, { socket }) => socket.destroy() && {};
  const get = caller(t, proxy);
  assert.equal((await get({ address: OLD })).mayHaveRun, true);

  proxy.handlers.Get = serve;
  assert.match((await get({})).error, /the DNS lookup failed/);
  assert.match((await get({ address: OLD, delay: SLOW, timeout: 1 })).error, /the DNS lookup timed out/);
  await until("the use of the late answer", async () => (await get({})).servedBy === PRODUCTION);
});

test("the calling thread never uses an earlier answer", async (t) => {
  const get = caller(t, await installation(t, PRODUCTION));
  await get({ address: OLD });

  assert.deepEqual(await get({ address: OLD, isDirect: true }), { hasConnected: true });
  assert.deepEqual(await get({ isDirect: true }), { hasConnected: false });
});
