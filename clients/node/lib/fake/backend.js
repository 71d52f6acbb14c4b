// Serves one client of the test double, in place of the worker thread.

import { Invalid, closedError, notAttachedError } from "../errors.js";
import { FixedLease } from "../fixed-lease.js";
import { FakeLease } from "./lease.js";
import { MIN_TTL, checkName, checkRange, checkReason, checkRequest } from "./limits.js";
import { LOCK_ID_PREFIX } from "./locks.js";
import { fakeStoredLease } from "./stored-lease.js";

/** @import { HeldLock } from "../held-lock.js" */
/** @import { Backend, FixedLeaseObserver, LockSpec } from "../types.js" */
/** @import { Entry, FakeLocks, Waiter } from "./locks.js" */

/** @implements {Backend} */
export class FakeBackend {
  #locks;
  /** @type {Set<HeldLock>} */
  #leases = new Set();
  /** @type {Map<FixedLease, FixedLeaseObserver>} */
  #fixedLeases = new Map();
  /** @type {Set<Waiter>} */
  #waiters = new Set();

  /** @param {FakeLocks} locks */
  constructor(locks) {
    this.#locks = locks;
  }

  /** @type {Backend["lock"]} */
  lock(spec, signal) {
    return this.#acquire(spec, (entry) => this.#addLease(spec, entry), signal);
  }

  /** @type {Backend["lockFixed"]} */
  lockFixed(spec, { onLost, onEnded }) {
    return this.#acquire(spec, (entry) => {
      /** @type {FixedLeaseObserver} */
      const observer = { onLost, onEnded: () => this.#fixedLeases.delete(lease) && onEnded() };
      const lease = new FixedLease(fakeStoredLease(this.#locks, entry), spec.firstTtl, observer);
      this.#fixedLeases.set(lease, observer);
      return {
        token: entry.token,
        validFor: () => lease.validUntil - Date.now(),
        extend: (duration) => lease.extend(duration),
        release: async () => this.#fixedLeases.delete(lease) && lease.release(),
      };
    });
  }

  /** @type {<T>(spec: LockSpec, hold: (entry: Entry) => T, signal?: AbortSignal) => Promise<T>} */
  async #acquire(spec, hold, signal) {
    signal?.throwIfAborted();
    const locks = this.#locks;
    locks.connect();
    checkRequest(spec, locks.limits);
    return new Promise((resolve, reject) => {
      const stop = () => {
        cancelTimeout();
        this.#waiters.delete(waiter);
        signal?.removeEventListener("abort", cancel);
      };
      /** @type {Waiter} */
      const waiter = {
        spec,
        onGrant: (entry) => {
          stop();
          resolve(hold(entry));
        },
        onFailure: (error) => {
          stop();
          reject(error);
        },
      };
      const cancel = () => locks.fail([waiter], () => signal?.reason);
      const cancelTimeout = locks.alarms.at(Date.now() + spec.wait, () => locks.refuse(waiter), true);
      this.#waiters.add(waiter);
      signal?.addEventListener("abort", cancel);
      locks.enqueue(waiter);
      if (spec.wait === 0) locks.refuse(waiter);
    });
  }

  /** @type {Backend["attach"]} */
  async attach(lockId, spec) {
    this.#locks.connect();
    if (!lockId.startsWith(LOCK_ID_PREFIX)) throw new Invalid("the lock ID is malformed; pass the string to which `detach` resolved");
    const entry = this.#locks.findLease(lockId);
    if (!entry) throw notAttachedError();
    checkRange("ttl", Math.round(spec.ttl), MIN_TTL, Infinity);
    return this.#addLease(spec, entry);
  }

  /** @type {Backend["leader"]} */
  async leader(name) {
    this.#locks.connect();
    checkName(name);
    const holder = this.#locks.holderOf(name);
    return holder ? holder.spec.owner ?? "" : null;
  }

  /** @type {Backend["revoke"]} */
  async revoke({ name, reason, ownerSuffix = "" }) {
    this.#locks.connect();
    checkName(name);
    checkReason(reason);

    const holders = this.#locks.holdersOf(name).filter(({ spec }) => (spec.owner ?? "").endsWith(ownerSuffix));
    for (const entry of holders) this.#locks.revokeName(entry, name);
    return holders.length > 0;
  }

  async close() {
    this.#locks.fail([...this.#waiters], closedError);
    await Promise.all([...this.#leases].map((lease) => lease.shutDown()));
    for (const [lease, observer] of this.#fixedLeases) {
      lease.stop();
      observer.onLost("the client was closed");
      observer.onEnded();
    }
  }

  /** @type {(spec: LockSpec, entry: Entry) => HeldLock} */
  #addLease(spec, entry) {
    /** @type {HeldLock} */
    const held = new FakeLease(this.#locks, entry, spec, () => this.#leases.delete(held)).held;
    this.#leases.add(held);
    return held;
  }
}
