// Connection reuse and failures, against a server that writes raw bytes.

import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import net from "node:net";
import { test } from "node:test";

import { route } from "../lib/address.js";
import { HttpPool } from "../lib/http-pool.js";
import { failureDetails } from "../lib/response.js";
import { Program, until } from "./support.js";

/** @type {(text: string, headers?: string) => string} */
const ok = (text, headers = "") => `HTTP/1.1 200 OK\r\n${headers}content-length: ${Buffer.byteLength(text)}\r\n\r\n${text}`;
/** @type {(bytes: string) => (socket: net.Socket) => unknown} */
const write = (bytes) => (socket) => socket.write(bytes);

/**
 * Starts a server that handles each request with the next of `handlers`.
 * @param {import("node:test").TestContext} t
 * @param {((socket: net.Socket) => unknown)[]} handlers
 */
async function serve(t, ...handlers) {
  const [sockets, requests] = [[], []];
  const server = net.createServer({ allowHalfOpen: true }, (socket) => {
    sockets.push(socket.on("error", () => {}));
    socket.on("data", (data) => handlers[requests.push(String(data)) - 1](socket));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => { server.close(); for (const socket of sockets) socket.destroy(); });
  const pool = new HttpPool(`http://127.0.0.1:${server.address().port}`, {});
  const start = (token, body = "{}") => {
    let exchange;
    const outcome = new Promise((resolve) => { exchange = pool.post("/path", token, body, resolve); });
    return { exchange, outcome };
  };
  return { pool, sockets, requests, start, post: (token, body) => start(token, body).outcome };
}

test("requests have a length in bytes and reuse their connection", async (t) => {
  const large = "鍵".repeat(400_000);
  const { pool, post, sockets, requests } = await serve(t, write(ok(large)), write(ok("two")));
  assert.deepEqual([(await post("token", '"é"')).text === large, (await post()).text, sockets.length], [true, "two", 1]);
  const headers = `host: ${new URL(pool.address).host}\r\ncontent-type: application/json\r\nauthorization: Bearer token\r\ncontent-length: 4`;
  assert.equal(requests[0], `POST /path HTTP/1.1\r\n${headers}\r\n\r\n"é"`);
});

test("a token or path cannot add lines to a request", async (t) => {
  const { pool } = await serve(t);
  for (const value of ["secret\r\nx: y", "secret\n", "secret x", "secret\u010a", ""]) {
    const isRight = ({ message }) => /printable ASCII/.test(message) && !message.includes("secret");
    assert.throws(() => pool.post("/path", value, "{}", assert.fail), isRight);
    assert.throws(() => pool.post(value, undefined, "{}", assert.fail), isRight);
  }
});

test("routes have default ports and unbracketed IPv6 hosts", () => {
  assert.deepEqual(route("https://locks.test"), { target: { host: "locks.test", port: 443 }, authority: "locks.test", isEncrypted: true });
  assert.deepEqual(route("http://[::1]"), { target: { host: "::1", port: 80 }, authority: "[::1]", isEncrypted: false });
});

for (const [name, handler] of Object.entries({
  "`connection: close`": write(ok("one", "connection: close\r\n")),
  "a body that ends with the connection": (socket) => socket.end("HTTP/1.1 200 OK\r\n\r\none"),
  "surplus bytes": write(ok("one") + ok("surplus")),
})) {
  test(`a connection is not reused after ${name}`, async (t) => {
    const { post, sockets } = await serve(t, handler, write(ok("two")));
    assert.deepEqual([(await post()).text, (await post()).text, sockets.length], ["one", "two", 2]);
  });
}

for (const [name, disturb] of Object.entries({ closes: (socket) => socket.end(), "writes to": write(ok("unrequested")) })) {
  test(`an idle connection that the server ${name} is replaced`, async (t) => {
    const { post, sockets } = await serve(t, write(ok("one")), write(ok("two")));
    await post();
    disturb(sockets[0]);
    await once(sockets[0], "end");
    assert.equal((await post()).text, "two");
  });
}

test("only a reused connection that ends without a response is stale", async (t) => {
  const close = (socket) => socket.end();
  const cases = [
    [close, true], [(socket) => socket.resetAndDestroy(), true], [write("HTTP/1.1 408 Timeout\r\ncontent-length: 0\r\n\r\n"), true],
    [(socket) => socket.end("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n"), false],
  ];
  for (const [handler, isStale] of cases) {
    const { post } = await serve(t, write(ok("one")), handler, close);
    await post();
    const errors = [await post(), await post()];
    assert(errors.every((error) => error instanceof Error));
    assert.deepEqual(errors.map((error) => failureDetails(error).isStaleConnection), [isStale, false]);
  }
});

test("a closed exchange still receives its response, and its connection is not reused", async (t) => {
  const late = (socket) => socket.on("end", () => socket.write(ok("late")));
  const { start, post, requests, sockets } = await serve(t, late, write(ok("two")));
  const { exchange, outcome } = start();
  await until("the request", () => requests.length === 1);
  exchange.close(60_000);
  assert.deepEqual([(await outcome).text, (await post()).text, sockets.length], ["late", "two", 2]);
});

test("closing an exchange ends it if it is unsent or unanswered, and never affects a later one", async (t) => {
  const { start } = await serve(t, write(ok("one")), write(ok("two")), () => {});
  const unsent = start();
  unsent.exchange.close(60_000);
  assert(await unsent.outcome instanceof Error && !unsent.exchange.isSent);
  const first = start();
  await first.outcome;
  const second = start();
  first.exchange.close(0);
  assert.equal((await second.outcome).text, "two");
  const unanswered = start();
  unanswered.exchange.close(10);
  assert(await unanswered.outcome instanceof Error && unanswered.exchange.isSent);
});

test("a connection is closed after 15 s without use", async (t) => {
  const { post, sockets } = await serve(t, ...Array(3).fill(write(ok(""))));
  let check;
  t.mock.method(globalThis, "setInterval", (callback) => ({ unref: () => (check = callback) }));
  for (const seconds of [14, 14, 15]) {
    await post();
    for (let second = 0; second < seconds; second++) check();
  }
  await once(sockets[0], "end");
  assert.equal(sockets.length, 1);
});

test("an idle connection does not keep the process alive", async (t) => {
  const { pool, requests } = await serve(t, write(ok("")));
  const program = new Program(t, process.execPath, ["--input-type=module", "--eval", `
    import { HttpPool } from ${JSON.stringify(new URL("../lib/http-pool.js", import.meta.url))};
    const timer = setInterval(() => {}, 1_000);
    // Without the idle check, only an unreferenced socket lets the process end.
    globalThis.setInterval = () => ({ unref() {} });
    new HttpPool("${pool.address}", {}).post("/path", undefined, "{}", () => clearInterval(timer));
  `]);
  await until("the exit", () => program.child.exitCode === 0);
  assert.equal(requests.length, 1);
});

test("connections that open together share one DNS lookup, whose result is not cached", async (t) => {
  const { port } = new URL((await serve(t, ...Array(4).fill(write(ok("", "connection: close\r\n"))))).pool.address);
  const { lookup } = dns;
  const lookups = t.mock.method(dns, "lookup", (_, options, callback) => lookup("127.0.0.1", options, callback)).mock;
  t.mock.method(performance, "now", () => 0);
  const pool = new HttpPool(`http://localhost:${port}`, {});
  const post = () => new Promise((resolve) => pool.post("/path", undefined, "{}", ({ status }) => resolve(status)));
  assert.deepEqual([await Promise.all([post(), post(), post()]), lookups.callCount()], [[200, 200, 200], 1]);
  assert.deepEqual([await post(), lookups.callCount()], [200, 2]);
});

test("requests that need a TLS handshake start in order, one per event loop iteration", async (t) => {
  const { pool } = await serve(t);
  assert.equal(pool.pace(), undefined);
  const encrypted = new HttpPool(pool.address.replace("http:", "https:"), {});
  const events = [];
  await Promise.all([1, 2, 3].map((turn) => encrypted.pace().then(() => {
    events.push(turn);
    setImmediate(() => events.push("iteration"));
  })));
  assert.deepEqual(events, [1, "iteration", 2, "iteration", 3]);
});
