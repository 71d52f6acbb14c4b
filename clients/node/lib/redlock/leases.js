// redlockd's side of the drop-in's locks. Like the library, it identifies a lock by its keys and value.

import { INTERNALS } from "../client.js";
import { Invalid, Lost, NotAllowed, lostError, sanitize } from "../errors.js";
import { fixedSpec } from "../fixed-lease.js";
import { RELEASED_BY_VALUE } from "../revoke.js";
import { ownerLabel } from "../settings.js";
import { sha256 } from "./names.js";
import { trackRelease } from "./pending-releases.js";
import { SEVERAL_RESOURCES_REMEDY, warnAboutLaterStages } from "./refusals.js";

/** @import { Client } from "../client.js" */
/** @import { FixedLeaseHandle } from "../types.js" */

/** @typedef {{ names: string[], value: string }} LockIdentity */

/**
 * @typedef {object} HeldLease
 * @property {FixedLeaseHandle} handle
 * @property {boolean} isLost
 * @property {{ expiration: number }} [lock] the latest `Lock` object, which a loss invalidates
 */

/**
 * The leases of this process until their ends. Any instance can extend or release them.
 * @type {Map<string, HeldLease>}
 */
const held = new Map();

/** The time that suffices to pass over proxies that refuse connections, in milliseconds. */
const FAILOVER_TIMEOUT = 100;

/** @param {LockIdentity} identity */
const keyOf = ({ names, value }) => `${value}\n${names.length === 1 ? names[0] : [...names].sort().join("\n")}`;

/** @param {string} value the lock's secret value, which the public owner label must not reveal */
const ownerSuffix = (value) => ` #${sha256(value).slice(0, 32)}`;

/**
 * Acquires a lease for `duration`. `onLost` is called if it has a `lock`, and may end before that time.
 * @param {Client} client
 * @param {LockIdentity} identity
 * @param {{ duration: number, wait: number, bestEffortToken?: boolean, onLost: (error: Error) => void }} options
 */
export async function acquireLease(client, identity, { duration, wait, bestEffortToken, onLost }) {
  const { backend, owner } = client[INTERNALS]();
  const { names, value } = identity;
  const key = keyOf(identity);
  let hasEnded = false;
  const observer = {
    onLost(/** @type {string} */ reason) {
      const lease = held.get(key);
      if (lease) lease.isLost = true;
      if (!lease?.lock) return;
      lease.lock.expiration = 0;
      onLost(lostError(names[0], reason, 0));
    },
    onEnded() {
      hasEnded = true;
      held.delete(key);
    },
  };

  try {
    const spec = fixedSpec(names, duration, wait, ownerLabel(owner, ownerSuffix(value)));
    spec.bestEffortToken = bestEffortToken;
    const handle = await backend.lockFixed(spec, observer);
    /** @type {HeldLease} */
    const lease = { handle, isLost: hasEnded, lock: undefined };
    if (!hasEnded) held.set(key, lease);
    return lease;
  } catch (error) {
    if (!(error instanceof Invalid) || names.length === 1) throw error;
    throw new Invalid(`${error.message}; ${SEVERAL_RESOURCES_REMEDY}`);
  }
}

/**
 * Returns a lease of this process, or throws `Lost`.
 * @param {LockIdentity} identity
 */
export function requireLease(identity) {
  const lease = held.get(keyOf(identity));
  if (lease) return lease;
  throw new Lost(`this process holds no lease of ${sanitize(identity.names[0])}; to extend a lock in another process, use \`detach\` and \`attach\``);
}

/**
 * Ends the lease of `value`, or any lease, for a stage that must also work without a proxy.
 * Resolves to whether it did. Rejects only with `NotAllowed`, if a denial may have left the lease.
 * @type {(client: Client, name: string, value?: string) => Promise<boolean>}
 */
export async function tryRevoke(client, name, value) {
  try {
    const holder = value === undefined ? { reason: "released by name" } : { reason: RELEASED_BY_VALUE, ownerSuffix: ownerSuffix(value) };
    return await client[INTERNALS]().backend.revoke({ name, retryFor: FAILOVER_TIMEOUT, ...holder });
  } catch (error) {
    if (!(error instanceof NotAllowed)) return false;
    // A proxy also denies the release of a free name, which is the usual case in this stage.
    const isFree = value === undefined && await client.leader(name).then((owner) => owner === null, () => false);
    if (!isFree) throw error;
    warnAboutLaterStages(error.message);
    return false;
  }
}

/**
 * Releases a lease of this or another process. Rejects with `Lost` if it had ended.
 * @type {(client: Client, identity: LockIdentity) => Promise<void>}
 */
export const releaseLease = (client, identity) => trackRelease(identity.names, endLease(client, identity));

/** @type {typeof releaseLease} */
async function endLease(client, identity) {
  const key = keyOf(identity);
  const lease = held.get(key);
  held.delete(key);

  const wasHeld = await (lease ? lease.handle.release() : revokeByValue(client, identity));
  if (!wasHeld) throw lostError(identity.names[0], "it had ended before its release", 0);
}

/** @type {(client: Client, identity: LockIdentity) => Promise<boolean>} */
async function revokeByValue(client, { names, value }) {
  const { backend } = client[INTERNALS]();
  const revocations = names.map((name) => backend.revoke({ name, reason: RELEASED_BY_VALUE, ownerSuffix: ownerSuffix(value) }));
  return (await Promise.all(revocations)).every(Boolean);
}
