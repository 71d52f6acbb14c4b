// The size limits and the fallback to single calls that `RenewBatch` and `CallBatch` have in common.

import { failureDetails } from "./response.js";

/** @import { Clock } from "./clock.js" */
/** @import { RedlockProxy } from "./proxy.js" */

const MAX_BATCH_ITEMS = 256;
/** The size limit for the body of a batch request. The proxy accepts 64 KiB. */
const MAX_BATCH_BYTES = 60_000;
/** The size of the longer of the two request bodies without items. */
const EMPTY_BATCH_BYTES = JSON.stringify({ renewals: [] }).length;
/** How long a proxy that rejected a batch method receives only single calls, in milliseconds. */
const BATCH_RETRY_INTERVAL = 60_000;

/**
 * The items of one batch request. Only the first item may exceed the size limit.
 * @template T
 */
export class Batch {
  #bytes;

  /**
   * @param {T} first
   * @param {number} bytes the size of the item in JSON
   */
  constructor(first, bytes) {
    this.items = [first];
    this.#bytes = EMPTY_BATCH_BYTES + bytes;
  }

  /**
   * Adds an item with a size of `bytes` in JSON. Returns false if it does not fit.
   * @type {(item: T, bytes: number) => boolean}
   */
  tryAdd(item, bytes) {
    const total = this.#bytes + ",".length + bytes;
    if (this.items.length === MAX_BATCH_ITEMS || total > MAX_BATCH_BYTES) return false;
    this.items.push(item);
    this.#bytes = total;
    return true;
  }
}

/** The record of the proxies that have recently rejected one batch method. */
export class BatchRejections {
  #clock;
  /**
   * The time until which a proxy receives no batch.
   * @type {Map<RedlockProxy, number>}
   */
  #until = new Map();

  /** @param {Clock} clock */
  constructor(clock) {
    this.#clock = clock;
  }

  /** @param {RedlockProxy} proxy */
  has(proxy) {
    const until = this.#until.get(proxy);
    return until !== undefined && this.#clock.now() < until;
  }

  /**
   * Records the error of a batch if it rejects the method, and returns whether it does.
   * @type {(proxy: RedlockProxy, error: unknown) => boolean}
   */
  record(proxy, error) {
    const { isMethodRejected = false } = failureDetails(error);
    if (isMethodRejected) this.#until.set(proxy, this.#clock.now() + BATCH_RETRY_INTERVAL);
    return isMethodRejected;
  }
}
