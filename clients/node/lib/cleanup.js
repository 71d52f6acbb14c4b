// Tracks the background requests that must finish before the worker thread stops.

import { setTimeout as sleep } from "node:timers/promises";

/** How long closing a client or exiting waits for the cleanup, in milliseconds. */
export const CLEANUP_TIMEOUT = 2_000;

export class CleanupTasks {
  /** @type {Set<Promise<unknown>>} */
  #tasks = new Set();
  /** @type {Set<AbortController>} */
  #delays = new Set();
  /**
   * The timeout that the first flush starts and later ones share.
   * @type {Promise<void> | undefined}
   */
  #flushTimeout;

  /**
   * Adds a task. Its failure is ignored, because the lease that it would release expires anyway.
   * @param {Promise<unknown>} task
   */
  add(task) {
    const settled = task.catch(() => {}).finally(() => this.#tasks.delete(settled));
    this.#tasks.add(settled);
  }

  /**
   * Resolves to the result of `promise`, or to `undefined` after `time` or when a flush starts.
   * @type {<T>(promise: Promise<T>, time: number) => Promise<T | undefined>}
   */
  async waitFor(promise, time) {
    if (this.#flushTimeout) return Promise.race([promise, undefined]);
    const delay = new AbortController();
    this.#delays.add(delay);
    try {
      return await Promise.race([promise, sleep(time, undefined, { signal: delay.signal }).catch(() => undefined)]);
    } finally {
      this.#delays.delete(delay);
      delay.abort();
    }
  }

  /** Ends all delays and waits for the tasks, for at most `CLEANUP_TIMEOUT`. */
  async flush() {
    this.#flushTimeout ??= sleep(CLEANUP_TIMEOUT);
    for (const delay of this.#delays) delay.abort();
    const drain = async () => { while (this.#tasks.size > 0) await Promise.all(this.#tasks); };
    await Promise.race([drain(), this.#flushTimeout]);
  }
}
