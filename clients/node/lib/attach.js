// Takes over the renewal of a lease that another process has detached.

import { parseToken } from "./acquire-messages.js";
import { leaseExpiry } from "./deadline.js";
import { Unavailable, notAttachedError } from "./errors.js";
import { RETRY_TIMEOUT } from "./failover.js";
import { formatDuration } from "./response.js";

/** @import { Cancellation } from "./cancellation.js" */
/** @import { Context, Grant, LockSpec } from "./types.js" */

/**
 * Looks up and renews a lease, or rejects with `Lost` if it has ended.
 * @type {(context: Context, spec: LockSpec, lockId: string, cancellation: Cancellation) => Promise<Grant>}
 */
export function attachLease({ clock, proxies, semaphores }, spec, lockId, cancellation) {
  return proxies.retry(async (proxy) => {
    const { held, notHeld } = (await proxy.call("Check", { lockId }, { cancellation })).response;
    if (notHeld) throw notAttachedError();
    const token = held && parseToken(held);
    if (token === undefined) throw new Unavailable("the check response has no outcome; check that the address is a redlockd proxy");
    const { sent, response } = await proxy.call("Renew", { lockId, ttl: formatDuration(spec.ttl) }, { cancellation });
    if (response.lost) throw notAttachedError();
    const expiry = leaseExpiry(clock, sent, response.renewed ?? {});
    if (expiry - spec.notice <= clock.now()) throw new Unavailable("the lease had expired, or was about to, when the renewal arrived");
    return { name: held.name, lockId, token, slot: 0, sent, expiry, proxy };
  }, { semaphore: semaphores.calls, until: clock.now() + RETRY_TIMEOUT, cancellation });
}
