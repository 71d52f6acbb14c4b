// Tracks the running blocks that have an `atMostEvery` period, so that an exit can end their periods.

import { AsyncLocalStorage, executionAsyncResource } from "node:async_hooks";

/** @import { HeldLock } from "./held-lock.js" */

/** @type {Set<HeldLock>} */
const running = new Set();
/**
 * The jobs whose work the current code is part of.
 * @type {AsyncLocalStorage<HeldLock[]>}
 */
const enclosing = new AsyncLocalStorage();

/**
 * Runs the work of the outermost block of `held`.
 * @type {(held: HeldLock, work: () => unknown) => Promise<unknown>}
 */
export async function runJob(held, work) {
  running.add(held);
  try {
    return await enclosing.run([...enclosing.getStore() ?? [], held].filter((job) => running.has(job)), work);
  } finally {
    running.delete(held);
    // Before Node 24, a storage in use slows down every promise of the program.
    if (running.size === 0) enclosing.disable();
  }
}

/**
 * Releases the jobs that the exit cuts short as failed. Work that itself exits with 0 has succeeded.
 * @param {number} code the exit code
 */
export function failRunningJobs(code) {
  // A signal listener that the work has added inherits its context.
  const isFromSignal = executionAsyncResource().constructor?.name === "Signal";
  const succeeded = Number(code) === 0 && !isFromSignal ? enclosing.getStore() : undefined;

  for (const held of running) {
    if (!held.hasUndecidedPeriod || succeeded?.includes(held)) continue;
    held.lose("the process is exiting", 0);
    held.hasFailed = true;
    held.release().catch(() => {});
  }
}
