// The calls that node-redlock accepts, but redlockd refuses whatever its configuration.

import { MAX_TTL } from "../stored-lease.js";
import { warnOnce } from "../warn.js";

const MAX_RESOURCES = 64;
/** The highest `limits.max_hold`, in milliseconds. */
const MAX_HOLD = 400 * 86_400_000;

export const SEVERAL_RESOURCES_REMEDY = "lock at most 64 resources together, for at most `limits.max_ttl`, and then call `extend`";
export const CUSTOM_SCRIPTS = "redlockd cannot run custom Lua scripts; remove them, or use the options of `Client.lock`";
export const COPIED_EXTENSION = "a rebuilt `Lock` can be extended only in the process that acquired it; elsewhere, use `detach` and `attach`";

/**
 * Returns why no proxy would grant a lock on `count` distinct resources, if that is so.
 * @type {(count: number, duration: number) => string | undefined}
 */
export function findRefusal(count, duration) {
  if (count > MAX_RESOURCES) return `the lock has ${count} resources; ${SEVERAL_RESOURCES_REMEDY}`;
  if (duration > MAX_HOLD) return `the duration is ${duration} ms; pass at most the proxy's \`limits.max_hold\`, which cannot exceed 400 days`;
  if (count > 1 && duration > MAX_TTL) return `the lock has ${count} resources for ${duration} ms; ${SEVERAL_RESOURCES_REMEDY}`;
  return undefined;
}

/**
 * Warns in the stage `redis`, where the call still works.
 * @param {string} refusal
 */
export const warnAboutLaterStages = (refusal) => warnOnce(`this call will fail from the stage \`both\` on: ${refusal}`);
