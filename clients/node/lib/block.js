// Runs a program's work under a lease: the part that `using`, `wrap` and `lead` have in common.

import { Invalid } from "./errors.js";
import { Lease, endBlock } from "./lease.js";
import { runJob } from "./running-jobs.js";

/** @import { HeldLock } from "./held-lock.js" */

/**
 * Rejects a generator or generator function, whose body would run after the lock was released.
 * @param {any} value
 */
function rejectGenerator(value) {
  if (/^\[object (Async)?Generator(Function)?\]$/.test(Object.prototype.toString.call(value))) {
    throw new Invalid("the work must not be or return a generator, which would run after the release; call `lock` inside the generator");
  }
}

/**
 * Returns the options and the work from the arguments `(options, work)` or `(work)`.
 * @type {(options: any, work: any) => [any, (...args: any[]) => any]}
 */
export function blockArguments(options = {}, work) {
  if (typeof options === "function" && work === undefined) [options, work] = [{}, options];
  if (typeof work !== "function") throw new Invalid("the work must be a function; pass the name, any options and then the work");
  rejectGenerator(work);
  return [options, work];
}

/**
 * The outcome of a block.
 * @typedef {object} BlockOutcome
 * @property {unknown} [result] the value that the work returned
 * @property {{ error: unknown }} [failure] set if the work failed
 * @property {Error} [loss] set if the lease was lost before the work ended
 */

/**
 * Runs `work` and releases the lease. Skips the work if the lease is already lost.
 * @type {(held: HeldLock, work: (lock: Lease) => unknown, stopSignal?: AbortSignal) => Promise<BlockOutcome>}
 */
export async function runBlock(held, work, stopSignal) {
  const lock = new Lease(held, stopSignal);
  /** @type {BlockOutcome} */
  const outcome = {};
  try {
    if (held.loss) throw held.loss;
    const isJob = held.holders === 1 && held.hasUndecidedPeriod;
    outcome.result = await (isJob ? runJob(held, () => work(lock)) : work(lock));
    rejectGenerator(outcome.result);
  } catch (error) {
    outcome.failure = { error };
  }
  // Work that finishes after a loss has still run, so its minimum hold stays.
  outcome.loss = await endBlock(lock, held, Boolean(outcome.failure));
  return outcome;
}

/**
 * Returns the result of a block. Throws the work's own error, or else the loss.
 * @type {(outcome: BlockOutcome) => any}
 */
export function blockResult({ result, failure, loss }) {
  if (failure) throw failure.error;
  if (loss) throw loss;
  return result;
}
