// The worker's side of direct calls. It takes over each lease that the main thread does not release
// soon, without any help from that thread, whose event loop may be blocked.

import { CALL_TIMEOUT } from "../proxy.js";
import { STATE } from "./ownership.js";

/** @import { DeadlineCell } from "../deadline.js" */
/** @import { Context, FirstAttempt, Grant, RenewalSpec } from "../types.js" */
/** @import { AnnouncedGrant, Announcement, LeasePage } from "./ownership.js" */

/** The interval between checks, and the age at which a held lease is taken, in milliseconds. */
const CHECK_INTERVAL = 25;
/** The age at which a sent release is repeated. A main thread that runs reports a timeout sooner. */
const RELEASE_TIMEOUT = CALL_TIMEOUT + 250;

/** @typedef {{ announcement: Announcement, page: LeasePage, receivedAt: number, grants?: AnnouncedGrant[] }} Entry */

/**
 * @typedef {object} Successor
 * @property {(id: number, spec: RenewalSpec, grant: Grant, cell: DeadlineCell) => void} hold
 * @property {(id: number, first: FirstAttempt) => void} release follows `hold` if a release is overdue
 */

export class DirectLeaseWatcher {
  #context;
  #successor;
  /** @type {Entry[]} */
  #entries = [];
  /** @type {LeasePage | undefined} */
  #page;

  /**
   * @param {Context} context
   * @param {Successor} successor
   */
  constructor(context, successor) {
    this.#context = context;
    this.#successor = successor;
  }

  /** @param {Announcement} announcement */
  watch(announcement) {
    const page = /** @type {LeasePage} */ (this.#page = announcement.page ?? this.#page);
    if (this.#entries.length === 0) setTimeout(() => this.#check(), CHECK_INTERVAL);
    this.#entries.push({ announcement, page, receivedAt: this.#context.clock.now() });
  }

  /**
   * Takes a lease at once, because the main thread has sent a task for it. Ignores other leases.
   * @param {number} id
   */
  claim(id) {
    for (const entry of this.#entries) {
      const { ids, start } = entry.announcement;
      const offset = ids.indexOf(id);
      if (offset >= 0 && Atomics.exchange(entry.page.states, start + offset, STATE.taken) < STATE.released) this.#hold(entry, offset);
    }
  }

  #check() {
    const now = this.#context.clock.now();
    this.#entries = this.#entries.filter((entry) => !this.#takeOverdue(entry, now - entry.receivedAt));
    if (this.#entries.length > 0) setTimeout(() => this.#check(), CHECK_INTERVAL);
  }

  /**
   * Takes the overdue leases of an entry. Returns whether the main thread has none of them left.
   * @type {(entry: Entry, age: number) => boolean}
   */
  #takeOverdue(entry, age) {
    const { ids, start, proxy } = entry.announcement;
    const { states } = entry.page;
    let isFinished = true;
    ids.forEach((id, offset) => {
      const state = Atomics.load(states, start + offset);
      if (state >= STATE.released) return;

      const isOverdue = age >= (state === STATE.releaseSent ? RELEASE_TIMEOUT : CHECK_INTERVAL);
      if (isOverdue && Atomics.compareExchange(states, start + offset, state, STATE.taken) === state) {
        this.#hold(entry, offset);
        if (state !== STATE.held) this.#successor.release(id, { proxy, mayHaveRun: state === STATE.releaseSent });
      } else {
        isFinished = false;
      }
    });
    return isFinished;
  }

  /** @type {(entry: Entry, offset: number) => void} */
  #hold(entry, offset) {
    const { ids, grants, proxy, sent, start } = entry.announcement;
    const [name, lockId, ttl, notice, expiry, isFixed] = (entry.grants ??= JSON.parse(grants))[offset];
    const spec = { ttl, notice, atMostEvery: 0, atMostFor: Infinity, isFixed };
    // Only the main thread needs the token.
    const grant = { name, lockId, token: null, slot: 0, sent, expiry, proxy: this.#context.proxies.at(proxy) };
    this.#successor.hold(ids[offset], spec, grant, { page: entry.page.deadlines, index: start + offset });
  }
}
