// The lease clock, in milliseconds. All threads share it, and it keeps running while the host is
// suspended.
//
// On Linux, the monotonic clock stops during a suspend. `os.uptime()` keeps running, but has a
// resolution of only 10 ms. This clock therefore reads the monotonic clock and adds the suspended
// time that it derives from `os.uptime()`. Elsewhere, the monotonic clock includes suspended time.

import fs from "node:fs";
import os from "node:os";

import { IS_BUN_OR_DENO } from "./runtime.js";

/** The smallest change in the clock offset that counts as a suspend. Less is measurement noise. */
const MIN_SUSPEND = 60;
/**
 * The maximum measurement error, added to the suspended time so that validity is never overstated.
 */
const SUSPEND_MARGIN = 30;
/** The longest time that sampling both clocks may take. A slower sample is repeated. */
const MAX_SAMPLE_GAP = 10;
/**
 * How long a reading of `os.uptime()` is reused, because each one reads a file. A suspend advances
 * the wall clock by more than this, so it still causes a new reading at once.
 */
const MAX_SAMPLE_AGE = 50;

const system = {
  // Fake timers in Jest and Vitest replace `process.hrtime` on the main thread, but not this.
  awake: () => process.uptime() * 1000,
  uptime: () => (IS_BUN_OR_DENO ? parseFloat(fs.readFileSync("/proc/uptime", "latin1")) : os.uptime()) * 1000,
  wall: () => Date.now(),
  stopsOnSuspend: process.platform === "linux",
};

/** Returns the cell through which a new worker gets the main thread's time, if it needs one. */
export const newTimeCell = () => (IS_BUN_OR_DENO ? new BigInt64Array(new SharedArrayBuffer(8)) : undefined);

/**
 * Sends the main thread's time to a worker that waits in `workerTimeSource`.
 * @param {BigInt64Array | undefined} cell
 */
export function publishTime(cell) {
  if (!cell) return;
  Atomics.store(cell, 0, BigInt(Math.floor(system.awake() * 1000)));
  Atomics.notify(cell, 0);
}

/**
 * Returns the clocks of a worker, with the origin of the main thread. The delay of the reply makes
 * the worker's time lag, so the main thread can only underestimate the validity of a lease.
 * @type {(cell: BigInt64Array | undefined, requestTime: () => void) => typeof system}
 */
export function workerTimeSource(cell, requestTime) {
  if (!cell) return system;
  requestTime();
  Atomics.wait(cell, 0, 0n);
  const offset = Number(Atomics.load(cell, 0)) / 1000 - system.awake();
  return { ...system, awake: () => system.awake() + offset };
}

/**
 * Returns how far `uptime`, which includes suspended time, is ahead of the monotonic clock.
 * @param {typeof system} source
 */
function uptimeOffset({ awake, uptime }) {
  let highest = -Infinity;
  for (let tries = 0; tries < 5; tries++) {
    const before = awake();
    const up = uptime();
    const after = awake();
    // Subtracting the later reading gives a lower bound, even if the thread was preempted.
    highest = Math.max(highest, up - after);
    if (after - before < MAX_SAMPLE_GAP) break;
  }
  return highest;
}

export class Clock {
  #source;
  #sampledAt = { awake: -Infinity, wall: -Infinity };

  /** @param {BigInt64Array} [shared] the initial clock offset and the suspended time since then */
  constructor(shared, source = system) {
    this.#source = source;
    this.shared = shared ?? new BigInt64Array(new SharedArrayBuffer(16));
    if (!shared && source.stopsOnSuspend) {
      const offset = Math.max(uptimeOffset(source), uptimeOffset(source), uptimeOffset(source));
      this.shared[0] = BigInt(Math.floor(offset));
    }
  }

  /** The total time for which the host has been suspended since the clock was created. */
  get suspended() {
    return this.#suspendedAt(this.#source.awake());
  }

  now() {
    const awake = this.#source.awake();
    return this.#suspendedAt(awake) + awake;
  }

  /** @param {number} awake the current reading of the monotonic clock */
  #suspendedAt(awake) {
    if (!this.#source.stopsOnSuspend) return 0;
    const wall = this.#source.wall();
    const age = Math.max(awake - this.#sampledAt.awake, Math.abs(wall - this.#sampledAt.wall));
    if (age < MAX_SAMPLE_AGE) return Number(Atomics.load(this.shared, 1));
    this.#sampledAt = { awake, wall };
    const suspended = BigInt(Math.ceil(uptimeOffset(this.#source))) - this.shared[0];
    for (;;) {
      const known = Atomics.load(this.shared, 1);
      if (suspended < known + BigInt(MIN_SUSPEND)) return Number(known);
      Atomics.compareExchange(this.shared, 1, known, suspended + BigInt(SUSPEND_MARGIN));
    }
  }
}
