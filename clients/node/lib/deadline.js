// The deadline of a lease, in shared memory. The worker extends it and the main thread reads it.
// The main thread therefore sees the current state even right after it was blocked, and a loss that
// either thread detects is final for both.

import { parseDuration } from "./response.js";

/** @import { Clock } from "./clock.js" */
/** @import { Message } from "./types.js" */

/**
 * The index of the time, in whole milliseconds, at which the lease is lost unless it is renewed.
 * The value is negated once the lease is permanently lost.
 */
const LOST_AT = 0;

/** @param {number} instant */
const toWholeMs = (instant) => BigInt(Math.floor(instant));

/**
 * Returns the time at which a lease expires, measured from just before its request was sent. The
 * validity never starts in the future, whatever `servedFor` the proxy reports.
 * @type {(clock: Clock, sent: number, response: Message) => number}
 */
export const leaseExpiry = (clock, sent, { servedFor, validity }) =>
  Math.min(sent + parseDuration(servedFor), clock.now()) + parseDuration(validity);

export class Deadline {
  #clock;
  #notice;

  /**
   * @param {Clock} clock
   * @param {number} notice how long before its expiry the lease counts as lost
   */
  constructor(clock, notice, shared = new BigInt64Array(new SharedArrayBuffer(8))) {
    this.#clock = clock;
    this.#notice = notice;
    this.shared = shared;
  }

  /** @type {(clock: Clock, notice: number, end: number) => Deadline} */
  static from(clock, notice, end) {
    const deadline = new Deadline(clock, notice);
    deadline.shared[LOST_AT] = toWholeMs(end - notice);
    return deadline;
  }

  get #value() { return Atomics.load(this.shared, LOST_AT); }

  /**
   * Replaces the value. Returns false if the other thread changed it first.
   * @type {(from: bigint, to: bigint) => boolean}
   */
  #compareAndSwap(from, to) { return Atomics.compareExchange(this.shared, LOST_AT, from, to) === from; }

  get lostAt() { return Math.abs(Number(this.#value)); }

  get end() { return this.lostAt + this.#notice; }

  /** The time until the lease expires, even if it has already been declared lost. */
  get left() { return Math.max(0, Math.floor(this.end - this.#clock.now())); }

  /** Whether the lease is lost. Reading this marks it as lost once its deadline has passed. */
  get isLost() {
    for (;;) {
      const value = this.#value;
      if (value < 0n) return true;
      if (this.#clock.now() < Number(value)) return false;
      if (this.#compareAndSwap(value, -value)) return true;
    }
  }

  /**
   * Extends the expiry to at least `end`, unless the lease is already lost.
   * @param {number} end
   */
  extend(end) {
    for (;;) {
      if (this.isLost) return;
      const value = this.#value;
      const later = toWholeMs(end - this.#notice);
      if (value < 0n || later <= value || this.#compareAndSwap(value, later)) return;
    }
  }

  /** Marks the lease as lost and caps its expiry at `end`. */
  lose(end = Infinity) {
    for (;;) {
      const value = this.#value;
      const lostAt = BigInt(Math.max(1, Math.floor(Math.min(this.lostAt, end - this.#notice))));
      if (this.#compareAndSwap(value, -lostAt)) return;
    }
  }
}
