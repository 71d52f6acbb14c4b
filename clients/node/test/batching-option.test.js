// The `batching` option and the headers of a batch, checked over HTTP.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, Invalid } from "../index.js";
import { Mock, granted } from "./mock.js";

async function batchesOf(t, options) {
  const proxy = await Mock.start({ Acquire: () => granted({ validity: "120s" }) });
  const client = new Client({ servers: [proxy.url], ...options });
  t.after(() => client.close().finally(() => proxy.stop()));
  await Promise.all(Array.from({ length: 30 }, (_, number) => client.using(`${number}`, { ttl: 120_000 }, () => {})));
  return proxy.callsTo("CallBatch");
}

test("a batch asks for a single node group", async (t) => {
  const [batch] = await batchesOf(t, {});
  assert.equal(batch.headers["redlock-single-group"], "1");
});

test("batching: false sends every call singly", async (t) => {
  assert.deepEqual(await batchesOf(t, { batching: false }), []);
  assert.throws(() => new Client(/** @type {any} */ ({ batching: "off" })), Invalid);
});
