// A worker of the stage test. It counts in Redis how many workers are inside the critical section,
// and prints that number after each grant, until its standard input closes.

import { setTimeout as sleep } from "node:timers/promises";

import { ExecutionError, Library, Redis, Redis5, Redlock, connect } from "./packages.js";

const redis = connect(JSON.parse(process.argv[2]), { keyPrefix: "app:" }, process.env.IOREDIS === "5" ? Redis5 : Redis);
const redlock = new (process.env.REDLOCKD_STAGE === "library" ? Library : Redlock)([redis], { retryCount: 50, retryDelay: 10, retryJitter: 5 });
process.stdin.resume();

async function work() {
  const holders = await redis.incr("holders");
  await sleep(10);
  await redis.decr("holders");
  console.log(holders);
}

async function lockByHand() {
  const lock = await (await redlock.acquire(["{orders}:1", "{orders}:2"], 60_000)).extend(90_000);
  await work();
  await lock.release();
}

for (let round = 0; !process.stdin.readableEnded; round++) {
  await (round % 2 ? lockByHand() : redlock.using(["{orders}:2"], 60_000, work)).catch((error) => {
    if (!(error instanceof ExecutionError)) throw error;
  });
  await sleep(Math.random() * 30);
}
await redlock.quit();
