// Keeps later calls behind the releases that a program has not awaited. The library has that order
// because it sends all commands on one connection.

import { waitAtMost } from "../wait-at-most.js";

/** How long a call waits for earlier releases, in milliseconds. */
const ORDER_TIMEOUT = 2_000;

/**
 * The end of the releases in progress, by lock name.
 * @type {Map<string, Promise<unknown>>}
 */
const pending = new Map();

/**
 * Records a release until it ends, and returns it.
 * @type {<T>(names: string[], release: Promise<T>) => Promise<T>}
 */
export function trackRelease(names, release) {
  for (const name of names) {
    const earlier = pending.get(name);
    /** @type {Promise<unknown>} */
    const all = earlier ? Promise.allSettled([earlier, release]) : release;
    const forget = () => pending.get(name) === all && pending.delete(name);
    pending.set(name, all);
    all.then(forget, forget);
  }
  return release;
}

/** Returns a promise for the end of the releases of some or all names, or nothing if there are none. */
export function earlierReleases(names = [...pending.keys()]) {
  if (!names.some((name) => pending.has(name))) return undefined;
  return waitAtMost(Promise.allSettled(names.map((name) => pending.get(name))), ORDER_TIMEOUT);
}
