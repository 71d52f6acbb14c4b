// Retries and failover: an operation tries one proxy after another until one responds.

import { setTimeout as sleep } from "node:timers/promises";

import { Invalid, Lost, NotAllowed, Unavailable, sanitize } from "./errors.js";
import { failureDetails } from "./response.js";

/** @import { Cancellation } from "./cancellation.js" */
/** @import { Clock } from "./clock.js" */
/** @import { RedlockProxy } from "./proxy.js" */
/** @import { FirstAttempt } from "./types.js" */

/** How long a call is retried, beyond its wait, while no proxy can serve it, in milliseconds. */
export const RETRY_TIMEOUT = 10_000;

/** The default retry delay, and the bounds for a delay that a proxy suggests, in milliseconds. */
const BACKOFF = { min: 10, initial: 100, max: 1_000 };

/** Returns a retry delay with jitter of 50 to 100 %, so that clients do not all retry at once. */
export function backoff(after = BACKOFF.initial) {
  const delay = Math.min(Math.max(after, BACKOFF.min), BACKOFF.max);
  return delay * (0.5 + Math.random() / 2);
}

/** Limits the number of concurrent operations. Further ones wait in FIFO order. */
export class Semaphore {
  /** The number of unused permits. It is negative after a permit in use was removed. */
  #free;
  /**
   * The waiting operations are `#front` in reverse, followed by `#back`. A single array would need
   * `shift`, which takes linear time on a long queue.
   * @type {((value?: unknown) => void)[]}
   */
  #front = [];
  /** @type {((value?: unknown) => void)[]} */
  #back = [];

  /** @param {number} permits */
  constructor(permits) {
    this.#free = permits;
  }

  /** @type {<T>(work: () => Promise<T>) => Promise<T>} */
  async run(work) {
    if (this.#free > 0) this.#free--;
    else await new Promise((enter) => this.#back.push(enter));
    try {
      return await work();
    } finally {
      this.addPermit();
    }
  }

  addPermit() {
    if (this.#front.length === 0 && this.#back.length > 0) this.#front = this.#back.splice(0).reverse();
    if (this.#free >= 0 && this.#front.length > 0) this.#front.pop()?.();
    else this.#free++;
  }

  removePermit() {
    this.#free--;
  }
}

/**
 * Returns whether an error is final, so that retrying at another proxy cannot help.
 * @param {unknown} error
 */
export const isFinal = (error) => [Invalid, Lost, NotAllowed].some((kind) => error instanceof kind);

/** @type {(proxy: RedlockProxy, error: any) => string} */
export const describeFailure = (proxy, error) => `${sanitize(proxy.address)}: ${error.message || error.code}`;

export class ProxyPool {
  /** Called whenever a proxy fails. */
  onFailure = () => {};
  #all;
  #clock;
  #index = 0;

  /**
   * @param {RedlockProxy[]} all
   * @param {Clock} clock
   */
  constructor(all, clock) {
    this.#all = all;
    this.#clock = clock;
    for (const proxy of all) proxy.alternatives = all.filter((other) => other !== proxy);
  }

  /** Resets the connections whose requests must not outlast the thread. */
  resetUnanswered() {
    for (const proxy of this.#all) proxy.resetUnanswered();
  }

  get size() { return this.#all.length; }

  /** @param {number} index */
  at(index) { return this.#all[index]; }

  get currentIndex() { return this.#index; }

  /** The proxy to try first. It changes only when it fails. */
  get current() { return this.#all[this.#index]; }

  /**
   * Switches to the next proxy, unless another operation has already switched away from this one.
   * @param {RedlockProxy} proxy
   */
  markFailed(proxy) {
    this.onFailure();
    if (this.current === proxy) this.#index = (this.#index + 1) % this.#all.length;
  }

  /**
   * Runs `attempt` against successive proxies until it succeeds or the time `until` has passed.
   * Always makes at least one attempt, at the proxy `first` if that is given. A failure in
   * `previous` counts as that attempt.
   *
   * @template T
   * @param {(proxy: RedlockProxy) => Promise<T>} attempt
   * @param {{ semaphore: Semaphore, until: number, first?: RedlockProxy, cancellation?: Cancellation, previous?: FirstAttempt }} options
   */
  async retry(attempt, { semaphore, first, until, cancellation, previous }) {
    /** @type {Map<string, string> | undefined} */
    let errors;
    for (let failures = 0; ;) {
      let proxy = this.current;
      try {
        if (previous?.failure) {
          proxy = this.at(previous.proxy);
          throw proxy.adoptFailure(previous.failure);
        }
        return await semaphore.run(() => {
          cancellation?.throwIfCancelled();
          proxy = first ?? this.current;
          return attempt(proxy);
        });
      } catch (error) {
        previous = undefined;
        if (cancellation?.isCancelled || isFinal(error)) throw error;
        const { isStaleConnection, retryAfter } = failureDetails(error);
        // A load balancer may close an idle connection at any time, which is not a proxy failure.
        first = isStaleConnection ? proxy : undefined;
        if (isStaleConnection) continue;
        (errors ??= new Map()).set(proxy.address, describeFailure(proxy, error));
        this.markFailed(proxy);
        const wait = ++failures % this.#all.length === 0 ? backoff(retryAfter) : 0;
        if (this.#clock.now() + wait >= until) {
          throw new Unavailable(`no proxy completed the request in time: ${[...errors.values()].join("; ")}`);
        }
        await sleep(wait, undefined, { signal: cancellation?.signal });
      }
    }
  }
}
