// Separates acquires and releases by routing prefix, so that a distant node group does not delay the
// calls to a near one. A proxy reports the prefixes when it rejects a batch that spans groups.

import { Semaphore } from "./failover.js";

/** @import { Batch } from "./batch.js" */
/** @import { BatchedCall } from "./call-batcher.js" */
/** @import { RedlockProxy } from "./proxy.js" */

/** The limit on the connections of one lane. */
export const MAX_CALL_CONNECTIONS = 64;
const MAX_LANES = 256;

/**
 * The state of the calls for the lock names with one routing prefix.
 * @typedef {object} Lane
 * @property {string} prefix
 * @property {Semaphore} permits
 * @property {number} lentPermits
 * @property {Map<RedlockProxy, Batch<BatchedCall>>} open each proxy's unsent batch, which calls join
 */

/** @type {(prefix: string, permits: Semaphore) => Lane} */
const newLane = (prefix, permits) => ({ prefix, permits, lentPermits: 0, open: new Map() });

export class Lanes {
  #default;
  /**
   * The other lanes, longest prefix first.
   * @type {Lane[]}
   */
  #prefixed = [];

  /** @param {Semaphore} permits the semaphore of the names without a known prefix */
  constructor(permits) {
    this.#default = newLane("", permits);
  }

  get hasPrefixes() { return this.#prefixed.length > 0; }

  /**
   * Returns the lane with the longest prefix that matches a lock name.
   * @param {string} name
   */
  find(name) {
    // The prefix `//eu/` also matches the path `//eu` itself.
    return this.#prefixed.find(({ prefix }) => (name.startsWith("//") ? `${name}/` : name).startsWith(prefix)) ?? this.#default;
  }

  /** @param {string} prefix */
  add(prefix) {
    if (!prefix || this.#prefixed.length === MAX_LANES || this.#prefixed.some((lane) => lane.prefix === prefix)) return;
    this.#prefixed.push(newLane(prefix, new Semaphore(MAX_CALL_CONNECTIONS)));
    this.#prefixed.sort((a, b) => b.prefix.length - a.prefix.length);
  }
}
