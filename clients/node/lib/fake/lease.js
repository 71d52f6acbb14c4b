// One client's hold on a lease of the test double, in place of the worker thread's renewer.

import { Invalid } from "../errors.js";
import { HeldLock } from "../held-lock.js";
import { nextIteration } from "./alarms.js";
import { slotName } from "./keys.js";

/** @import { BackendLease, LockSpec } from "../types.js" */
/** @import { Entry, FakeLocks } from "./locks.js" */

/** @implements {BackendLease} */
export class FakeLease {
  #locks;
  #entry;
  #notice;
  #ttl;
  #onForget;
  /** The time at which the lease expires, or `Infinity` while it is being renewed. */
  #expiry = Infinity;
  #maxHoldEnd;
  #isLost = false;
  #isReleased = false;
  #cancelLoss = () => {};
  #cancelMaxHold;

  /**
   * @param {FakeLocks} locks
   * @param {Entry} entry
   * @param {LockSpec} spec the options of the acquire or attach call
   * @param {() => void} onForget called when the client no longer holds the lease
   */
  constructor(locks, entry, spec, onForget) {
    this.#locks = locks;
    this.#entry = entry;
    this.#notice = spec.notice;
    this.#ttl = Math.min(spec.ttl, locks.limits.maxTtl);
    this.#onForget = onForget;
    this.#maxHoldEnd = Date.now() + spec.atMostFor;
    const isAttached = spec !== entry.spec;
    this.name = isAttached ? slotName(entry.spec.name, entry.slot) : spec.name;
    this.slot = isAttached ? 0 : entry.slot;
    this.token = entry.token;
    this.held = new HeldLock(spec, this);
    entry.holders.add(this);
    this.#scheduleEnd();
    this.#cancelMaxHold = locks.alarms.at(this.#maxHoldEnd, () => {
      this.#signalLoss();
      this.#release(false);
    });
  }

  get deadline() { return this; }

  get isLost() {
    this.#locks.alarms.catchUp();
    return this.#isLost;
  }

  get left() { return Math.max(0, Math.min(this.#ttl, Math.min(this.#expiry, this.#maxHoldEnd) - Date.now())); }

  /** Marks the lease as lost, which ends its renewal. */
  lose() {
    this.#isLost = true;
    this.setRenewed(false);
  }

  /**
   * Stops or resumes the renewal. The last renewal counts as having happened just before a stop.
   * @param {boolean} isRenewed
   */
  setRenewed(isRenewed) {
    this.#expiry = isRenewed && !this.#isLost ? Infinity : Math.min(this.#expiry, Date.now() + this.#ttl);
    this.#scheduleEnd();
  }

  /** Signals that the service no longer stores the lease. */
  onEnded() {
    this.#expiry = -Infinity;
    this.held.lose("the fake service ended it");
  }

  /** @param {boolean} failed */
  async release(failed) {
    this.#locks.alarms.catchUp();
    const wasHeld = this.#release(failed);
    // Yield like a real request, so that a `lead` loop cannot starve the event loop.
    await nextIteration();
    this.#locks.connect();
    return wasHeld;
  }

  async downgrade() {
    this.#locks.connect();
    const { shared, subtree } = this.#entry.spec;
    if (shared || subtree) throw new Invalid("only an exclusive lease can be downgraded, but this one was acquired with `shared` or `subtree`");
    this.#locks.downgrade(this.#entry);
  }

  async detach() {
    this.setRenewed(false);
    this.#forget();
    return this.#entry.lockId;
  }

  /** @param {boolean} failed */
  #release(failed) {
    if (this.#isReleased) return false;
    this.#isReleased = true;
    this.#forget();
    return this.#locks.release(this.#entry, !failed);
  }

  #forget() {
    this.#entry.holders.delete(this);
    this.#cancelLoss();
    this.#cancelMaxHold();
    this.#onForget();
  }

  /** Schedules the loss signal, and the expiry of the lease unless another client renews it. */
  #scheduleEnd() {
    const { alarms } = this.#locks;
    this.#cancelLoss();
    if (!this.#isLost) this.#cancelLoss = alarms.at(Math.min(this.#expiry, this.#maxHoldEnd) - this.#notice, () => this.#signalLoss());
    this.#locks.expireAt(this.#entry, Math.max(...[...this.#entry.holders].map((holder) => holder.#expiry)));
  }

  #signalLoss() {
    this.held.lose(this.#maxHoldEnd <= this.#expiry ? "it is reaching its maximum hold (atMostFor)" : "the fake service was unavailable");
  }
}
