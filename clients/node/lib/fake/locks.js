// The lock table and the wait queue of the test double, which stand in for the proxy and its nodes.

import { Unavailable, contendedError } from "../errors.js";
import { Alarms, nextIteration } from "./alarms.js";
import { claimsOf, namesOf, slotName } from "./keys.js";

/** @import { LockSpec } from "../types.js" */
/** @import { Claim } from "./keys.js" */
/** @import { FakeLease } from "./lease.js" */
/** @import { Limits } from "./limits.js" */

/**
 * A lease, or the hold that remains after it has ended. Times are on the wall clock.
 * @typedef {object} Entry
 * @property {LockSpec} spec
 * @property {Claim[]} claims
 * @property {string} lockId
 * @property {number | null} token
 * @property {number} slot
 * @property {number} holdUntil the end of the `atMostEvery` period
 * @property {number} expiry the end of the lease, or `Infinity` while it is being renewed
 * @property {boolean} isLease false once only the hold remains
 * @property {Set<FakeLease>} holders the clients that renew the lease or have yet to release it
 * @property {() => void} cancelExpiry
 */

/**
 * A request in the wait queue.
 * @typedef {object} Waiter
 * @property {LockSpec} spec
 * @property {(entry: Entry) => void} onGrant
 * @property {(error: unknown) => void} onFailure
 * @property {Claim} [blockedAt] the first key that its latest attempt could not take
 */

export const LOCK_ID_PREFIX = "fake-";

const unavailableError = () => new Unavailable("the fake service is unavailable; set `isAvailable` to true");
const noTokenError = () =>
  new Unavailable("the fake service issues no fencing tokens; set `issuesTokens` to true, or use the option `bestEffortToken`");

export class FakeLocks {
  alarms = new Alarms();
  issuesTokens = true;
  #isAvailable = true;
  /** @type {Set<Entry>} */
  #entries = new Set();
  /**
   * The entries that hold each key, and whether each one shares it.
   * @type {Map<string, Map<Entry, boolean>>}
   */
  #keys = new Map();
  /**
   * The waiting requests, in order of arrival.
   * @type {Set<Waiter>}
   */
  #waiters = new Set();
  #grants = 0;

  /** @param {Limits} limits */
  constructor(limits) {
    this.limits = limits;
  }

  get isAvailable() { return this.#isAvailable; }

  set isAvailable(value) {
    this.alarms.catchUp();
    this.#isAvailable = value;
    for (const { holders } of this.#entries) for (const holder of holders) holder.setRenewed(value);
    if (!value) this.fail([...this.#waiters], unavailableError);
  }

  /** Starts a call: applies the time that has passed, and throws `Unavailable` during an outage. */
  connect() {
    this.alarms.catchUp();
    if (!this.#isAvailable) throw unavailableError();
  }

  /** @param {string} lockId */
  findLease(lockId) {
    return [...this.#entries].find((entry) => entry.lockId === lockId && entry.isLease);
  }

  /**
   * Returns the entry that holds a key. Of several shared holders, returns the latest.
   * @param {string} key
   */
  holderOf(key) {
    return this.holdersOf(key).at(-1);
  }

  /** @param {string} key */
  holdersOf(key) {
    return [...this.#keys.get(key)?.keys() ?? []];
  }

  /**
   * Returns the entries on a name: those on any of its slots, and a subtree lock above it.
   * @param {string} name
   */
  covering(name) {
    this.alarms.catchUp();
    return [...this.#entries].filter(({ spec, slot }) => namesOf(spec).some((own) =>
      own === name || slotName(own, slot) === name || (spec.subtree && name.startsWith(`${own}/`))));
  }

  /**
   * Adds a request to the wait queue, and grants it at once if possible.
   * @param {Waiter} waiter
   */
  enqueue(waiter) {
    this.#waiters.add(waiter);
    this.#serveWaiters();
  }

  /**
   * Fails a request with `Contended`, unless it has left the wait queue.
   * @param {Waiter} waiter
   */
  refuse(waiter) {
    this.fail([waiter], () => this.#contended(waiter.spec, /** @type {Claim} */ (waiter.blockedAt)));
  }

  /**
   * Removes requests from the wait queue, and fails those that were still in it.
   * @type {(waiters: Waiter[], error: () => unknown) => void}
   */
  fail(waiters, error) {
    const failures = waiters.filter((waiter) => this.#waiters.delete(waiter)).map((waiter) => ({ waiter, error: error() }));
    if (failures.length > 0) this.#serveWaiters();
    for (const { waiter, error } of failures) waiter.onFailure(error);
  }

  /**
   * Ends a lease at a time, or never. Its hold remains, as it does after a crash.
   * @type {(entry: Entry, instant: number) => void}
   */
  expireAt(entry, instant) {
    if (!entry.isLease) return;
    entry.cancelExpiry();
    entry.expiry = instant;
    entry.cancelExpiry = this.alarms.at(instant, () => this.release(entry, true));
  }

  /**
   * Ends a lease, and returns whether it was held. The hold of an expired lease can still be ended.
   * @type {(entry: Entry, keepsHold: boolean) => boolean}
   */
  release(entry, keepsHold) {
    const wasHeld = entry.isLease;
    keepsHold &&= entry.holdUntil > Date.now();
    if (!wasHeld && (keepsHold || !this.#entries.has(entry))) return false;
    this.#endLease(entry);
    const remove = () => {
      this.#remove(entry);
      this.#serveWaiters();
    };
    if (!keepsHold) {
      remove();
    } else {
      // A hold blocks only its own name, and not a subtree lock above it.
      this.#setClaims(entry, entry.claims.filter(({ isShared }) => !isShared));
      entry.cancelExpiry = this.alarms.at(entry.holdUntil, remove);
      this.#serveWaiters();
    }
    return wasHeld;
  }

  /** @param {Entry} entry */
  downgrade(entry) {
    this.#setClaims(entry, entry.claims.map((claim) => ({ ...claim, isShared: true })));
    this.#serveWaiters();
  }

  /**
   * Ends a lease and its hold. Waiters follow later, so that the holders can react to their signals.
   * @param {Entry} entry
   */
  revoke(entry) {
    this.#endLease(entry);
    this.#remove(entry);
    nextIteration().then(() => this.#serveWaiters());
  }

  /**
   * Ends a lease and frees one of its names. The others stay locked until its release or expiry.
   * @type {(entry: Entry, revoked: string) => void}
   */
  revokeName(entry, revoked) {
    const [name, ...and] = namesOf(entry.spec).filter((own) => own !== revoked);
    if (!entry.spec.and?.length) return this.revoke(entry);

    this.#endLease(entry);
    entry.spec = { ...entry.spec, name, and };
    this.#setClaims(entry, claimsOf(entry.spec, entry.slot));
    if (entry.expiry === Infinity) entry.expiry = Date.now() + entry.spec.ttl;
    entry.cancelExpiry = this.alarms.at(entry.expiry, () => this.release(entry, false));
    nextIteration().then(() => this.#serveWaiters());
  }

  /** @param {Entry} entry */
  #endLease(entry) {
    entry.isLease = false;
    entry.cancelExpiry();
    for (const holder of entry.holders) holder.onEnded();
  }

  /** @param {Entry} entry */
  #remove(entry) {
    this.#setClaims(entry, []);
    this.#entries.delete(entry);
  }

  /** @type {(entry: Entry, claims: Claim[]) => void} */
  #setClaims(entry, claims) {
    for (const { key } of entry.claims) {
      this.#keys.get(key)?.delete(entry);
      if (this.#keys.get(key)?.size === 0) this.#keys.delete(key);
    }
    entry.claims = claims;
    for (const { key, isShared } of claims) this.#keys.set(key, (this.#keys.get(key) ?? new Map()).set(entry, isShared));
  }

  /** Grants every waiting request that conflicts with no holder and no earlier waiter. */
  #serveWaiters() {
    /**
     * The keys that earlier waiters have taken or wait for, and whether they share them.
     * @type {Map<string, boolean>}
     */
    const reserved = new Map();
    /** @type {(claim: Claim) => boolean} */
    const isBlocked = ({ key, isShared }) =>
      [reserved.get(key), this.#keys.get(key)?.values().next().value].some((other) => other !== undefined && !(other && isShared));
    for (const waiter of this.#waiters) {
      const { spec } = waiter;
      let slot = 0;
      while (slot < Math.max(spec.slots, 1) && claimsOf(spec, slot).some(isBlocked)) slot++;
      if (slot < Math.max(spec.slots, 1)) {
        this.#waiters.delete(waiter);
        if (this.issuesTokens || spec.bestEffortToken) waiter.onGrant(this.#add(spec, slot));
        else waiter.onFailure(noTokenError());
        continue;
      }
      const claims = claimsOf(spec, 0);
      const blocked = claims.findIndex(isBlocked);
      waiter.blockedAt = claims[blocked];
      for (const { key, isShared } of claims.slice(0, blocked + 1)) reserved.set(key, isShared && (reserved.get(key) ?? true));
    }
  }

  /** @type {(spec: LockSpec, slot: number) => Entry} */
  #add(spec, slot) {
    const lockId = LOCK_ID_PREFIX + ++this.#grants;
    const token = this.issuesTokens ? this.#grants : null;
    const holdUntil = spec.atMostEvery ? Date.now() + spec.atMostEvery : -Infinity;
    /** @type {Entry} */
    const entry = { spec, claims: [], lockId, token, slot, holdUntil, expiry: Infinity, isLease: true, holders: new Set(), cancelExpiry() {} };
    this.#entries.add(entry);
    this.#setClaims(entry, claimsOf(spec, slot));
    return entry;
  }

  /** @type {(spec: LockSpec, claim: Claim) => Error} */
  #contended(spec, { key, name }) {
    const holder = this.holderOf(key);
    const left = (holder?.holdUntil ?? 0) - Date.now();
    // While its lease lasts, a hold is visible only if it is a long hold.
    const isHold = holder && left > 0 && (!holder.isLease || holder.spec.firstTtl > this.limits.maxTtl);
    return contendedError({
      name,
      owner: holder?.spec.owner ?? "",
      retryAfter: isHold ? left : Math.max(left, (holder?.spec ?? spec).ttl),
      reason: (isHold && holder.spec.reason) || "",
      holdLeft: isHold ? left : null,
    });
  }
}
