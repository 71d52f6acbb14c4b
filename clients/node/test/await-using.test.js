// Tests of `await using`.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Lost } from "../index.js";
import { refused } from "./mock.js";
import { client, failure, mock, until } from "./support.js";

test("`await using` releases the lock at the end of its block", async (t) => {
  const proxy = await mock(t);
  {
    await using lock = await client([proxy]).lock("orders/42", { ttl: 10_000, wait: 5_000 });
    assert(lock.isValid && proxy.callsTo("Release").length === 0);
  }
  assert.equal(proxy.countDistinct("Release", "lockId"), 1);
});

test("a failed release does not mask the block's error", async (t) => {
  const proxy = await mock(t, { Release: () => refused(403, "permission_denied") });
  const mine = new Error("mine");
  const block = async () => {
    await using lock = await client([proxy]).lock("a");
    if (lock.isValid) throw mine;
  };
  assert.equal(await failure(block()), mine);
});

test("a block that has lost its lease rejects, and keeps its own error", async (t) => {
  const proxy = await mock(t, { Renew: () => ({ lost: {} }) });
  const mine = new Error("mine");
  const block = async (end) => {
    await using lock = await client([proxy]).lock("a", { ttl: 600 });
    await until("the loss", () => lock.signal.aborted);
    end();
  };
  await assert.rejects(block(() => {}), Lost);
  const both = await failure(block(() => { throw mine; }));
  assert(both.error instanceof Lost && both.suppressed === mine, both);
});
