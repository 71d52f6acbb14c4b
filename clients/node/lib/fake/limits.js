// Rejects the requests that a proxy rejects.

import { Invalid, sanitize } from "../errors.js";
import { checkKeys } from "../options.js";
import { claimsOf, isPath, namesOf } from "./keys.js";

/** @import { LockSpec } from "../types.js" */

const DAY = 86_400_000;
/** The shortest TTL and long hold, in milliseconds. */
export const MIN_TTL = 10;
/** The default and the allowed range of each limit in a proxy's configuration, in milliseconds. */
const SETTINGS = {
  maxTtl: { initial: 300_000, min: MIN_TTL, max: 3_600_000 },
  maxHold: { initial: 35 * DAY, min: 0, max: 400 * DAY },
};
const MAX_BYTES = { name: 512, semaphore: 508, owner: 128, reason: 256, keys: 16 << 10 };
const MAX_SLOTS = 1_000;
const MAX_NAMES = 64;
const MAX_KEYS = 256;

/** @typedef {Record<keyof typeof SETTINGS, number>} Limits */

/** @type {(isValid: unknown, message: string) => void} */
function check(isValid, message) {
  if (!isValid) throw new Invalid(message);
}

/** @type {(what: string, value: number, min: number, max: number, setting?: string) => void} */
export function checkRange(what, value, min, max, setting) {
  const isInRange = typeof value === "number" && value >= min && value <= max;
  check(isInRange, `${what} is ${sanitize(value)}; the allowed range is ${min} to ${max}${setting ? ` (${setting})` : ""}`);
}

/** @type {(what: string, text: unknown, maxBytes: number) => void} */
function checkText(what, text, maxBytes) {
  if (typeof text !== "string") throw new Invalid(`${what} must be a string`);
  check(Buffer.byteLength(text) <= maxBytes, `${what} has ${Buffer.byteLength(text)} bytes; the maximum is ${maxBytes}`);
  check(!/[\p{Cc}\p{Cs}]/u.test(text), `${what} "${sanitize(text)}" must be valid Unicode without control characters`);
}

/** @param {string} name */
export function checkName(name) {
  checkText("the lock name", name, MAX_BYTES.name);
  check(name, "the lock name must not be empty");
  check(!name.startsWith("redlockd:"), `the lock name "${sanitize(name)}" must not start with the reserved prefix \`redlockd:\``);
}

/** @param {string} reason */
export const checkReason = (reason) => checkText("the reason", reason, MAX_BYTES.reason);

/** @type {(options: Partial<Limits>) => Limits} */
export function limitsFrom(options) {
  checkKeys(options, Object.keys(SETTINGS), "{ maxTtl: 600_000 }");
  const { maxTtl = SETTINGS.maxTtl.initial, maxHold = SETTINGS.maxHold.initial } = options;
  checkRange("maxTtl", maxTtl, SETTINGS.maxTtl.min, SETTINGS.maxTtl.max);
  checkRange("maxHold", maxHold, SETTINGS.maxHold.min, SETTINGS.maxHold.max);
  return { maxTtl, maxHold };
}

/** @param {LockSpec} spec */
function checkNames(spec) {
  check(Array.isArray(spec.and ?? []), "`and` must be an array of lock names");
  const names = namesOf(spec);
  check(names.length <= MAX_NAMES, `the request has ${names.length} lock names; the maximum is ${MAX_NAMES}`);
  for (const [index, name] of names.entries()) {
    checkName(name);
    check(names.indexOf(name) === index, `"${sanitize(name)}" appears twice among the lock names; list each name only once`);
    check(!spec.subtree || isPath(name), `"${sanitize(name)}" is not a path; \`subtree\` requires a lock name such as //a/b`);
  }
  const keys = claimsOf(spec, 0).map(({ key }) => key);
  const bytes = Buffer.byteLength(keys.join(""));
  const size = `counting parent paths, the request needs ${keys.length} locks whose names total ${bytes} bytes`;
  check(keys.length <= MAX_KEYS && bytes <= MAX_BYTES.keys, `${size}; the limit is ${MAX_KEYS} locks and ${MAX_BYTES.keys} bytes`);
}

/** @param {LockSpec} spec */
function checkMode({ name, and, shared, subtree, slots }) {
  check(typeof (subtree ?? false) === "boolean", "subtree must be true or false");
  check(!(shared && subtree), "a subtree lock is always exclusive; omit `subtree` or `shared`");
  check(Number.isInteger(slots), "slots must be a whole number");
  if (slots === 0 || slots === 1) return;
  checkRange("slots", slots, 1, MAX_SLOTS);
  check(!shared && !subtree && !and?.length, "a semaphore cannot be `shared`, lock a `subtree` or have more names; omit `slots` or that option");
  checkText("the name of a semaphore", name, MAX_BYTES.semaphore);
}

/** @type {(spec: LockSpec, limits: Limits) => void} */
export function checkRequest(spec, { maxTtl, maxHold }) {
  checkRange("ttl", Math.round(spec.ttl), MIN_TTL, maxTtl, "limits.max_ttl");
  if (spec.firstTtl > maxTtl && spec.atMostEvery) checkRange("atMostEvery", spec.atMostEvery, MIN_TTL, maxHold, "limits.max_hold");
  checkMode(spec);
  checkNames(spec);
  checkText("the owner", spec.owner ?? "", MAX_BYTES.owner);
  check(!spec.owner?.includes(";"), `the owner "${sanitize(spec.owner)}" must not contain a semicolon`);
  checkReason(spec.reason ?? "");
}
