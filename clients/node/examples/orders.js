// Two workers compete for one order: one processes it while the other waits for the lock. Start a
// local cluster with `redlockd dev`, then run `node orders.js`.

import { setTimeout as sleep } from "node:timers/promises";

import * as redlockd from "redlockd";

/** @param {string} worker */
async function work(worker) {
  await redlockd.using("orders/42", { ttl: 10_000, wait: 30_000, owner: worker }, async (lock) => {
    console.log(`${worker} has the order, with token ${lock.token}`);
    // Pass the signal on, so that the operation stops if the lease is lost.
    await sleep(1_000, undefined, { signal: lock.signal });
    console.log(`${worker} is done`);
  });
}

await Promise.all([work("worker-1"), work("worker-2")]);
