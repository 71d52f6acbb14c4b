// Ends a lease by the name of its lock, without its lock ID.

import { Invalid, Unavailable } from "./errors.js";
import { RETRY_TIMEOUT, describeFailure, isFinal } from "./failover.js";
import { failureDetails } from "./response.js";

/** @import { Context, Revocation } from "./types.js" */

/** The reason for which a proxy records a revocation as its holder's release. It must not change. */
export const RELEASED_BY_VALUE = "released with the lock's value";

/**
 * Deletes the lease or hold on a name, and resolves to whether there was one.
 * @type {(context: Context, revocation: Revocation) => Promise<boolean>}
 */
export async function revoke({ clock, proxies, semaphores }, { name, reason, ownerSuffix, retryFor = RETRY_TIMEOUT }) {
  const options = { semaphore: semaphores.calls, until: clock.now() + retryFor };
  /** @type {string | undefined} */
  let ifLease;
  if (ownerSuffix) {
    const { held } = (await proxies.retry((proxy) => proxy.call("Get", { name }), options)).response;
    if (!held?.lease || !held.owner?.endsWith(ownerSuffix)) return false;
    ifLease = held.lease;
  }

  const outcome = await proxies.retry(async (proxy) => {
    let wasSent = false;
    const onUnanswered = (/** @type {Promise<unknown>} */ late) => {
      wasSent = true;
      late.catch(() => {});
    };
    try {
      const { deleted, free } = (await proxy.call("Revoke", { name, reason, ifLease, now: true }, { onUnanswered })).response;
      wasSent = true;
      if (deleted || free) return Boolean(deleted);
      throw new Unavailable("the revocation response has no outcome; check that the address is a redlockd proxy");
    } catch (error) {
      const { field, isResponse, isRateLimited } = failureDetails(error);
      // A failed precondition means that another lease has taken the lock since the lookup.
      if (ifLease && error instanceof Invalid && !field) return false;
      const mayHaveRun = isResponse ? !isRateLimited && !isFinal(error) : wasSent;
      // A request that names its lease is safe to repeat.
      if (ifLease || !mayHaveRun) throw error;

      // The request may have freed the lock, so a retry could end the next holder's lease.
      proxies.markFailed(proxy);
      return new Unavailable(`the lock may or may not have been released: ${describeFailure(proxy, error)}`);
    }
  }, options);
  if (outcome instanceof Error) throw outcome;
  return outcome;
}
