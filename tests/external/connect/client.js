// Calls the proxy at the given URL with connect-es, through its Node.js and browser transports.

import assert from "node:assert/strict";
import { Code, createClient } from "@connectrpc/connect";
import * as node from "@connectrpc/connect-node";
import * as web from "@connectrpc/connect-web";
import { LockService, ReleaseOutcome, WatchEventKind } from "./es/redlock/v1/lock_pb.js";

const baseUrl = process.argv[2];
const gzip = { sendCompression: node.compressionGzip, compressMinBytes: 0 };
const transports = {
  "connect-web, defaults": web.createConnectTransport({ baseUrl }),
  "connect-node, HTTP/1.1": node.createConnectTransport({ baseUrl, httpVersion: "1.1" }),
  "connect-node, HTTP/2": node.createConnectTransport({ baseUrl, httpVersion: "2" }),
  "connect-node, HTTP/2, JSON, gzip": node.createConnectTransport({ baseUrl, httpVersion: "2", useBinaryFormat: false, ...gzip }),
  "connect-node, HTTP/2, gRPC, gzip": node.createGrpcTransport({ baseUrl, ...gzip }),
};

/** Acquires a lock in a session, and closes the session. */
async function checkSession(client, name) {
  let onGranted;
  const granted = new Promise((resolve) => (onGranted = resolve));
  async function* requests() {
    yield { seq: 1n, message: { case: "open", value: {} } };
    yield { seq: 2n, message: { case: "acquire", value: { request: { name } } } };
    await granted;
    yield { seq: 3n, message: { case: "close", value: {} } };
  }
  const received = [];
  for await (const { message } of client.session(requests())) {
    received.push(message.case);
    if (message.case !== "opened") onGranted();
  }
  assert.deepEqual(received.slice(0, 2), ["opened", "granted"]);
}

for (const [name, transport] of Object.entries(transports)) {
  const client = createClient(LockService, transport);
  const watch = (name) => client.watch({ scope: { case: "name", value: name } })[Symbol.asyncIterator]();
  const events = watch(name);
  while ((await events.next()).value.kind !== WatchEventKind.COMPLETE);
  const { lockId } = (await client.acquire({ name })).outcome.value;
  assert.equal((await events.next()).value.name, name);
  assert.equal((await client.release({ lockId })).outcome, ReleaseOutcome.RELEASED);
  const isInvalid = (error) => error.code === Code.InvalidArgument && error.details[0].type === "google.rpc.BadRequest";
  for (const call of [() => client.acquire({}), () => watch("").next()]) {
    await assert.rejects(call, isInvalid);
  }
  if (name.includes("HTTP/2")) await checkSession(client, `${name}, session`);
  console.log(`ok: ${name}`);
}
// The watch streams are still open.
process.exit(0);
