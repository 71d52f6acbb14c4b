// The lock table of the in-memory test double.

import { contendedError } from "./errors.js";

/** @import { LockSpec } from "./types.js" */

/**
 * A lease, or the minimum hold that remains after its release.
 * @typedef {object} Entry
 * @property {LockSpec} spec
 * @property {string} lockId
 * @property {number} token
 * @property {number} slot
 * @property {number} holdUntil the end of the minimum hold, on the wall clock
 * @property {() => void} [onLost] signals the holder
 */

/** @typedef {Pick<LockSpec, "name" | "and" | "subtree">} Names */

/** @type {(spec: Names) => string[]} */
const namesOf = ({ name, and }) => [name, ...and ?? []];

/** @type {(spec: Names, name: string) => boolean} */
const covers = (spec, name) => namesOf(spec).some((own) => own === name || (spec.subtree && name.startsWith(`${own}/`)));

/** @type {(one: Names, other: Names) => string | undefined} */
const commonName = (one, other) => namesOf(one).find((name) => covers(other, name)) ?? namesOf(other).find((name) => covers(one, name));

export class FakeLocks {
  isAvailable = true;
  /** @type {Set<Entry>} */
  entries = new Set();
  /**
   * The functions that retry waiting requests, in order of arrival.
   * @type {Set<() => void>}
   */
  waiters = new Set();
  #lastToken = 0;

  /** @param {string} name */
  covering(name) {
    return [...this.entries].filter(({ spec }) => covers(spec, name));
  }

  /**
   * Adds a lease, or throws `Contended`.
   * @param {LockSpec} spec
   */
  grant(spec) {
    const rivals = [...this.entries].filter((entry) => commonName(spec, entry.spec) !== undefined && !(spec.shared && entry.spec.shared));
    let slot = 0;
    while (rivals.some((entry) => entry.slot === slot)) slot++;
    if (slot >= Math.max(spec.slots, 1)) {
      const { spec: holder, holdUntil } = rivals[0];
      const holdLeft = holdUntil > Date.now() ? holdUntil - Date.now() : null;
      const [name, reason] = [commonName(spec, holder) ?? spec.name, (holdLeft && holder.reason) || ""];
      throw contendedError({ name, owner: holder.owner, retryAfter: holdLeft ?? holder.ttl, reason, holdLeft });
    }
    const token = ++this.#lastToken;
    /** @type {Entry} */
    const entry = { spec, lockId: `fake-${token}`, token, slot, holdUntil: Date.now() + spec.atMostEvery };
    this.entries.add(entry);
    return entry;
  }

  /**
   * Removes an entry, and returns whether it existed.
   * @param {Entry} entry
   */
  remove(entry) {
    const existed = this.entries.delete(entry);
    this.notifyWaiters();
    return existed;
  }

  notifyWaiters() {
    for (const retry of this.waiters) retry();
  }
}
