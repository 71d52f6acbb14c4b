// Frees a lock by its name, without its lock ID.
//
// Any request can arrive late, after its caller has seen a failure. Only a request that names its
// lease may therefore free a lock. A late one without a lease ID can revoke a later holder, who
// keeps the lock until it has stopped.

import { Invalid, Unavailable } from "./errors.js";
import { RETRY_TIMEOUT, describeFailure, isFinal } from "./failover.js";
import { failureDetails } from "./response.js";

/** @import { RedlockProxy } from "./proxy.js" */
/** @import { Context, Message, Revocation } from "./types.js" */

/** The reason for which a proxy records a revocation as its holder's release. It must not change. */
export const RELEASED_BY_VALUE = "released with the lock's value";
/** A lease ID that matches no lease. A request with it deletes only the guards of a long hold. */
const NO_LEASE = "0".repeat(16);

/** @type {(context: Context, retryFor: number) => Parameters<Context["proxies"]["retry"]>[1]} */
const retryOptions = ({ clock, semaphores }, retryFor) => ({ semaphore: semaphores.calls, until: clock.now() + retryFor });

/**
 * Returns whether an error is a failed precondition, which means that another lease holds the lock.
 * @param {unknown} error
 */
const isOtherLease = (error) => error instanceof Invalid && !failureDetails(error).field;

const noOutcomeError = () => new Unavailable("the revocation response has no outcome; check that the address is a redlockd proxy");

/**
 * Deletes the leases or the hold on a name, and resolves to whether there were any.
 * @type {(context: Context, revocation: Revocation) => Promise<boolean>}
 */
export async function revoke(context, { name, reason, ownerSuffix, retryFor = RETRY_TIMEOUT }) {
  const options = retryOptions(context, retryFor);
  if (ownerSuffix) {
    const { held } = (await context.proxies.retry((proxy) => proxy.call("Get", { name }), options)).response;
    if (!held?.lease || !held.owner?.endsWith(ownerSuffix)) return false;
    return deleteLease(context, { name, reason, ifLease: held.lease }, options);
  }

  // This request comes first, so that a caller who may not free the lock does not revoke it either.
  const guards = await sendOnce(context, { name, reason, ifLease: NO_LEASE, now: true }, options);
  // Guards or a holder can fail that request although the revocation works.
  if (guards.error && !isOtherLease(guards.error) && !failureDetails(guards.error).isUnavailable) throw undecidedError(context, guards);

  const revoked = await sendOnce(context, { name, reason }, { ...retryOptions(context, RETRY_TIMEOUT), first: guards.proxy });
  if (revoked.error) throw undecidedError(context, revoked);
  const { ending, others = [] } = revoked.response ?? {};
  if (!ending) return false;

  for (const { lease } of [...others, ending]) {
    await deleteLease(context, { name, reason, ifLease: lease }, retryOptions(context, RETRY_TIMEOUT)).catch((error) => {
      error.message = `the lock was revoked, but may stay held until its lease or hold expires: ${error.message}`;
      throw error;
    });
  }
  return true;
}

/**
 * Deletes the lease `ifLease`, with retries. Resolves to whether it still held the lock.
 * @type {(context: Context, request: Message, options: ReturnType<typeof retryOptions>) => Promise<boolean>}
 */
async function deleteLease({ proxies }, request, options) {
  try {
    return await proxies.retry(async (proxy) => {
      const { deleted, free } = (await proxy.call("Revoke", { ...request, now: true })).response;
      if (!deleted && !free) throw noOutcomeError();
      return Boolean(deleted);
    }, options);
  } catch (error) {
    if (isOtherLease(error)) return false;
    throw error;
  }
}

/**
 * The result of the only attempt that may have run.
 * @typedef {{ proxy: RedlockProxy, response?: Message, error?: unknown }} Attempt
 */

/**
 * Sends a request that names no real lease. It is repeated only if it cannot have run, because a
 * copy could affect the next holder.
 * @type {(context: Context, request: Message, options: ReturnType<typeof retryOptions>) => Promise<Attempt>}
 */
function sendOnce({ proxies }, request, options) {
  return proxies.retry(async (proxy) => {
    let wasSent = false;
    const onUnanswered = (/** @type {Promise<unknown>} */ late) => {
      wasSent = true;
      late.catch(() => {});
    };
    try {
      const { response } = await proxy.call("Revoke", request, { onUnanswered });
      // An empty lease ID would make the deletion free any holder's lock.
      const leases = [response.ending, ...response.others ?? []];
      const hasOutcome = response.free || leases.every((revoked) => revoked?.lease);
      return hasOutcome ? { proxy, response } : { proxy, error: noOutcomeError() };
    } catch (error) {
      const { isResponse, isRateLimited } = failureDetails(error);
      if (isResponse ? isRateLimited : !wasSent) throw error;
      return { proxy, error };
    }
  }, options);
}

/**
 * Returns the error for a failed attempt, and makes the caller's next call use another proxy.
 * @type {(context: Context, attempt: Attempt) => unknown}
 */
function undecidedError({ proxies }, { proxy, error }) {
  if (isFinal(error)) return error;
  proxies.markFailed(proxy);
  return new Unavailable(`the lock may or may not have been released: ${describeFailure(proxy, error)}`);
}
