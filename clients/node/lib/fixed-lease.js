// A lease that lasts for a given time, like a key in Redis. Only its holder extends it, and it
// outlives its process. The worker thread and the test double both use this class.
//
// A proxy caps each renewal at its maximum TTL, and never shortens a lease. This class hides both:
// it repeats a renewal until the end is covered, and releases a shortened lease at its end.

import { Lost } from "./errors.js";
import { RETRY_TIMEOUT } from "./failover.js";

/** @import { FirstAttempt, FixedLeaseObserver, LockSpec, StoredLease } from "./types.js" */

/** The shortest TTL, in milliseconds. A shorter lease could expire before its grant arrives. */
const MIN_TTL = 100;
/** How long before its expiry a lease that could not be renewed is reported as lost, in milliseconds. */
const NOTICE = 500;
/** The delay before a failed background renewal is repeated, in milliseconds. */
const RETRY_DELAY = 250;
/** How long one round of background renewals lasts at most, in milliseconds. */
const RENEWAL_TIMEOUT = 2_000;

/**
 * Returns the part of a duration on which a holder may rely despite clock drift, in milliseconds.
 * @param {number} duration
 */
const withoutDrift = (duration) => duration * 0.99 - 2;

/**
 * Returns the request for a fixed lease. One name falls back on a long hold if its TTL is refused.
 * @type {(names: string[], duration: number, wait: number, owner: string) => LockSpec}
 */
export function fixedSpec([name, ...and], duration, wait, owner) {
  const firstTtl = Math.max(duration, MIN_TTL);
  /** @type {LockSpec} */
  const spec = { name, owner, ttl: MIN_TTL, firstTtl, wait, notice: 0, slots: 1, atMostEvery: firstTtl, atMostFor: Infinity, isFixed: true };
  return and.length > 0 ? { ...spec, and, ttl: firstTtl, atMostEvery: 0 } : spec;
}

export class FixedLease {
  #stored;
  #observer;
  /** The time up to which the nodes certainly store the lease. */
  #storedUntil;
  /** The time at which the lock must become free. */
  #end;
  /** The latest end so far, up to which the nodes may store the lease. */
  #latestEnd;
  /** The time up to which the holder may rely on the lease. */
  validUntil;
  /** A counter that makes the results of earlier background renewals obsolete. */
  #generation = 0;
  #isStopped = false;
  /** Whether a renewal found that the lease had ended. */
  #isLost = false;
  /** @type {(() => void)[]} */
  #cancelTimers = [];
  /**
   * The latest extension in progress, which the holder's next call must not overtake.
   * @type {Promise<void> | undefined}
   */
  #extension;

  /**
   * @param {StoredLease} stored
   * @param {number} duration
   * @param {FixedLeaseObserver} observer
   */
  constructor(stored, duration, observer) {
    this.#stored = stored;
    this.#observer = observer;
    this.#storedUntil = this.validUntil = stored.expiry;
    this.#end = this.#latestEnd = stored.now() + duration;
    this.#schedule();
  }

  /**
   * Moves the end to `duration` from now. Rejects with `Lost` if the lease has ended.
   * @param {number} duration
   */
  async extend(duration) {
    const start = () => this.#extendNow(duration);
    const extension = (this.#extension = this.#extension?.then(start, start) ?? start());
    try {
      await extension;
    } finally {
      if (this.#extension === extension) this.#extension = undefined;
    }
  }

  /** @param {number} duration */
  async #extendNow(duration) {
    const start = this.#stored.now();
    const ttl = Math.max(duration, MIN_TTL);
    // The old end must not release a lease whose extension is in transit.
    this.#unschedule();
    this.#latestEnd = Math.max(this.#latestEnd, start + ttl);
    try {
      const expiry = await this.#renew(ttl, Math.min(start + RETRY_TIMEOUT, this.validUntil));
      this.#end = start + ttl;
      const wanted = start + withoutDrift(ttl);
      // A small shortfall is the proxy's own drift allowance, and not worth a second renewal.
      this.validUntil = wanted - expiry < MIN_TTL ? Math.min(wanted, expiry) : wanted;
    } finally {
      this.#schedule();
    }
  }

  /**
   * Releases the lease, and resolves to whether it was held.
   * @param {FirstAttempt} [previous] the main thread's attempt
   */
  async release(previous) {
    this.stop();
    if (this.#extension) await this.#extension.catch(() => {});
    // A release that is retried, or ends after the expiry, cannot detect the loss by itself.
    const wasLost = this.#isLost;
    return await this.#stored.release(this.#storedUntil, previous) && !wasLost;
  }

  /** Leaves the lease to expire. */
  stop() {
    this.#isStopped = true;
    this.#unschedule();
  }

  /** @type {(ttl: number, retryUntil: number) => Promise<number>} */
  async #renew(ttl, retryUntil) {
    const expiry = await this.#stored.renew(ttl, retryUntil).catch((error) => {
      this.#isLost ||= error instanceof Lost;
      throw error;
    });
    this.#storedUntil = Math.max(this.#storedUntil, expiry);
    return expiry;
  }

  #unschedule() {
    this.#generation++;
    for (const cancel of this.#cancelTimers.splice(0)) cancel();
  }

  #schedule() {
    this.#unschedule();
    if (this.#isStopped) return;
    const { at, now } = this.#stored;
    this.#cancelTimers.push(at(this.#end, () => this.#finish()));
    if (this.#storedUntil >= this.validUntil) return;

    const left = this.#storedUntil - now();
    this.#cancelTimers.push(at(now() + left / 3, () => this.#renewInBackground()));
    this.#cancelTimers.push(at(this.#storedUntil - Math.min(NOTICE, left / 10), () => this.#lose("no proxy renewed it in time")));
  }

  async #renewInBackground() {
    const { at, now } = this.#stored;
    const generation = this.#generation;
    const retryUntil = Math.min(now() + RENEWAL_TIMEOUT, this.#storedUntil);
    const error = await this.#renew(Math.max(this.#end - now(), MIN_TTL), retryUntil).then(() => undefined, (error) => error);
    if (generation !== this.#generation) return;

    if (!error) this.#schedule();
    else if (error instanceof Lost) this.#lose("it expired or was revoked");
    else this.#cancelTimers.push(at(now() + RETRY_DELAY, () => this.#renewInBackground()));
  }

  /** @param {string} reason */
  #lose(reason) {
    this.validUntil = -Infinity;
    this.#schedule();
    this.#observer.onLost(reason);
  }

  #finish() {
    this.stop();
    // If this release fails, the stored expiry applies.
    if (this.#latestEnd > this.#end || this.#stored.isHold) this.release().catch(() => {});
    this.#observer.onEnded();
  }
}
