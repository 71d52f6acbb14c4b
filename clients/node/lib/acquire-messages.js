// Builds acquire requests and parses their responses, for both threads.

import { leaseExpiry } from "./deadline.js";
import { Unavailable, contendedError } from "./errors.js";
import { randomId } from "./random.js";
import { BEST_EFFORT, formatDuration, parseDuration } from "./response.js";

/** @import { Clock } from "./clock.js" */
/** @import { Grant, LockSpec, Message } from "./types.js" */

/** The longest wait of one request, which is below default timeouts such as Envoy's 15 s. */
export const MAX_REQUEST_WAIT = 10_000;

export const newRequestId = () => randomId("base64");

/**
 * Returns the request of a first attempt that does not wait.
 * @type {(spec: LockSpec, requestId: string) => Message}
 */
export function firstRequest(spec, requestId) {
  const { name, and, subtree, shared, owner, reason, ttl, firstTtl, atMostEvery, slots, notice } = spec;
  const exclusiveMode = and?.length || subtree || (atMostEvery > 0 && !spec.isFixed) ? "LOCK_MODE_ALL" : undefined;
  /** @type {Message} */
  const message = {
    name, moreNames: and, subtree, mode: shared ? "LOCK_MODE_SHARED" : exclusiveMode, owner, reason,
    ttl: formatDuration(firstTtl), requestId, attempt: 1,
    // Reject a grant so short that it would immediately be reported as lost.
    minValidity: formatDuration(Math.min(notice + 1, ttl)),
  };
  if (slots !== 1) message.slots = slots;
  if (spec.bestEffortToken) message.token = BEST_EFFORT;
  return message;
}

/**
 * Returns whether the holder is a copy of the request, which a gateway has sent twice. A higher
 * attempt takes over that lease.
 * @param {Message} response
 */
export const isHeldByCopy = (response) => response.contended?.heldBySameRequest === true;

/**
 * Returns the error for a `contended` response.
 * @param {string} requestedName
 * @param {Message} contended
 */
export function parseContended(requestedName, { owner = "", reason = "", name, retryAfter, holdLeft }) {
  const times = { retryAfter: parseDuration(retryAfter), holdLeft: holdLeft ? parseDuration(holdLeft) : null };
  // For a multi-key request, the response names the held lock.
  return contendedError({ name: name || requestedName, owner, reason, ...times });
}

/**
 * Returns the fencing token of a lease, `null` if it has none, or `undefined` if it is malformed.
 * @param {Message} lease
 */
export function parseToken({ fencingToken, noToken }) {
  const token = Number(fencingToken);
  if (Number.isSafeInteger(token) && token >= 1) return token;
  return noToken ? null : undefined;
}

/**
 * Parses a grant. Throws if it is malformed, or has at most `minValidity` milliseconds left.
 * @type {(clock: Clock, sent: number, granted: Message, spec: LockSpec, minValidity: number) => Omit<Grant, "name" | "sent" | "proxy">}
 */
export function parseGrant(clock, sent, granted, { bestEffortToken }, minValidity) {
  const { lockId, slot = 0 } = granted;
  const token = parseToken(granted);
  if (typeof lockId !== "string" || token === undefined || (token === null && !bestEffortToken)) {
    throw new Unavailable("the response contains neither a valid grant nor a holder; check that the address is a redlockd proxy");
  }
  const expiry = leaseExpiry(clock, sent, granted);
  if (expiry - minValidity <= clock.now()) throw new Unavailable("the lease had expired, or was about to, when the grant arrived");
  const holdEnd = granted.holdFor && leaseExpiry(clock, sent, { ...granted, validity: granted.holdFor });
  return { lockId, token, slot, expiry, holdEnd };
}
