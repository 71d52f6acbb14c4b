// The main thread's state of one lease, shared by all re-entrant blocks that hold it.

import { setTimeout as sleep } from "node:timers/promises";

import { Invalid, lostError, sanitize } from "./errors.js";

/** @import { BackendLease, LockSpec } from "./types.js" */

/** The longest delay of a timer, in milliseconds. */
const MAX_TIMER_DELAY = 2 ** 31 - 1;

export class HeldLock {
  #spec;
  #backend;
  #loss = new AbortController();
  #isLost = false;
  #isShared;
  /** The end of the `atMostEvery` period on the wall clock, or 0 without one. */
  #periodEnd;
  /**
   * A controller that a release aborts. Only `shutDown` creates it, because aborting is slow.
   * @type {AbortController | undefined}
   */
  #noticeWait;
  /** @type {Promise<boolean> | undefined} */
  #released;
  /** The number of `Lease` objects for this lock that have not been released. */
  holders = 0;
  /** Whether the outermost block failed, which cancels the minimum hold. */
  hasFailed = false;
  /** Whether a shutdown has reached the work, so that an exit with code 0 is not its success. */
  isInterrupted = false;
  isDetached = false;

  /**
   * @param {LockSpec} spec
   * @param {BackendLease} backend
   */
  constructor(spec, backend) {
    this.#spec = spec;
    this.#backend = backend;
    this.name = backend.name;
    this.token = backend.token;
    this.slot = backend.slot;
    this.#isShared = Boolean(spec.shared);
    this.#periodEnd = spec.atMostEvery ? Date.now() + spec.atMostEvery : 0;
  }

  /** The loss signal. Node creates it on first use, which is slow. */
  get signal() { return this.#loss.signal; }

  get isValid() {
    if (this.#released) return false;
    // Check the clock, because the worker's loss message may not have been delivered yet.
    if (this.#backend.deadline.isLost) this.lose("it expired");
    return !this.#isLost;
  }

  /**
   * The `Lost` error if the lease was lost before its release. Detaching is not a loss.
   * @type {Error | undefined}
   */
  get loss() {
    return !this.isValid && this.#isLost ? this.signal.reason : undefined;
  }

  /** Whether the result of the work has yet to decide about a running `atMostEvery` period. */
  get hasUndecidedPeriod() {
    return this.#periodEnd > 0 && !this.#released && Date.now() < this.#periodEnd;
  }

  get validFor() {
    return this.isValid ? this.#backend.deadline.left : 0;
  }

  /**
   * Marks the lease as lost and aborts its signal, unless it was already released or lost.
   * @param {string} reason
   * @param {number} limit the longest time, in milliseconds, that the holder has to stop
   */
  lose(reason, limit = Infinity) {
    if (this.#released || this.#isLost) return;
    this.#isLost = true;
    this.#backend.deadline.lose();
    this.#loss.abort(lostError(this.name, reason, Math.min(this.#backend.deadline.left, limit)));
  }

  /**
   * Throws `Invalid` unless this lease excludes every holder that a request for the same names would,
   * and has the fencing token that the request requires.
   * @param {LockSpec} inner
   */
  checkReentry(inner) {
    const name = sanitize(this.name);
    if (this.#isShared && !inner.shared) {
      throw new Invalid(`cannot re-enter the shared lock ${name} exclusively; set \`shared\` or lock the outer block exclusively`);
    }
    if (this.token === null && !inner.bestEffortToken) {
      throw new Invalid(`cannot re-enter ${name}, whose lease has no fencing token; set \`bestEffortToken\` on both blocks or on neither`);
    }
    const { slots } = this.#spec;
    if (slots > Math.max(inner.slots, 1)) {
      throw new Invalid(`cannot re-enter the semaphore ${name} with fewer than its ${slots} slots; set the same \`slots\` on both blocks`);
    }
  }

  /** Releases the lease once, and resolves to whether it was still held. */
  release() {
    this.#released ??= this.#backend.release(this.hasFailed);
    this.#noticeWait?.abort();
    return this.#released;
  }

  /**
   * Signals the loss, gives the holder `notice` to release the lease, and then releases it. A lease
   * with an undecided period stays.
   */
  async shutDown() {
    const notice = Math.min(this.#spec.notice, this.#backend.deadline.left);
    this.lose("the client was closed", notice);
    this.#noticeWait ??= new AbortController();
    if (!this.#released) await sleep(notice, undefined, { signal: this.#noticeWait.signal }).catch(() => {});
    if (!this.hasUndecidedPeriod) await this.release().catch(() => {});
  }

  /** Waits until the holder has released a lease that `shutDown` has left, or its period has ended. */
  async waitForDecision() {
    const options = { signal: this.#noticeWait?.signal, ref: false };
    while (this.hasUndecidedPeriod) {
      await sleep(Math.min(this.#periodEnd - Date.now(), MAX_TIMER_DELAY), undefined, options).catch(() => {});
    }
    await this.release().catch(() => {});
  }

  async downgrade() {
    this.#checkChange("downgrade");
    if (this.#spec.shared || this.#spec.subtree) {
      throw new Invalid("downgrade requires an exclusive lock; do not call it on a `shared` or `subtree` lock");
    }
    // Set this first, because a downgrade without a response may still have taken effect.
    this.#isShared = true;
    try {
      await this.#backend.downgrade();
    } catch (error) {
      if (!this.isValid) this.signal.throwIfAborted();
      throw error;
    }
  }

  detach() {
    this.#checkChange("detach");
    // Set this first, so that a listener that releases on the loss signal has no effect.
    this.#released = Promise.resolve(false);
    this.isDetached = true;
    const lockId = this.#backend.detach();
    this.#noticeWait?.abort();
    this.#loss.abort(lostError(this.name, "it was detached", 0));
    return lockId;
  }

  /**
   * Throws unless the lease is valid and no other block or option depends on it.
   * @param {string} action
   */
  #checkChange(action) {
    if (!this.isValid) this.signal.throwIfAborted();
    const problem = `cannot ${action} the lease of ${sanitize(this.name)}`;
    if (this.#spec.atMostEvery) throw new Invalid(`${problem}, which has a minimum hold; omit atMostEvery`);
    if (this.holders > 1) throw new Invalid(`${problem} while several reentrant blocks hold it; do so after the inner ones end`);
  }
}
