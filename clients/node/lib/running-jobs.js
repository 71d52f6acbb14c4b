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
 * The jobs that were running when an exception went uncaught.
 * @type {WeakSet<HeldLock>}
 */
const atUncaughtException = new WeakSet();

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

/** Records an uncaught exception, before the program's handlers run. */
export function recordUncaughtException() {
  for (const held of running.keys()) atUncaughtException.add(held);
  // The handlers would otherwise count as part of the work that threw.
  if (running.size > 0) enclosing.enterWith([]);
}

/**
 * Returns whether the exit follows a lost IPC channel or an uncaught exception, as that of a cluster
 * worker does. Work can survive both, so its own exit does not count.
 * @param {HeldLock} held
 */
const isEmergencyExit = (held) => (process.connected === false || atUncaughtException.has(held)) && !isInsideJob(held);

/**
 * Releases the jobs that the exit cuts short as failed. With code 0, those are the interrupted ones.
 * @param {number} code the exit code
 */
export function failRunningJobs(code) {
  for (const [held, signals] of running) {
    const hasSucceeded = Number(code) === 0 && !held.isInterrupted && !signals.wasReceived && !isEmergencyExit(held);
    if (!held.hasUndecidedPeriod || hasSucceeded) continue;
    held.lose("the process is exiting", 0);
    held.hasFailed = true;
    held.release().catch(() => {});
  }
}
