// A NestJS application whose daily job stops slowly. The test writes the README's provider to `locks.mjs`.

import { setTimeout as sleep } from "node:timers/promises";

import { NestFactory } from "@nestjs/core";

import { Locks } from "./locks.mjs";

const app = await NestFactory.createApplicationContext({ module: class Reports {}, providers: [Locks] }, { logger: ["error"] });
app.enableShutdownHooks();

await app.get(Locks).using("report", { atMostEvery: 22 * 3_600_000 }, async ({ signal }) => {
  console.log("working");
  await sleep(600_000, undefined, { signal }).finally(() => sleep(2_000));
}).catch(() => console.log("interrupted"));
