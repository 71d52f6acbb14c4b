// The calls that a `FixedLease` makes to the proxies.

import { leaseExpiry } from "./deadline.js";
import { NotAllowed, Unavailable, lostError } from "./errors.js";
import { release } from "./release.js";
import { formatDuration } from "./response.js";
import { RELEASED_BY_VALUE, revoke } from "./revoke.js";
import { waitAtMost } from "./wait-at-most.js";
import { warnOnce } from "./warn.js";

/** @import { Context, Grant, StoredLease } from "./types.js" */

/** The longest TTL that any proxy allows, in milliseconds. */
export const MAX_TTL = 3_600_000;
/** The shortest wait for a renewal before the next proxy is tried, in milliseconds. */
const MIN_ATTEMPT_TIME = 20;

/**
 * Returns the calls for a grant. A long hold needs `owner`, a label that no other lease has.
 * @type {(context: Context, grant: Grant, owner?: string) => StoredLease}
 */
export function storedLease(context, { name, lockId, expiry, holdEnd }, owner) {
  const { clock, timers, proxies, semaphores } = context;

  /** @type {(proxy: import("./proxy.js").RedlockProxy, ttl: number, onStart: (report: () => void) => void) => Promise<number>} */
  async function renewAt(proxy, ttl, onStart) {
    const { sent, response } = await proxy.call("Renew", { lockId, ttl: formatDuration(Math.min(ttl, MAX_TTL)) }, { onStart });
    if (response.lost) throw lostError(name, "it expired or was revoked", 0);
    if (!response.renewed) throw new Unavailable("the renewal response has no outcome; check that the address is a redlockd proxy");
    return leaseExpiry(clock, sent, response.renewed);
  }

  /**
   * Gives each proxy half of the remaining time, so that a hung one delays neither the failover nor
   * the report of a failure beyond `until`. A late response to an earlier attempt still counts.
   * @type {StoredLease["renew"]}
   */
  function renew(ttl, until) {
    /** @type {Promise<number>[]} */
    const calls = [];
    return proxies.retry(async (proxy) => {
      let reportTimeout = () => {};
      const call = renewAt(proxy, ttl, (report) => { reportTimeout = report; });
      calls.push(call);

      const timeout = Math.max((until - clock.now()) / 2, MIN_ATTEMPT_TIME);
      const result = await waitAtMost(Promise.race([call, Promise.any(calls)]), timeout);
      if (result !== "overdue") return result;
      reportTimeout();
      throw new Unavailable("the renewal got no response in time");
    }, { semaphore: semaphores.renewals, until });
  }

  /** @type {StoredLease["release"]} */
  async function releaseWithHold(storedUntil, previous) {
    let hasEnded = false;
    const wasHeld = await release(context, { name, lockId, expiry: storedUntil, onNotHeld: () => { hasEnded = true; } }, previous);
    if (!hasEnded || holdEnd === undefined || !owner) return wasHeld;

    // A quarantine ends the lease, but leaves its hold on the name.
    try {
      return await revoke(context, { name, reason: RELEASED_BY_VALUE, ownerSuffix: owner, retryFor: holdEnd - clock.now() }) || wasHeld;
    } catch (error) {
      if (!(error instanceof NotAllowed)) throw error;
      warnOnce(`a released lock may stay blocked for its duration, because its lease had ended and this client lacks the \`force\` permission: ${error.message}`);
      return false;
    }
  }

  return {
    expiry: holdEnd ?? expiry,
    isHold: holdEnd !== undefined,
    now: () => clock.now(),
    at: (instant, callback) => timers.at(instant, callback),
    release: releaseWithHold,
    renew,
  };
}
