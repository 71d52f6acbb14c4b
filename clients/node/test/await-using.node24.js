// Tests of `await using`, which Node 20 cannot parse. `../check` runs them with Node 24.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Lost } from "../index.js";
import { HANG, granted } from "./mock.js";
import { client, failure, mock, until } from "./support.js";

test("`await using` releases the lock at the end of its block", async (t) => {
  const proxy = await mock(t);
  {
    await using lock = await client([proxy]).lock("orders/42", { ttl: 10_000, wait: 5_000 });
    assert(lock.isValid && proxy.callsTo("Release").length === 0);
  }
  assert.equal(proxy.countDistinct("Release", "lockId"), 1);
});

test("neither a failed release nor a lost lease masks the block's error", async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "1s" }), Release: () => HANG, Renew: () => ({ lost: {} }) });
  const mine = new Error("mine");
  const block = async (end) => {
    await using lock = await client([proxy]).lock("a", { ttl: 600 });
    await end(lock);
  };
  assert.equal(await failure(block(() => { throw mine; })), mine);
  const error = await failure(block(async (lock) => {
    await until("the loss", () => lock.signal.aborted);
    lock.signal.throwIfAborted();
  }));
  assert(error instanceof Lost, `${error}`);
});
