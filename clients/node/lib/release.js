// Releases a lease, with retries and failover.

import { Unavailable } from "./errors.js";
import { formatDuration } from "./response.js";

/** @import { RedlockProxy } from "./proxy.js" */
/** @import { Context } from "./types.js" */

/**
 * Releases a lease and resolves to whether it was still held. Tries the proxy `first`, then the
 * others, until one responds or the lease expires at `until`. The lock stays unavailable until
 * `minHoldUntil`.
 *
 * @param {Context} context
 * @param {{ lockId: string, until: number, first?: RedlockProxy, minHoldUntil?: number }} lease
 */
export function release({ proxies, clock, semaphores, batcher }, { lockId, until, first, minHoldUntil = 0 }) {
  const wasHeld = clock.now() < until;
  // An attempt whose response was lost may have succeeded, in which case the retry finds no lease.
  let mayHaveReleased = false;
  const attempt = async (/** @type {RedlockProxy} */ proxy) => {
    const keep = minHoldUntil - clock.now();
    try {
      const { response } = await batcher.call(proxy, "Release", keep > 0 ? { lockId, keepFor: formatDuration(keep) } : { lockId });
      if (response.outcome === "RELEASE_OUTCOME_RELEASED") return true;
      // The lease may also have expired during the release, after the work had finished.
      if (response.outcome === "RELEASE_OUTCOME_NOT_HELD") return wasHeld && (mayHaveReleased || clock.now() >= until);
      throw new Unavailable("the release response has no outcome; check that the address is a redlockd proxy");
    } catch (error) {
      mayHaveReleased = clock.now() < until;
      throw error;
    }
  };
  return proxies.retry(attempt, { semaphore: semaphores.calls, first, until });
}
