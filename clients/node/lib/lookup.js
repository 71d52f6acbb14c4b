// Shares DNS lookups between connections. Node runs only two lookups at a time, so a renewal that
// needs a new connection would otherwise queue behind one lookup for each waiting acquire.

import dns from "node:dns";

/** The age at which a pending lookup may be stuck and is no longer joined, in milliseconds. */
const MAX_JOIN_AGE = 500;

/** @typedef {import("node:net").LookupFunction} LookupFunction */

/**
 * The latest pending lookup of each host name.
 * @type {Map<string, { started: number, callbacks: Parameters<LookupFunction>[2][] }>}
 */
const pending = new Map();

/**
 * Resolves a host name like `dns.lookup`. All callers must pass the same options.
 * @type {LookupFunction}
 */
export function sharedLookup(host, options, callback) {
  const [latest, now] = [pending.get(host), performance.now()];
  if (latest && now - latest.started < MAX_JOIN_AGE) return void latest.callbacks.push(callback);
  const lookup = { started: now, callbacks: [callback] };
  pending.set(host, lookup);
  dns.lookup(host, options, (...result) => {
    if (pending.get(host) === lookup) pending.delete(host);
    for (const callback of lookup.callbacks) callback(...result);
  });
}
