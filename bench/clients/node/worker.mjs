// The Node.js worker, with one async function per caller. ../README.md describes its protocol.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../clients/node/index.js";

/**
 * A function that acquires a lock, or resolves to `null` if it is held. `release` resolves to a
 * falsy value, or rejects, if it fails.
 * @typedef {(name: string) => Promise<{ token?: number, fencingToken?: number, release(): Promise<unknown> } | null>} TryLock
 */

/** @typedef {{ name: string, isHeld: boolean, lastToken: number }} CheckedLock */

const TTL = 10_000;

/** @type {(proxy: string) => TryLock} */
function connectRedlockd(proxy) {
  const client = new Client({ servers: [proxy] });
  return (name) => client.tryLock(name, { ttl: TTL });
}

/**
 * Connects the sides `drop-in` and `node-redlock-defaults`, or the tuned `node-redlock`.
 * @type {(side: string, proxy: string, ports: string[]) => TryLock}
 */
function connectNodeRedlock(side, proxy, ports) {
  // Unlike `import`, `require` finds the packages in NODE_PATH.
  const load = createRequire(import.meta.url);
  const { Redis } = load("ioredis");
  const { default: Redlock, ExecutionError } = load(side === "drop-in" ? "../../../clients/node/redlock.cjs" : "redlock");
  Object.assign(process.env, { REDLOCKD_SERVER: proxy, REDLOCKD_STAGE: "redlockd", REDLOCKD_NAMESPACE: "bench" });

  const isTuned = side === "node-redlock";
  const nodes = ports.map((port) => new Redis({ host: "127.0.0.1", port: Number(port), enableAutoPipelining: isTuned }));
  const redlock = new Redlock(nodes, isTuned ? { retryCount: 0 } : {});
  return (name) => redlock.acquire([name], TTL).catch((/** @type {unknown} */ error) => {
    if (error instanceof ExecutionError) return null;
    throw error;
  });
}

/**
 * Acquires, checks and releases a lock until the deadline. Resolves to the number of grants.
 * @type {(tryLock: TryLock, lock: CheckedLock, isContended: boolean, deadline: number) => Promise<number>}
 */
async function runCaller(tryLock, lock, isContended, deadline) {
  let grants = 0;
  while (performance.now() < deadline) {
    const lease = await tryLock(lock.name);
    if (!lease && isContended) continue;
    if (!lease) throw new Error(`the free lock ${lock.name} was refused`);
    if (lock.isHeld) throw new Error(`${lock.name} has two holders`);
    const token = lease.token ?? lease.fencingToken;
    if (token !== undefined) {
      if (token <= lock.lastToken) throw new Error(`${lock.name}: token ${token} follows ${lock.lastToken}`);
      lock.lastToken = token;
    }
    lock.isHeld = true;
    if (isContended) await sleep(2);
    lock.isHeld = false;
    if (!await lease.release()) throw new Error(`failed to release ${lock.name}`);
    grants++;
  }
  return grants;
}

const [side, proxy, ...ports] = process.argv.slice(2);
const tryLock = side === "redlockd" ? connectRedlockd(proxy) : connectNodeRedlock(side, proxy, ports);
/** @type {CheckedLock[]} */
const locks = [];
for await (const line of createInterface({ input: process.stdin })) {
  const [callers, names, milliseconds] = line.split(" ").map(Number);
  while (locks.length < names) locks.push({ name: `bench/${locks.length}`, isHeld: false, lastToken: 0 });
  const started = performance.now();
  const grants = await Promise.all(Array.from({ length: callers }, (_, index) =>
    runCaller(tryLock, locks[index % names], names < callers, started + milliseconds)));
  console.log(`${grants.reduce((sum, count) => sum + count)} ${Math.round((performance.now() - started) * 1e6)}`);
}
process.exit();
