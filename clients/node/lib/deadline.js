// The deadline of a lease, in shared memory. The worker extends it and the main thread reads it.
// The main thread therefore sees the current state even right after it was blocked, and a loss that
// either thread detects is final for both.

import { parseDuration } from "./response.js";

/** @import { Clock } from "./clock.js" */
/** @import { Message } from "./types.js" */

/**
 * A position in shared memory. It stores the time, in whole milliseconds, at which a lease is lost
 * unless it is renewed. The value is negated once the lease is permanently lost.
 * @typedef {{ page: BigInt64Array, index: number }} DeadlineCell
 */

/** The number of cells that share one buffer. Creating and sending a buffer per lease is slow. */
const CELLS_PER_PAGE = 128;

/**
 * Returns the cell after `previous`, which has index 0 if it starts a new page. Cells are never
 * reused, so that a late renewal cannot extend another lease. Unused pages are garbage collected.
 * @type {(previous?: DeadlineCell) => DeadlineCell}
 */
export function nextCell(previous) {
  if (previous && previous.index + 1 < CELLS_PER_PAGE) return { page: previous.page, index: previous.index + 1 };
  return { page: new BigInt64Array(new SharedArrayBuffer(CELLS_PER_PAGE * BigInt64Array.BYTES_PER_ELEMENT)), index: 0 };
}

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
  #page;
  #index;

  /**
   * @param {Clock} clock
   * @param {number} notice how long before its expiry the lease counts as lost
   * @param {DeadlineCell} cell
   */
  constructor(clock, notice, { page, index }) {
    this.#clock = clock;
    this.#notice = notice;
    this.#page = page;
    this.#index = index;
  }

  /** @type {(clock: Clock, notice: number, end: number, cell: DeadlineCell) => Deadline} */
  static from(clock, notice, end, cell) {
    // The cell of a direct lease is already set when the worker takes over, and may record a loss.
    Atomics.compareExchange(cell.page, cell.index, 0n, toWholeMs(end - notice));
    return new Deadline(clock, notice, cell);
  }

  get #value() { return Atomics.load(this.#page, this.#index); }

  /**
   * Replaces the value. Returns false if the other thread changed it first.
   * @type {(from: bigint, to: bigint) => boolean}
   */
  #compareAndSwap(from, to) { return Atomics.compareExchange(this.#page, this.#index, from, to) === from; }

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
