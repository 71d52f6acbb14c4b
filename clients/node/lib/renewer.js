// Renews a held lease on the worker thread until it is released, detached or lost.

import { setTimeout as sleep } from "node:timers/promises";

import { Deadline, leaseExpiry } from "./deadline.js";
import { NotAllowed, Unavailable, lostError } from "./errors.js";
import { RETRY_TIMEOUT, backoff, describeFailure } from "./failover.js";
import { CALL_TIMEOUT } from "./proxy.js";
import { release } from "./release.js";
import { formatDuration } from "./response.js";

/** @import { RedlockProxy } from "./proxy.js" */
/** @import { Context, Grant, LockSpec } from "./types.js" */

/**
 * @typedef {object} LeaseObserver
 * @property {(reason: string) => void} onLost called once if the lease is lost before its release
 * @property {(error: Error) => void} onError called for each failed renewal
 * @property {() => void} onMaxHold called when the lease reaches `atMostFor` and must be released
 */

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
  /** The send time of the last successful renewal, or of the acquire request. */
  #renewedAt;
  #isStopped = false;
  #expiryReason = "no proxy renewed it in time";
  #cancelTimer = { renewal: () => {}, end: () => {}, maxHold: () => {} };

  /**
   * @param {Context} context
   * @param {LockSpec} spec
   * @param {Grant} grant
   * @param {LeaseObserver} observer
   */
  constructor(context, spec, grant, observer) {
    this.#context = context;
    this.#spec = spec;
    this.#grant = grant;
    this.#observer = observer;
    this.#proxy = grant.proxy;
    this.#expiry = grant.expiry;
    this.#maxHoldEnd = context.clock.now() + spec.atMostFor;
    this.#renewedAt = grant.sent;
    this.deadline = Deadline.from(context.clock, spec.notice, Math.min(this.#expiry, this.#maxHoldEnd));
    this.#scheduleRenewal(grant.sent + spec.ttl / 3);
    this.#watchExpiry();
    if (spec.atMostFor === Infinity) return;
    this.#cancelTimer.maxHold = context.timers.at(this.#maxHoldEnd, () => {
      this.#expire();
      observer.onMaxHold();
    });
  }

  /**
   * Releases the lease and resolves to whether it was held.
   * @param {boolean} failed whether to skip the minimum hold
   */
  async release(failed) {
    const minHoldUntil = failed ? 0 : this.#grant.sent + this.#spec.atMostEvery;
    return release(this.#context, { lockId: this.detach(), first: this.#proxy, until: this.#expiry, minHoldUntil });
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
      if (!this.#isStopped && !this.deadline.isLost) await this.#sendRenewal(proxy, true);
      if (this.#isStopped || this.deadline.isLost) throw lostError(this.#grant.name, "it ended before the downgrade", 0);
    }, { semaphore: semaphores.calls, first: this.#proxy, until });
  }

  #stop() {
    this.#isStopped = true;
    this.#cancelTimer.renewal();
    this.#cancelTimer.end();
  }

  #watchExpiry() {
    this.#cancelTimer.end = this.#context.timers.at(this.deadline.lostAt, () =>
      (this.deadline.isLost ? this.#expire() : this.#watchExpiry()));
  }

  #expire() {
    this.deadline.lose();
    this.#lose(this.#maxHoldEnd <= this.#expiry ? "it is reaching its maximum hold (atMostFor)" : this.#expiryReason);
  }

  /** @param {string} reason */
  #lose(reason) {
    if (this.#isStopped) return;
    this.#stop();
    this.#observer.onLost(reason);
  }

  /** @param {number} instant */
  #scheduleRenewal(instant) {
    this.#cancelTimer.renewal = this.#context.timers.at(instant, () => this.#renew());
  }

  async #renew() {
    const { clock, semaphores, proxies } = this.#context;
    const { ttl, notice } = this.#spec;
    const before = this.#renewedAt;
    const proxy = await semaphores.renewals.run(async () => {
      // Renewing a lost lease would block the next holder for another TTL.
      if (this.#isStopped || this.deadline.isLost) return undefined;
      const proxy = proxies.current;
      // Leave time to try the next proxy. A late response from this one is still accepted.
      const timeout = Math.min(CALL_TIMEOUT, (this.#expiry - notice - clock.now()) / 2);
      const stop = new AbortController();
      const renewal = this.#sendRenewal(proxy, false).catch((error) => this.#reportFailure(proxy, error));
      await Promise.race([renewal, sleep(timeout, undefined, { signal: stop.signal }).catch(() => {})]);
      stop.abort();
      return proxy;
    });
    if (!proxy || this.#isStopped) return;
    if (this.#renewedAt > before) {
      // The proxy shortens renewals after an operator has lowered the maximum TTL.
      const delay = Math.min(ttl / 3, (this.#expiry - notice - this.#renewedAt) * 2 / 3);
      return this.#scheduleRenewal(this.#renewedAt + delay);
    }
    proxies.markFailed(proxy);
    this.#scheduleRenewal(clock.now() + Math.min(backoff(), ttl / 20));
  }

  /**
   * Sends one renewal and applies its result. A rejection leaves the lease unchanged.
   * @param {RedlockProxy} proxy
   * @param {boolean} downgrade
   */
  async #sendRenewal(proxy, downgrade) {
    const { clock } = this.#context;
    const message = { lockId: this.#grant.lockId, ttl: formatDuration(this.#spec.ttl), ...(downgrade && { downgrade }) };
    const { sent, response } = await proxy.call("Renew", message);
    if (response.renewed) {
      const expiry = leaseExpiry(clock, sent, response.renewed);
      if (!this.deadline.isLost) this.#expiry = Math.max(this.#expiry, expiry);
      this.deadline.extend(Math.min(expiry, this.#maxHoldEnd));
      this.#renewedAt = Math.max(this.#renewedAt, sent);
      this.#proxy = proxy;
    } else if (!response.lost) {
      throw new Unavailable("the renewal response has no outcome; check that the address is a redlockd proxy");
    } else if (!this.#isStopped) {
      this.#expiry = Math.min(this.#expiry, leaseExpiry(clock, sent, response.lost));
      this.deadline.lose(this.#expiry);
      this.#lose(response.lost.revoked ? "an operator revoked it" : "the nodes no longer store it");
    }
  }

  /** @type {(proxy: RedlockProxy, error: Error) => void} */
  #reportFailure(proxy, error) {
    const failure = describeFailure(proxy, error);
    this.#expiryReason = `no proxy renewed it in time: ${failure}`;
    if (!this.#isStopped) this.#observer.onError(error instanceof NotAllowed ? new NotAllowed(failure) : new Unavailable(failure));
  }
}
