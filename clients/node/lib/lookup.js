// Shares DNS lookups between connections, and falls back on the last answer. Node runs only two
// lookups at a time, in the thread pool that the program's own work can fill. A renewal that needs a
// new connection must not wait for those, nor fail during a DNS outage.

import dns from "node:dns";
import { isIP } from "node:net";

/** The age at which a pending lookup may be stuck and is no longer joined, in milliseconds. */
const MAX_JOIN_AGE = 500;
/** How long to wait for a lookup before using the last answer, in milliseconds. */
const REFRESH_TIMEOUT = 100;
/** The options with which `net.connect` would look up a host. */
const OPTIONS = { all: /** @type {const} */ (true), hints: process.platform === "win32" ? 0 : dns.ADDRCONFIG };

/**
 * The latest pending lookup of each host name.
 * @type {Map<string, { started: number, answer: Promise<dns.LookupAddress[]> }>}
 */
const pending = new Map();
/**
 * The last successful answer for each host name.
 * @type {Map<string, dns.LookupAddress[]>}
 */
const lastAnswers = new Map();
/**
 * The registered host names that were never looked up.
 * @type {Set<string>}
 */
const unresolved = new Set();

/**
 * Registers a proxy's host for `lookUpRegisteredHosts`.
 * @param {string} host
 */
export function registerHost(host) {
  if (!isIP(host)) unresolved.add(host);
}

/** Starts the first lookup of each proxy, so that a failover finds an answer. */
export function lookUpRegisteredHosts() {
  for (const host of unresolved) refresh(host).catch(() => {});
  unresolved.clear();
}

/**
 * Returns whether a host has a pending lookup and no earlier answer.
 * @param {string} host
 */
export const awaitsFirstAnswer = (host) => pending.has(host) && !lastAnswers.has(host);

/** @type {(host: string) => Promise<dns.LookupAddress[]>} */
async function refresh(host) {
  const started = performance.now();
  const latest = pending.get(host);
  if (latest && started - latest.started < MAX_JOIN_AGE) return latest.answer;

  /** @type {Promise<dns.LookupAddress[]>} */
  const answer = new Promise((resolve, reject) => dns.lookup(host, OPTIONS, (error, addresses) => {
    if (error) return reject(Object.assign(new Error(`the DNS lookup failed: ${error.message}`), { code: error.code }));
    lastAnswers.set(host, addresses);
    resolve(addresses);
  }));
  pending.set(host, { started, answer });
  try {
    return await answer;
  } finally {
    if (pending.get(host)?.answer === answer) pending.delete(host);
  }
}

/** @type {(host: string) => Promise<dns.LookupAddress[]>} */
async function resolveHost(host) {
  const refreshed = refresh(host);
  if (!lastAnswers.has(host)) return refreshed;

  await Promise.race([refreshed.catch(() => {}), new Promise((resolve) => setTimeout(resolve, REFRESH_TIMEOUT).unref())]);
  return lastAnswers.get(host) ?? refreshed;
}

/**
 * Resolves a host name like `dns.lookup`. Of the options, only `all` applies.
 * @type {import("node:net").LookupFunction}
 */
export function sharedLookup(host, { all }, callback) {
  resolveHost(host).then((addresses) => {
    if (all) callback(null, addresses);
    else callback(null, addresses[0].address, addresses[0].family);
  }, (error) => callback(error, []));
}
