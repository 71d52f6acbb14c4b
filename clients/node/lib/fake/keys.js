// The keys that a request locks. They are those of a proxy, so the same requests conflict.

/** @import { LockSpec } from "../types.js" */

/**
 * A key that a request needs. `name` is the lock name that a refusal reports for it.
 * @typedef {{ key: string, name: string, isShared: boolean }} Claim
 */

/** The prefix of the key that represents all names below a path. */
const TREE_PREFIX = "redlockd:tree:";

/** @param {string} name */
export const isPath = (name) => /^\/(\/[^/]+)+$/.test(name);

/** @type {(spec: Pick<LockSpec, "name" | "and">) => string[]} */
export const namesOf = ({ name, and }) => [name, ...and ?? []];

/** @type {(name: string, slot: number) => string} */
export const slotName = (name, slot) => (slot === 0 ? name : `${name}#${slot}`);

/** @param {string} name */
function ancestors(name) {
  const parts = isPath(name) ? name.split("/") : [];
  return parts.slice(3).map((_, index) => parts.slice(0, index + 3).join("/"));
}

/**
 * Returns the keys of a request for one slot, in the order in which a waiter takes them.
 * @type {(spec: LockSpec, slot: number) => Claim[]}
 */
export function claimsOf(spec, slot) {
  /** @type {Map<string, Claim>} */
  const claims = new Map();
  /** @type {(prefix: string, name: string, isShared: boolean) => void} */
  const add = (prefix, name, isShared) => {
    const key = prefix + name;
    if (!isShared || !claims.has(key)) claims.set(key, { key, name, isShared });
  };
  for (const name of namesOf(spec)) {
    add("", slotName(name, slot), Boolean(spec.shared));
    for (const ancestor of ancestors(name)) add(spec.subtree ? "" : TREE_PREFIX, ancestor, true);
    if (spec.subtree) add(TREE_PREFIX, name, false);
  }
  return [...claims.values()].sort((one, other) => (one.key < other.key ? -1 : 1));
}
