// The calls that a `FixedLease` makes to the proxies.

import { leaseExpiry } from "./deadline.js";
import { Unavailable, lostError } from "./errors.js";
import { release } from "./release.js";
import { formatDuration } from "./response.js";

/** @import { Context, Grant, StoredLease } from "./types.js" */

/** The longest TTL that any proxy allows, in milliseconds. */
const MAX_TTL = 3_600_000;

/** @type {(context: Context, grant: Grant) => StoredLease} */
export function storedLease(context, { name, lockId, expiry, holdEnd }) {
  const { clock, timers, proxies, semaphores } = context;
  return {
    expiry: holdEnd ?? expiry,
    isHold: holdEnd !== undefined,
    now: () => clock.now(),
    at: (instant, callback) => timers.at(instant, callback),
    release: (storedUntil) => release(context, { name, lockId, expiry: storedUntil }),
    renew: (ttl, until) => proxies.retry(async (proxy) => {
      const { sent, response } = await proxy.call("Renew", { lockId, ttl: formatDuration(Math.min(ttl, MAX_TTL)) });
      if (response.lost) throw lostError(name, "it expired or was revoked", 0);
      if (!response.renewed) throw new Unavailable("the renewal response has no outcome; check that the address is a redlockd proxy");
      return leaseExpiry(clock, sent, response.renewed);
    }, { semaphore: semaphores.renewals, until }),
  };
}
