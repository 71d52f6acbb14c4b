// Serves one client of the in-memory test double, in place of the worker thread.

import { setImmediate } from "node:timers/promises";

import { Contended, Unavailable, closedError, notAttachedError } from "./errors.js";
import { HeldLock } from "./held-lock.js";

/** @import { Entry, FakeLocks } from "./fake-locks.js" */
/** @import { Backend, LockSpec } from "./types.js" */

/** The longest delay that `setTimeout` accepts. */
const MAX_TIMER_DELAY = 2 ** 31 - 1;

/**
 * Calls `callback` after a delay of any length, and returns a function that cancels the call.
 * @type {(delay: number, callback: () => void, keepsAlive?: boolean) => () => void}
 */
function after(delay, callback, keepsAlive = false) {
  /** @type {NodeJS.Timeout} */
  let timer;
  const arm = (/** @type {number} */ left) => {
    timer = setTimeout(left > MAX_TIMER_DELAY ? () => arm(left - MAX_TIMER_DELAY) : callback, Math.min(left, MAX_TIMER_DELAY));
    if (!keepsAlive) timer.unref?.();
  };
  if (delay < Infinity || keepsAlive) arm(delay);
  return () => clearTimeout(timer);
}

/** @implements {Backend} */
export class FakeBackend {
  #locks;
  /** @type {Set<HeldLock>} */
  #leases = new Set();
  /**
   * The functions that reject this client's waiting requests.
   * @type {Set<(error: unknown) => void>}
   */
  #waits = new Set();

  /** @param {FakeLocks} locks */
  constructor(locks) {
    this.#locks = locks;
  }

  /** @type {Backend["lock"]} */
  async lock(spec, signal) {
    signal?.throwIfAborted();
    return new Promise((resolve, reject) => {
      const stop = () => {
        cancelTimeout();
        this.#waits.delete(fail);
        this.#locks.waiters.delete(attempt);
        signal?.removeEventListener("abort", cancel);
      };
      const fail = (/** @type {unknown} */ error) => {
        stop();
        reject(error);
      };
      const cancel = () => fail(signal?.reason);
      const attempt = (isLast = false) => {
        try {
          this.#checkAvailable();
          resolve(this.#addLease(spec, this.#locks.grant(spec)));
          stop();
        } catch (error) {
          if (isLast || !(error instanceof Contended)) fail(error);
        }
      };
      const cancelTimeout = after(spec.wait, () => attempt(true), true);
      this.#waits.add(fail);
      this.#locks.waiters.add(attempt);
      signal?.addEventListener("abort", cancel);
      attempt(spec.wait === 0);
    });
  }

  /** @type {Backend["attach"]} */
  async attach(lockId, spec) {
    this.#checkAvailable();
    const entry = [...this.#locks.entries].find((entry) => entry.lockId === lockId);
    if (!entry) throw notAttachedError();
    return this.#addLease(spec, entry);
  }

  /** @type {Backend["leader"]} */
  async leader(name) {
    this.#checkAvailable();
    return this.#locks.covering(name)[0]?.spec.owner ?? null;
  }

  async close() {
    for (const fail of this.#waits) fail(closedError());
    await Promise.all([...this.#leases].map((lease) => lease.shutDown()));
  }

  #checkAvailable() {
    if (!this.#locks.isAvailable) throw new Unavailable("the fake service is unavailable; set `isAvailable` to true");
  }

  /** @type {(spec: LockSpec, entry: Entry) => HeldLock} */
  #addLease(spec, entry) {
    const locks = this.#locks;
    const cancelTimers = [
      after(spec.atMostFor - spec.notice, () => lease.lose("it is reaching its maximum hold (atMostFor)", spec.notice)),
      after(spec.atMostFor, () => lease.release().catch(() => {})),
    ];
    const forget = () => {
      for (const cancel of cancelTimers) cancel();
      this.#leases.delete(lease);
    };
    const deadline = { isLost: false, left: spec.ttl, lose() {} };
    /** @type {HeldLock} */
    const lease = new HeldLock(spec, {
      name: entry.spec.name, token: entry.token, slot: entry.slot, deadline,
      release: async (failed) => {
        forget();
        const holdLeft = failed ? 0 : entry.holdUntil - Date.now();
        const wasHeld = locks.entries.has(entry) && !lease.signal.aborted;
        if (holdLeft > 0) after(holdLeft, () => locks.remove(entry));
        else locks.remove(entry);
        // Yield like a real request, so that a `lead` loop cannot starve the event loop.
        await setImmediate();
        this.#checkAvailable();
        return wasHeld;
      },
      downgrade: async () => {
        this.#checkAvailable();
        entry.spec = { ...entry.spec, shared: true };
        locks.notifyWaiters();
      },
      detach: async () => {
        forget();
        return entry.lockId;
      },
    });
    entry.onLost = () => {
      deadline.left = 0;
      lease.lose("the fake service ended it");
    };
    this.#leases.add(lease);
    return lease;
  }
}
