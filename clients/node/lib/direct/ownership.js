// Records in shared memory which thread is responsible for a lease that the main thread acquired.
// A lease that is released at once thus costs the worker nothing.

/** The states of a lease. The main thread advances them in this order, until the worker takes it. */
export const STATE = { held: 0, releaseQueued: 1, releaseSent: 2, released: 3, taken: 4 };

export const LEASES_PER_PAGE = 256;

/**
 * The deadline cells and the states of some leases. Their positions are never reused.
 * @typedef {{ deadlines: BigInt64Array, states: Int8Array }} LeasePage
 */

/**
 * The grants of one response, as the worker receives them.
 * @typedef {object} Announcement
 * @property {number[]} ids the IDs of the calls
 * @property {string} grants a JSON array of `AnnouncedGrant`, which the worker rarely has to parse
 * @property {number} proxy the index of the proxy
 * @property {number} sent the time just before the request was sent
 * @property {number} start the position of the first lease in its page
 * @property {LeasePage} [page] omitted if it is that of the previous announcement
 */

/** @typedef {[name: string, lockId: string, ttl: number, notice: number, expiry: number, isFixed?: boolean]} AnnouncedGrant */

/** @returns {LeasePage} */
export function newLeasePage() {
  const buffer = new SharedArrayBuffer(LEASES_PER_PAGE * (BigInt64Array.BYTES_PER_ELEMENT + 1));
  const deadlines = new BigInt64Array(buffer, 0, LEASES_PER_PAGE);
  return { deadlines, states: new Int8Array(buffer, deadlines.byteLength) };
}

/**
 * Moves a lease to `state` from the one before. Returns false if the worker has taken the lease.
 * @type {(lease: { states: Int8Array, index: number }, state: number) => boolean}
 */
export const advance = ({ states, index }, state) => Atomics.compareExchange(states, index, state - 1, state) === state - 1;
