// Timers that follow the lease clock. Node's own timers stop while the host is suspended, so they
// would fire late by the suspended time. All timers share one Node timer.

import { Heap } from "./heap.js";

/** The longest time between checks for a host suspend, in milliseconds. */
const SUSPEND_CHECK_INTERVAL = 100;

export class Timers {
  #clock;
  /** @type {Heap<() => void>} */
  #pending = new Heap();
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  /** The time on the lease clock at which `#timer` fires, or `Infinity` if it is not set. */
  #wakeAt = Infinity;

  /** @param {import("./clock.js").Clock} clock */
  constructor(clock) {
    this.#clock = clock;
  }

  /**
   * Schedules `callback` for a time on the lease clock. Returns a function that cancels it.
   * @type {(instant: number, callback: () => void) => () => void}
   */
  at(instant, callback) {
    const entry = this.#pending.add(instant, callback);
    if (instant < this.#wakeAt) this.#arm();
    return () => this.#pending.remove(entry);
  }

  #arm() {
    clearTimeout(this.#timer);
    const now = this.#clock.now();
    this.#wakeAt = Math.min(this.#pending.minKey, now + SUSPEND_CHECK_INTERVAL);
    this.#timer = setTimeout(() => this.#fire(), Math.max(Math.ceil(this.#wakeAt - now), 0));
  }

  #fire() {
    const now = this.#clock.now();
    while (this.#pending.minKey <= now) this.#pending.pop()();
    if (this.#pending.minKey < Infinity) this.#arm();
    else this.#wakeAt = Infinity;
  }
}
