// Tracks the running blocks that have an `atMostEvery` period, so that an exit can end their periods.

import { AsyncLocalStorage, executionAsyncResource } from "node:async_hooks";

import { watchStopSignals } from "./stop-signals.js";

/** @import { HeldLock } from "./held-lock.js" */
/** @import { SignalRecord } from "./stop-signals.js" */

/** @type {Map<HeldLock, SignalRecord>} */
const running = new Map();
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
  running.set(held, watchStopSignals());
  try {
    return await enclosing.run([...enclosing.getStore() ?? [], held].filter((job) => running.has(job)), work);
  } finally {
    running.delete(held);
    // Before Node 24, a storage in use slows down every promise of the program.
    if (running.size === 0) enclosing.disable();
  }
}

/**
 * Returns whether the current code is part of the running work of `held`.
 * @param {HeldLock} held
 */
export function isInsideJob(held) {
  // A signal listener that the work has added inherits its context.
  if (executionAsyncResource()?.constructor?.name === "Signal") return false;
  return running.has(held) && Boolean(enclosing.getStore()?.includes(held));
}

/** Records that an exit would cut the running jobs short, whatever its code. */
export function interruptRunningJobs() {
  for (const held of running.keys()) held.isInterrupted = true;
}

/**
 * Releases the jobs that the exit cuts short as failed. With code 0, those are the interrupted ones.
 * @param {number} code the exit code
 */
export function failRunningJobs(code) {
  for (const [held, signals] of running) {
    const hasSucceeded = Number(code) === 0 && !held.isInterrupted && !signals.wasReceived;
    if (!held.hasUndecidedPeriod || hasSucceeded) continue;
    held.lose("the process is exiting", 0);
    held.hasFailed = true;
    held.release().catch(() => {});
  }
}
