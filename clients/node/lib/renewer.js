// The worker thread's state of a held lease, until it is released, detached or lost.
// `RenewalScheduler` sends the renewals, and this module applies their results.

import { Deadline, leaseExpiry } from "./deadline.js";
import { NotAllowed, Unavailable, lostError } from "./errors.js";
import { RETRY_TIMEOUT, backoff, describeFailure } from "./failover.js";
import { CALL_TIMEOUT } from "./proxy.js";
import { release } from "./release.js";
import { formatDuration } from "./response.js";

/** @import { DeadlineCell } from "./deadline.js" */
/** @import { RedlockProxy } from "./proxy.js" */
/** @import { Context, FirstAttempt, Grant, Message, RenewalSpec } from "./types.js" */

/**
 * @typedef {object} LeaseObserver
 * @property {(reason: string) => void} onLost called once if the lease is lost before its release
 * @property {(error: Error) => void} onError called for each failed renewal
 * @property {() => void} onMaxHold called when the lease reaches `atMostFor` and must be released
 */

const NO_TIMER = () => {};

export class LeaseRenewer {
  #context;
  #spec;
  #grant;
  #observer;
  /** The proxy that granted or last renewed the lease. */
  #proxy;
  /** The time at which the nodes may drop the lease. Unlike `deadline`, it ignores `atMostFor`. */
  #expiry;
  /** The time at which the lease reaches `atMostFor`, or `Infinity`. */
  #maxHoldEnd;
  /** The end of the `atMostEvery` period. */
  #minHoldEnd;
  /** The send time of the last successful renewal, or of the acquire request. */
  #renewedAt;
  /** The value of `#renewedAt` when the current attempt started. */
  #renewedAtBefore;
  /** The time for which the last regular renewal was scheduled. */
  #dueAt;
  /** @type {number | undefined} */
  #renewalBytes;
  #isStopped = false;
  /**
   * The last error from each proxy since the last successful renewal.
   * @type {Map<RedlockProxy, string> | undefined}
   */
  #failures;
  #cancelTimer = { renewal: NO_TIMER, end: NO_TIMER, maxHold: NO_TIMER };

  /**
   * @param {Context} context
   * @param {RenewalSpec} spec
   * @param {Grant} grant
   * @param {DeadlineCell} cell
   * @param {LeaseObserver} observer
   */
  constructor(context, spec, grant, cell, observer) {
    this.#context = context;
    this.#spec = spec;
    this.#grant = grant;
    this.#observer = observer;
    this.#proxy = grant.proxy;
    this.#expiry = grant.expiry;
    const now = context.clock.now();
    this.#maxHoldEnd = now + spec.atMostFor;
    this.#minHoldEnd = now + spec.atMostEvery;
    // The TTL starts after the wait, so the first renewal counts from there.
    this.#renewedAt = this.#renewedAtBefore = Math.min(Math.max(grant.sent, grant.expiry - spec.ttl), now);
    this.deadline = Deadline.from(context.clock, spec.notice, Math.min(this.#expiry, this.#maxHoldEnd), cell);
    this.#dueAt = this.#renewedAt + spec.ttl / 3;
    this.#cancelTimer.renewal = context.scheduler.schedule(this, this.#dueAt);
    this.#watchExpiry();
    if (spec.atMostFor === Infinity) return;
    this.#cancelTimer.maxHold = context.timers.at(this.#maxHoldEnd, () => {
      this.#expire();
      observer.onMaxHold();
    });
  }

  get ttl() { return this.#spec.ttl; }

  /** Whether the lease must still be renewed. */
  get isActive() { return !this.#isStopped && !this.deadline.isLost; }

  /** Whether the lease has been renewed since the current attempt started. */
  get wasRenewed() { return this.#renewedAt > this.#renewedAtBefore; }

  /** The request that renews the lease. It contains the secret lock ID. */
  get renewal() { return { lockId: this.#grant.lockId, ttl: formatDuration(this.#spec.ttl) }; }

  /** The size of `renewal` in JSON. */
  get renewalBytes() { return (this.#renewalBytes ??= Buffer.byteLength(JSON.stringify(this.renewal))); }

  /**
   * Releases the lease and resolves to whether it was held.
   * @param {boolean} failed whether to skip the minimum hold
   * @param {FirstAttempt} [previous] the main thread's attempt
   */
  release(failed, previous) {
    const minHoldUntil = failed ? 0 : this.#minHoldEnd;
    const times = { expiry: this.#expiry, periodEnd: this.#minHoldEnd, minHoldUntil };
    return release(this.#context, { name: this.#grant.name, lockId: this.detach(), first: this.#proxy, ...times }, previous);
  }

  /** Stops all timers without releasing the lease, and returns its lock ID. */
  detach() {
    this.#stop();
    this.#cancelTimer.maxHold();
    return this.#grant.lockId;
  }

  /** Makes the lease shared. Rejects with `Lost` if it has ended. */
  async downgrade() {
    const { clock, proxies, semaphores } = this.#context;
    const until = Math.min(clock.now() + RETRY_TIMEOUT, this.deadline.lostAt);
    await proxies.retry(async (proxy) => {
      if (this.isActive) {
        const { sent, response } = await proxy.call("Renew", { ...this.renewal, downgrade: true });
        this.applyResult(proxy, sent, response);
      }
      if (!this.isActive) throw lostError(this.#grant.name, "it ended before the downgrade", 0);
    }, { semaphore: semaphores.calls, first: this.#proxy, until });
  }

  /**
   * Records the start of an attempt. Returns its timeout, which leaves time to try the next proxy.
   * @param {number} now
   */
  startAttempt(now) {
    this.#renewedAtBefore = this.#renewedAt;
    return Math.min(CALL_TIMEOUT, (this.#expiry - this.#spec.notice - now) / 2);
  }

  /**
   * Schedules the next renewal after an attempt, or a retry if the attempt did not renew the lease.
   * @param {RedlockProxy} proxy
   */
  finishAttempt(proxy) {
    if (this.#isStopped) return;
    const { clock, proxies, scheduler } = this.#context;
    const { ttl, notice } = this.#spec;
    if (this.wasRenewed) {
      // The proxy shortens renewals after an operator has lowered the maximum TTL.
      const delay = Math.min(ttl / 3, (this.#expiry - notice - this.#renewedAt) * 2 / 3);
      // An outage ends for all leases at once. They return to their old rhythm, or they would be
      // renewed in one burst from then on.
      const lateness = Math.max(this.#renewedAt - this.#dueAt, 0) % (ttl / 3);
      this.#dueAt = this.#renewedAt + Math.min(delay, ttl / 3 - lateness);
      this.#cancelTimer.renewal = scheduler.schedule(this, this.#dueAt);
    } else {
      proxies.markFailed(proxy);
      this.#cancelTimer.renewal = scheduler.scheduleRetry(this, clock.now() + Math.min(backoff(), ttl / 20));
    }
  }

  /**
   * Applies the result of a renewal. Throws, and leaves the lease unchanged, if it is malformed.
   * @type {(proxy: RedlockProxy, sent: number, result: Message) => void}
   */
  applyResult(proxy, sent, { renewed, lost }) {
    const { clock } = this.#context;
    if (renewed) {
      const expiry = leaseExpiry(clock, sent, renewed);
      if (!this.deadline.isLost) this.#expiry = Math.max(this.#expiry, expiry);
      this.deadline.extend(Math.min(expiry, this.#maxHoldEnd));
      this.#renewedAt = Math.max(this.#renewedAt, sent);
      this.#proxy = proxy;
      this.#failures = undefined;
      // Move the timer now, so that it does not wake the thread at the old deadline.
      if (!this.#isStopped) this.#watchExpiry();
    } else if (!lost) {
      throw new Unavailable("the renewal response has no outcome; check that the address is a redlockd proxy");
    } else if (!this.#isStopped) {
      this.#expiry = Math.min(this.#expiry, leaseExpiry(clock, sent, lost));
      this.deadline.lose(this.#expiry);
      this.#lose(lost.revoked ? "an operator revoked it" : "the nodes no longer store it");
    }
  }

  /** @type {(proxy: RedlockProxy, error: Error) => void} */
  reportFailure(proxy, error) {
    const failure = describeFailure(proxy, error);
    (this.#failures ??= new Map()).set(proxy, failure);
    if (!this.#isStopped) this.#observer.onError(error instanceof NotAllowed ? new NotAllowed(failure) : new Unavailable(failure));
  }

  #stop() {
    this.#isStopped = true;
    this.#cancelTimer.renewal();
    this.#cancelTimer.end();
  }

  #watchExpiry() {
    this.#cancelTimer.end();
    this.#cancelTimer.end = this.#context.timers.at(this.deadline.lostAt, () =>
      (this.deadline.isLost ? this.#expire() : this.#watchExpiry()));
  }

  #expire() {
    this.deadline.lose();
    const failures = this.#failures ? `: ${[...this.#failures.values()].join("; ")}` : "";
    this.#lose(this.#maxHoldEnd <= this.#expiry ? "it is reaching its maximum hold (atMostFor)" : `no proxy renewed it in time${failures}`);
  }

  /** @param {string} reason */
  #lose(reason) {
    if (this.#isStopped) return;
    this.#stop();
    this.#observer.onLost(reason);
  }
}
