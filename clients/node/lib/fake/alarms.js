// The timers of the test double. They use the global `Date` and `setTimeout`, to follow fake timers.

import timers from "node:timers";

import { Heap } from "../heap.js";

/** The longest delay that `setTimeout` accepts. */
const MAX_TIMER_DELAY = 2 ** 31 - 1;

// Keep the real function, because a test may install fake timers and never advance them.
const { setImmediate } = timers;

/** Resolves in a later iteration of the event loop, also under fake timers. */
export const nextIteration = () => new Promise((resolve) => setImmediate(resolve));

export class Alarms {
  /** @type {Heap<() => void>} */
  #pending = new Heap();
  #isCatchingUp = false;

  /**
   * Schedules `callback` for a time on the wall clock. Returns a function that cancels it.
   * @type {(instant: number, callback: () => void, keepsAlive?: boolean) => () => void}
   */
  at(instant, callback, keepsAlive = false) {
    if (instant === Infinity && !keepsAlive) return () => {};
    /** @type {NodeJS.Timeout} */
    let timer;
    const cancel = () => {
      clearTimeout(timer);
      this.#pending.remove(entry);
    };
    const fire = () => {
      cancel();
      callback();
    };
    const arm = (/** @type {number} */ left) => {
      timer = setTimeout(left > MAX_TIMER_DELAY ? () => arm(left - MAX_TIMER_DELAY) : fire, Math.min(left, MAX_TIMER_DELAY));
      if (!keepsAlive) timer.unref?.();
    };
    const entry = this.#pending.add(instant, fire);
    arm(Math.max(instant - Date.now(), 0));
    return cancel;
  }

  /** Runs the callbacks whose timers are overdue because synchronous code blocks the event loop. */
  catchUp() {
    if (this.#isCatchingUp) return;
    this.#isCatchingUp = true;
    while (this.#pending.minKey <= Date.now()) this.#pending.pop()();
    this.#isCatchingUp = false;
  }
}
