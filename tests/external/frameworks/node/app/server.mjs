// An Express application that logs each entry to and exit from a critical section to `$JOURNAL`.

import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import express from "express";
import { wrap } from "redlockd";

const TTL = 3_000;

const processOrder = wrap((id) => `orders/${id}`, { ttl: TTL, wait: 120_000 }, async (lock, _id, blocks) => {
  appendFileSync(process.env.JOURNAL, `enter ${lock.token}\n`);
  if (blocks) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, TTL * 1.5);
  else await sleep(10);
  appendFileSync(process.env.JOURNAL, `exit ${lock.token}\n`);
});

const app = express();
app.post("/orders/:id", async (request, response) => {
  await processOrder(request.params.id, "blocks" in request.query);
  response.sendStatus(204);
});
const server = app.listen(0, "127.0.0.1", () => console.log(server.address().port));
