// Lets worker threads clean up after cancelled acquires and unfinished jobs before the process exits.

import { CLEANUP_TIMEOUT } from "./cleanup.js";
import { failRunningJobs, interruptRunningJobs, recordUncaughtException } from "./running-jobs.js";
import { watchStopSignals } from "./stop-signals.js";

/**
 * A function that starts a worker's cleanup. The worker sets `done[0]` when it has finished.
 * @typedef {(done: Int32Array) => void} ExitHook
 */

/** How long an exit waits for the workers, in milliseconds. They reset connections after their cleanup. */
const EXIT_TIMEOUT = CLEANUP_TIMEOUT + 500;

/** @type {Set<ExitHook>} */
const hooks = new Set();

/**
 * Runs all hooks and blocks until they finish, because the event loop no longer runs on exit.
 * @param {number} code the exit code
 */
function runHooks(code) {
  failRunningJobs(code);
  const flags = [...hooks].map((hook) => {
    const done = new Int32Array(new SharedArrayBuffer(4));
    hook(done);
    return done;
  });
  const deadline = process.uptime() * 1000 + EXIT_TIMEOUT;
  for (const done of flags) Atomics.wait(done, 0, 0, Math.max(0, deadline - process.uptime() * 1000));
}

/**
 * Registers a hook, and returns a function that removes it. All hooks share one process listener.
 * @param {ExitHook} hook
 */
export function onProcessExit(hook) {
  watchStopSignals();
  // An empty event loop also exits with 0, but the work that still waits then has not finished.
  if (hooks.size === 0) process.on("exit", runHooks).on("beforeExit", interruptRunningJobs).on("uncaughtExceptionMonitor", recordUncaughtException);
  hooks.add(hook);
  return () => {
    hooks.delete(hook);
    if (hooks.size === 0) process.off("exit", runHooks).off("beforeExit", interruptRunningJobs).off("uncaughtExceptionMonitor", recordUncaughtException);
  };
}
