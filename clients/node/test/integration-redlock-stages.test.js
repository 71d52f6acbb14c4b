// Worker processes move through the stages under load. `$GRANTS` sets the grants per worker and step.

import assert from "node:assert/strict";
import { test } from "node:test";

import { oneRedis, redisCluster } from "./redlock/servers.js";
import { Program, START_TIMEOUT, until } from "./support.js";

const GRANTS = Number(process.env.GRANTS ?? 6);
const WORKER = new URL("redlock/worker.js", import.meta.url).pathname;

const countOverlaps = (workers) => workers.flatMap(({ lines }) => lines).filter((holders) => holders !== "1").length;

/** The number of workers so far. They alternate between two versions of ioredis. */
let workerCount = 0;

function start(t, { server, proxy }, stage) {
  const env = { REDLOCKD_SERVER: proxy.url, REDLOCKD_STAGE: stage, REDLOCKD_NAMESPACE: "shop", IOREDIS: workerCount++ % 2 ? "5" : "latest", FORCE_COLOR: "0" };
  return new Program(t, process.execPath, [WORKER, JSON.stringify(server)], env);
}

async function stop({ child, ended }) {
  child.stdin.end();
  assert.equal(await ended, 0);
}

/** Starts two workers of each stage beside those of the previous one. Returns all workers. */
async function rollOut(t, deployment, stages) {
  const all = [];
  let previous = [];
  for (const stage of stages) {
    const current = [start(t, deployment, stage), start(t, deployment, stage)];
    const running = [...previous, ...current];
    all.push(...current);

    for (let grant = 0; grant < GRANTS; grant++) {
      const before = running.map(({ lines }) => lines.length);
      await until(`a grant to each worker in ${stage}`, () => running.every(({ lines }, index) => lines.length > before[index]), START_TIMEOUT);
    }

    await Promise.all(previous.map(stop));
    previous = current;
  }
  await Promise.all(previous.map(stop));
  return all;
}

for (const [name, deploy] of [["one Redis", oneRedis], ["a Redis Cluster", redisCluster]]) {
  test(`on ${name}`, async (t) => {
    const deployment = await deploy(t);

    await t.test("workers never overlap on the way there and back", async (t) => {
      const workers = await rollOut(t, deployment, ["library", "redis", "both", "redlockd", "both", "redis"]);
      t.diagnostic(`${workers.flatMap(({ lines }) => lines).length} grants`);
      assert.equal(countOverlaps(workers), 0);
    });

    await t.test("workers overlap if they skip `both`", async (t) => {
      const workers = ["redis", "redlockd"].map((stage) => start(t, deployment, stage));
      await until("an overlap", () => countOverlaps(workers) > 0, START_TIMEOUT);
    });
  });
}
