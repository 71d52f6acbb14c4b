// Validates the names and types of lock options and applies defaults. The proxy checks the ranges.

import { Invalid, sanitize } from "./errors.js";

/** @import { LockSpec } from "./types.js" */

const DEFAULT_TTL = 10_000;
const LOCK_OPTIONS = ["ttl", "wait", "owner", "shared", "and", "subtree", "slots", "atMostEvery", "atMostFor", "notice", "reason", "signal", "bestEffortToken"];
/** The options that each method of the client accepts. */
const METHOD_OPTIONS = {
  lock: LOCK_OPTIONS,
  using: [...LOCK_OPTIONS, "reentrant"],
  lead: [...LOCK_OPTIONS, "repeat"],
  attach: ["ttl", "notice", "atMostFor", "bestEffortToken"],
};
/** The margin for corrections of the nodes' clocks during `atMostEvery`, in milliseconds. */
const CLOCK_STEP_MARGIN = 20;

/**
 * Throws `Invalid` unless `options` is a plain object with only the `known` keys.
 * @param {object} options
 * @param {string[]} known
 * @param {string} example a valid value, for the error message
 */
export function checkKeys(options, known, example) {
  // Unlike a prototype comparison, this also accepts objects from another realm, as under Jest.
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new Invalid(`the options must be an object, such as ${example}`);
  }
  const unknown = Object.keys(options).find((key) => !known.includes(key));
  if (unknown !== undefined) throw new Invalid(`unknown option ${sanitize(unknown)}; the options are ${known.join(", ")}`);
}

/**
 * Throws `Invalid` unless an option is a boolean or absent.
 * @type {(key: string, value: unknown) => void}
 */
export function checkFlag(key, value) {
  if (value !== undefined && typeof value !== "boolean") throw new Invalid(`${key} must be true or false`);
}

/** @type {(method: keyof typeof METHOD_OPTIONS, options: Record<string, any>) => void} */
export function checkOptions(method, options) {
  if (options?.reentrant !== undefined && method !== "using") {
    throw new Invalid("reentrant requires a block that defines its scope; call `using` or `wrap`");
  }
  checkKeys(options, METHOD_OPTIONS[method], "{ ttl: 10_000 }");
  for (const key of ["ttl", "wait", "atMostEvery", "atMostFor", "notice"]) {
    const value = options[key];
    const isTime = typeof value === "number" && value >= 0 && (value < Infinity || key === "wait");
    if (value !== undefined && !isTime) throw new Invalid(`${key} must be a non-negative number of milliseconds`);
  }
  for (const key of ["reentrant", "repeat", "bestEffortToken"]) checkFlag(key, options[key]);
  if (options.atMostFor === 0) throw new Invalid("atMostFor must be greater than 0; omit it for an unlimited hold");
  if (options.signal && typeof options.signal.addEventListener !== "function") {
    throw new Invalid("signal must be an AbortSignal, such as `controller.signal`");
  }
  // The proxy would grant the lock and reject only the release, leaving the lock held.
  if (options.atMostEvery && (options.shared || options.and?.length || options.subtree)) {
    throw new Invalid("atMostEvery requires an exclusive lock on one name; omit `shared`, `and` and `subtree`");
  }
}

/**
 * Returns the validated options with defaults applied, in the form that the worker receives.
 * @type {(method: keyof typeof METHOD_OPTIONS, name: string, options: object, owner: string) => LockSpec}
 */
export function lockSpec(method, name, options, owner) {
  if (typeof name !== "string") throw new Invalid("the lock name must be a string");
  checkOptions(method, options);
  const given = /** @type {Partial<LockSpec>} */ ({ ...options });
  const { ttl = DEFAULT_TTL, wait = 0, slots = 1, atMostEvery = 0, atMostFor = Infinity, shared, and, subtree, reason, bestEffortToken } = given;
  const notice = Math.min(given.notice ?? Math.min(ttl / 20, 500), ttl / 2, atMostFor / 2);
  // The first TTL covers `atMostEvery` plus clock drift, in case this program crashes.
  const firstTtl = atMostEvery ? Math.max(ttl, Math.ceil(atMostEvery * 1.01 + CLOCK_STEP_MARGIN)) : ttl;
  if (given.owner !== undefined) owner = given.owner;
  return { name, owner, ttl, firstTtl, wait, notice, slots, atMostEvery, atMostFor, shared, and, subtree, reason, bestEffortToken };
}

/**
 * Converts a spec for sending to the worker. Cloning an array is faster than cloning an object.
 * @param {LockSpec} spec
 */
export const packSpec = ({ name, owner, ttl, firstTtl, wait, notice, slots, atMostEvery, atMostFor, shared, and, subtree, reason, bestEffortToken }) =>
  [name, owner, ttl, firstTtl, wait, notice, slots, atMostEvery, atMostFor, shared, and, subtree, reason, bestEffortToken];

/** @type {(packed: any[]) => LockSpec} */
export const unpackSpec = ([name, owner, ttl, firstTtl, wait, notice, slots, atMostEvery, atMostFor, shared, and, subtree, reason, bestEffortToken]) =>
  ({ name, owner, ttl, firstTtl, wait, notice, slots, atMostEvery, atMostFor, shared, and, subtree, reason, bestEffortToken });
