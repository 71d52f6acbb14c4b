// Decides when and how leases are renewed: regular renewals share ticks and batch calls. A batch
// that renews nothing is repeated once at the next proxy. All other retries are single calls.

import { Batch, BatchRejections } from "./batch.js";
import { Heap } from "./heap.js";
import { waitAtMost } from "./wait-at-most.js";

/** @import { CallOptions, RedlockProxy } from "./proxy.js" */
/** @import { LeaseRenewer } from "./renewer.js" */
/** @import { Context } from "./types.js" */

/** The fraction of its TTL by which a lease may be renewed early, to join another lease's tick. */
const MAX_EARLY_FRACTION = 1 / 12;

export class RenewalScheduler {
  #context;
  /**
   * The scheduled regular renewals, by the earliest time at which they may join a tick.
   * @type {Heap<{ lease: LeaseRenewer, cancel: () => void }>}
   */
  #scheduled = new Heap();
  #rejections;

  /** @param {Pick<Context, "clock" | "timers" | "proxies" | "semaphores">} context */
  constructor(context) {
    this.#context = context;
    this.#rejections = new BatchRejections(context.clock);
  }

  /**
   * Schedules a regular renewal for the time `due` at the latest. Returns a function that cancels it.
   * @type {(lease: LeaseRenewer, due: number) => () => void}
   */
  schedule(lease, due) {
    const cancel = () => {
      cancelTimer();
      this.#scheduled.remove(entry);
    };
    const entry = this.#scheduled.add(due - lease.ttl * MAX_EARLY_FRACTION, { lease, cancel });
    const cancelTimer = this.#context.timers.at(due, () => {
      cancel();
      this.#tick(lease);
    });
    return cancel;
  }

  /**
   * Schedules a single call that retries a failed renewal. Returns a function that cancels it.
   * @type {(lease: LeaseRenewer, instant: number) => () => void}
   */
  scheduleRetry(lease, instant) {
    return this.#context.timers.at(instant, () => this.#renew([lease]));
  }

  /**
   * Renews a lease that is due, and fills its batch with those that are due soon. Further ones wait
   * for their own time, because all other calls would queue behind a burst of batches.
   * @param {LeaseRenewer} due
   */
  #tick(due) {
    const now = this.#context.clock.now();
    const batch = new Batch(due, due.renewalBytes);
    while (this.#scheduled.minKey <= now) {
      const { lease, cancel } = this.#scheduled.peek();
      if (!batch.tryAdd(lease, lease.renewalBytes)) break;
      cancel();
    }
    this.#renew(batch.items);
  }

  /**
   * Makes one attempt to renew the leases, after which each schedules its next renewal.
   * @param {LeaseRenewer[]} candidates
   * @param {boolean} isRepeated whether this batch has already failed at another proxy
   */
  #renew(candidates, isRepeated = false) {
    const { clock, proxies, semaphores } = this.#context;
    semaphores.renewals.run(async () => {
      // Renewing a lost lease would block the next holder for another TTL.
      const leases = candidates.filter((lease) => lease.isActive);
      if (leases.length === 0) return;
      const [proxy, now] = [proxies.current, clock.now()];
      const isBatch = leases.length > 1;
      if (isBatch && this.#rejections.has(proxy)) return this.#renewSingly(leases);
      const timeout = Math.min(...leases.map((lease) => lease.startAttempt(now)));
      let reportTimeout = () => {};
      /** @type {CallOptions} */
      const options = { onStart: (report) => { reportTimeout = report; } };
      // A response that arrives after the timeout is still applied.
      const result = await waitAtMost(isBatch ? this.#sendBatch(proxy, leases, options) : this.#sendSingle(proxy, leases[0], options), timeout);
      if (result === "overdue") reportTimeout();
      if (result === "rejected") return this.#renewSingly(leases);
      // Single calls would open one connection per lease to the next proxy.
      if (isBatch && !isRepeated && proxies.size > 1 && leases.every((lease) => lease.isActive && !lease.wasRenewed)) {
        proxies.markFailed(proxy);
        return this.#renew(leases, true);
      }
      for (const lease of leases) lease.finishAttempt(proxy);
    });
  }

  /** @param {LeaseRenewer[]} leases */
  #renewSingly(leases) {
    for (const lease of leases) this.#renew([lease]);
  }

  /** @type {(proxy: RedlockProxy, lease: LeaseRenewer, options: CallOptions) => Promise<void>} */
  async #sendSingle(proxy, lease, options) {
    try {
      const { sent, response } = await proxy.call("Renew", lease.renewal, options);
      lease.applyResult(proxy, sent, response);
    } catch (error) {
      lease.reportFailure(proxy, /** @type {Error} */ (error));
    }
  }

  /**
   * Sends a batch and applies its results. Resolves to "rejected" if the method is unsupported.
   * @type {(proxy: RedlockProxy, leases: LeaseRenewer[], options: CallOptions) => Promise<"rejected" | void>}
   */
  async #sendBatch(proxy, leases, options) {
    let reply;
    try {
      reply = await proxy.renewBatch(leases.map((lease) => lease.renewal), options);
    } catch (error) {
      if (this.#rejections.record(proxy, error)) return "rejected";
      for (const lease of leases) lease.reportFailure(proxy, /** @type {Error} */ (error));
      return;
    }
    for (const [index, lease] of leases.entries()) {
      const result = reply.response.results[index];
      try {
        if (result instanceof Error) throw result;
        lease.applyResult(proxy, reply.sent, result);
      } catch (error) {
        lease.reportFailure(proxy, /** @type {Error} */ (error));
      }
    }
  }
}
