// Shares DNS lookups between connections, and falls back on the last answer. Node runs only two
// lookups at a time, in the thread pool that the program's own work can fill. A renewal that needs a
// new connection must not wait for those, nor fail during a DNS outage.

import dns from "node:dns";
import { isIP } from "node:net";

/** The age at which a pending lookup may be stuck and is no longer joined, in milliseconds. */
const MAX_JOIN_AGE = 500;
/** How long to wait for a lookup before using the last answer, in milliseconds. */
const REFRESH_TIMEOUT = 100;

/** @typedef {import("node:net").LookupFunction} LookupFunction */
/** @typedef {Parameters<Parameters<LookupFunction>[2]>} Answer */

/**
 * The latest pending lookup of each host name.
 * @type {Map<string, { started: number, answer: Promise<Answer> }>}
 */
const pending = new Map();
/**
 * The last successful answer for each host name.
 * @type {Map<string, Answer>}
 */
const lastAnswers = new Map();
/**
 * The registered host names that were never looked up.
 * @type {Set<string>}
 */
const unresolved = new Set();

/**
 * Has a proxy's host looked up with the first lookup of any host, so that a failover finds an answer.
 * @param {string} host
 */
export function registerHost(host) {
  if (!isIP(host)) unresolved.add(host);
}

/** @type {(host: string, options: dns.LookupOptions) => Promise<Answer>} */
async function refresh(host, options) {
  const started = performance.now();
  const latest = pending.get(host);
  if (latest && started - latest.started < MAX_JOIN_AGE) return latest.answer;

  /** @type {Promise<Answer>} */
  const answer = new Promise((resolve) => dns.lookup(host, options, (...result) => resolve(result)));
  pending.set(host, { started, answer });
  unresolved.delete(host);

  const result = await answer;
  if (pending.get(host)?.answer === answer) pending.delete(host);
  if (!result[0]) lastAnswers.set(host, result);
  return result;
}

/** @type {(host: string, options: dns.LookupOptions) => Promise<Answer>} */
async function resolveHost(host, options) {
  const refreshed = refresh(host, options);
  for (const other of unresolved) refresh(other, options).catch(() => {});
  if (!lastAnswers.has(host)) return refreshed;

  await Promise.race([refreshed, new Promise((resolve) => setTimeout(resolve, REFRESH_TIMEOUT).unref())]);
  return lastAnswers.get(host) ?? refreshed;
}

/**
 * Resolves a host name like `dns.lookup`. All callers must pass the same options.
 * @type {LookupFunction}
 */
export function sharedLookup(host, options, callback) {
  resolveHost(host, options).then((answer) => callback(...answer), (error) => callback(error, []));
}
