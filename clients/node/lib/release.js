// Releases a lease, with retries and failover.

import { Unavailable } from "./errors.js";
import { failureDetails, formatDuration } from "./response.js";

/** @import { RedlockProxy, Reply } from "./proxy.js" */
/** @import { Context, FirstAttempt } from "./types.js" */

/**
 * Releases a lease and resolves to whether it was still held. Tries the proxy `first`, then the
 * others, until one responds or both `expiry` and `periodEnd` have passed. The lock stays
 * unavailable until `minHoldUntil`. `onNotHeld` is called if the proxy finds no lease, even in a retry.
 *
 * @param {Context} context
 * @param {{ name: string, lockId: string, expiry: number, first?: RedlockProxy, periodEnd?: number, minHoldUntil?: number, onNotHeld?: () => void }} lease
 * @param {FirstAttempt} [previous] the main thread's attempt
 */
export function release({ proxies, clock, batcher }, { name, lockId, expiry, first, periodEnd = 0, minHoldUntil = 0, onNotHeld }, previous) {
  const lane = batcher.lanes.find(name);
  const wasHeld = clock.now() < expiry;
  // An attempt whose response was lost may have succeeded, in which case the retry finds no lease.
  let mayHaveReleased = previous?.mayHaveRun ?? false;
  const attempt = async (/** @type {RedlockProxy} */ proxy) => {
    const keep = minHoldUntil - clock.now();
    let wasSent = false;
    const onUnanswered = (/** @type {Promise<Reply>} */ late) => {
      wasSent = true;
      late.catch(() => {});
    };
    try {
      const message = keep > 0 ? { lockId, keepFor: formatDuration(keep) } : { lockId };
      const { response } = await batcher.call(proxy, "Release", message, { onUnanswered }, lane);
      wasSent = true;
      if (response.outcome === "RELEASE_OUTCOME_RELEASED") return true;
      if (response.outcome === "RELEASE_OUTCOME_NOT_HELD") {
        onNotHeld?.();
        // The lease may also have expired during the release, after the work had finished.
        return wasHeld && (mayHaveReleased || clock.now() >= expiry);
      }
      throw new Unavailable("the release response has no outcome; check that the address is a redlockd proxy");
    } catch (error) {
      const { isResponse, isRateLimited } = failureDetails(error);
      if ((wasSent || isResponse) && !isRateLimited) mayHaveReleased = true;
      throw error;
    }
  };
  return proxies.retry(attempt, { semaphore: lane.permits, first, until: Math.max(expiry, periodEnd), previous });
}
