// Timers that follow the lease clock. Node's own timers stop while the host is suspended, so they
// would fire late by the suspended time.

/** @typedef {{ instant: number, callback: () => void, timer?: NodeJS.Timeout }} Entry */

/** The interval between checks for a host suspend, in milliseconds. */
const SUSPEND_CHECK_INTERVAL = 100;
/** The longest delay that `setTimeout` accepts. */
export const MAX_TIMER_DELAY = 2 ** 31 - 1;

export class Timers {
  #clock;
  /** @type {Set<Entry>} */
  #pending = new Set();
  /** @type {NodeJS.Timeout | undefined} */
  #suspendCheck;
  #suspended = 0;

  /** @param {import("./clock.js").Clock} clock */
  constructor(clock) {
    this.#clock = clock;
  }

  /**
   * Schedules `callback` for a time on the lease clock. Returns a function that cancels it.
   * @type {(instant: number, callback: () => void) => () => void}
   */
  at(instant, callback) {
    const entry = { instant, callback, timer: undefined };
    this.#pending.add(entry);
    this.#arm(entry);
    this.#suspendCheck ??= setInterval(() => this.#rearmAfterSuspend(), SUSPEND_CHECK_INTERVAL);
    return () => this.#remove(entry);
  }

  /** @param {Entry} entry */
  #arm(entry) {
    clearTimeout(entry.timer);
    const delay = Math.ceil(entry.instant - this.#clock.now());
    entry.timer = setTimeout(() => this.#fire(entry), Math.min(Math.max(delay, 0), MAX_TIMER_DELAY));
  }

  /** @param {Entry} entry */
  #fire(entry) {
    if (this.#clock.now() < entry.instant) return this.#arm(entry);
    this.#remove(entry);
    entry.callback();
  }

  /** @param {Entry} entry */
  #remove(entry) {
    clearTimeout(entry.timer);
    this.#pending.delete(entry);
    if (this.#pending.size > 0) return;
    clearInterval(this.#suspendCheck);
    this.#suspendCheck = undefined;
  }

  #rearmAfterSuspend() {
    const suspended = this.#clock.suspended;
    if (suspended === this.#suspended) return;
    this.#suspended = suspended;
    for (const entry of this.#pending) this.#arm(entry);
  }
}
