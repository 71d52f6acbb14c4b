// Error responses, responses from other servers, and rule 9: errors never contain secrets.

import assert from "node:assert/strict";
import fs from "node:fs";
import { test } from "node:test";
import { inspect } from "node:util";

import { Contended, Invalid, Lost, NotAllowed, RedlockdError, Unavailable } from "../index.js";
import { granted, refused } from "./mock.js";
import { simulated } from "./simulation.js";
import { client, failure, folder, mock } from "./support.js";

test("final error codes map to their error classes without a retry", simulated(async (sim) => {
  const one = await sim.start({});
  const refusals = [[400, "invalid_argument", Invalid], [401, "unauthenticated", NotAllowed], [403, "permission_denied", NotAllowed]];
  for (const [status, code, kind] of refusals) {
    sim.handlers[0].Acquire = () => refused(status, code, "this is why");
    const error = await failure(one.lock("a"));
    assert(error instanceof kind && error.message === "this is why" && error.name === kind.name, `${error}`);
    assert(error.stack.includes("errors.test.js"), "the stack trace shows the caller");
  }
  assert.equal(sim.calls("Acquire").length, 3);
}));

for (const [expected, handlers] of Object.entries({
  "HTTP 502, text/html": { Acquire: () => ({ http: 502, text: "<html>Bad Gateway</html>", type: "text/html" }) },
  "HTTP 200, text/html": { Acquire: () => ({ text: "<html>Welcome</html>", type: "text/html" }) },
  "HTTP 404": { Acquire: () => ({ http: 404, json: { error: "no such page" } }) },
  "HTTP 200": { Acquire: () => ({ json: [] }) },
  "neither a valid grant": { Acquire: () => ({}) },
  "valid grant nor a holder": { Acquire: () => granted({ fencingToken: undefined }) },
  "invalid duration": { Acquire: () => granted({ validity: 10 }) },
  "no outcome": { Release: () => ({}) },
})) {
  test(`a malformed or non-redlockd response is described as "${expected}"`, simulated(async (sim) => {
    const one = await sim.start(handlers);
    const error = await failure(one.lock("a").then((lock) => lock.release()));
    assert(error instanceof Unavailable && error.message.includes(expected), `${error}`);
    assert(!error.message.includes("<html>"));
  }));
}

test("control characters are escaped and multi-line messages are joined", async (t) => {
  const proxy = await mock(t, { Acquire: () => refused(400, "invalid_argument", "no \u001b[31mquorum\nnode 1: \u202egone") });
  assert.equal((await failure(client([proxy]).lock("a"))).message, "no \\u{1b}[31mquorum; node 1: \\u{202e}gone");
  proxy.handlers.Acquire = () => ({ contended: { owner: "x\r\ny" } });
  const error = await failure(client([proxy]).lock("a\u0007"));
  assert(error instanceof Contended);
  assert.equal(error.message, "a\\u{7} is held by x\\u{d}\\u{a}y");
  assert.equal(error.owner, "x\\u{d}\\u{a}y");
});

test("errors and inspected objects contain no secret, even if the server echoes it", async (t) => {
  const tokenFile = folder(t)("token");
  fs.writeFileSync(tokenFile, "\ufeffrlt_token\r\n");
  const secrets = ["rlt_token", "rl1_secret"];
  const echo = (message, { headers }) => {
    secrets.push(message.requestId ?? "rl1_secret");
    return refused(400, "invalid_argument", JSON.stringify([message, headers]));
  };
  const proxy = await mock(t);
  const one = client([proxy], { tokenFile });
  const lock = await one.lock("a");
  assert.equal(proxy.calls[0].headers.authorization, "Bearer rlt_token");
  proxy.handlers = { Acquire: echo, Release: echo };
  const values = [lock, one, await failure(one.lock("a")), await failure(lock.release())];
  const shown = values.map((value) => inspect(value, { depth: 9, showHidden: true }));
  assert(shown[2].includes("lockId") === false && shown[3].includes("***"), "the echoed secret is redacted");
  for (const secret of secrets) assert(!shown.join().includes(secret), secret);
});

test("`leader` returns an empty label for a holder without one", async (t) => {
  const proxy = await mock(t, { Get: () => ({ held: {} }) });
  assert.equal(await client([proxy]).leader("a"), "");
});

test("all error classes extend `RedlockdError`", () => {
  for (const kind of [Contended, Invalid, Lost, NotAllowed, Unavailable]) assert(new kind("message") instanceof RedlockdError);
});

test("`Contended` has the requested name if the response has none", async (t) => {
  const one = client([await mock(t, { Acquire: () => ({ contended: {} }) })]);
  await assert.rejects(one.lock("a"), { lockName: "a" });
});
