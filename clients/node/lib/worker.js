// The worker thread, which renews all leases so that a blocked event loop cannot lose one. It also
// performs all other network I/O, except the first attempts that `direct/calls.js` sends.
//
// The client runs the copy of this module in `../generated`. Run `../check --write` after a change.

import { parentPort, receiveMessageOnPort, workerData } from "node:worker_threads";

import { AcquireRequest } from "./acquire.js";
import { attachLease } from "./attach.js";
import { CallBatcher } from "./call-batcher.js";
import { Cancellation } from "./cancellation.js";
import { CLEANUP_TIMEOUT, CleanupTasks } from "./cleanup.js";
import { Clock, workerTimeSource } from "./clock.js";
import { checkCredentials } from "./credentials.js";
import { DirectLeaseWatcher } from "./direct/watcher.js";
import { Unavailable, lostError, serializeError } from "./errors.js";
import { ProxyPool, RETRY_TIMEOUT, Semaphore } from "./failover.js";
import { FixedLease } from "./fixed-lease.js";
import { MAX_CALL_CONNECTIONS } from "./lanes.js";
import { unpackSpec } from "./options.js";
import { CALL_TIMEOUT, RedlockProxy } from "./proxy.js";
import { RefusedTtl } from "./refused-ttl.js";
import { RenewalScheduler } from "./renewal-scheduler.js";
import { LeaseRenewer } from "./renewer.js";
import { revoke } from "./revoke.js";
import { IS_BUN_OR_DENO } from "./runtime.js";
import { storedLease } from "./stored-lease.js";
import { Timers } from "./timers.js";
import { waitAtMost } from "./wait-at-most.js";

/** @import { Announcement } from "./direct/ownership.js" */
/** @import { Context, Credentials, FirstAttempt, Grant, LockSpec, Message, RenewalSpec } from "./types.js" */

/** The number of queued messages that one `message` event also handles. */
const MAX_MESSAGES_PER_EVENT = IS_BUN_OR_DENO ? 0 : 256;

const port = /** @type {import("node:worker_threads").MessagePort} */ (parentPort);
/** @type {{ servers: string[], credentials: Credentials, batching?: boolean, reportsRenewalErrors: boolean }} */
const { servers, credentials, batching, reportsRenewalErrors } = workerData;
const clock = new Clock(workerData.clock, workerTimeSource(workerData.timeCell, () => port.postMessage("time")));
/** Limits on concurrent requests, each of which uses a connection. Renewals have their own limit. */
const semaphores = { calls: new Semaphore(MAX_CALL_CONNECTIONS), renewals: new Semaphore(64), waits: new Semaphore(1_000) };
const proxies = new ProxyPool(servers.map((address) => new RedlockProxy(address, credentials, clock)), clock);
const cleanup = new CleanupTasks();
const timers = new Timers(clock);
const scheduler = new RenewalScheduler({ clock, timers, proxies, semaphores });
const batcher = new CallBatcher({ clock, semaphores, cleanup }, batching);
/** @type {Context} */
const context = { clock, timers, proxies, semaphores, cleanup, batcher, scheduler, refusedTtl: new RefusedTtl(clock) };

// These two tables are not `Map`s. A `Map` links each outgrown hash table to the next one, so its
// deleted entries would survive every minor garbage collection.
/** @type {Record<number, { cancellation: Cancellation, result: Promise<unknown> } | undefined>} */
const pending = {};
/**
 * The held leases, by the ID of the call that acquired them.
 * @type {Record<number, LeaseRenewer | FixedLease | undefined>}
 */
const held = {};
/**
 * The page of the latest deadline cell. The main thread sends each page only with its first cell.
 * @type {BigInt64Array}
 */
let deadlinePage;
/** @type {Message[]} */
let outbox = [];
/**
 * The unconfirmed releases of failed work, without which a period would outlast the process.
 * @type {Set<Promise<unknown>>}
 */
const failedReleases = new Set();
/**
 * The releases that this thread took over from a blocked main thread, until that requests them.
 * @type {Map<number, Promise<boolean>>}
 */
const takenReleases = new Map();
let hasLoadedCredentials = false;
let hasOfferedProxy = false;

const directLeases = new DirectLeaseWatcher(context, {
  hold: (id, spec, grant, cell) => (spec.isFixed ? startFixedLease(id, spec.ttl, grant) : startRenewer(id, spec, grant, cell)),
  release(id, first) {
    const released = releaseLease(id, false, first);
    cleanup.add(released);
    takenReleases.set(id, released);
  },
});

proxies.onFailure = () => {
  if (hasOfferedProxy) post({ hasProxyFailed: true });
  hasOfferedProxy = false;
};

/** Returns the index of the proxy to which the main thread may send direct calls, if there is one. */
function offerProxy() {
  // Under Bun and Deno, this thread's clock lags, so it would overestimate a direct lease.
  if (IS_BUN_OR_DENO || !batcher.canBatchAll(proxies.current)) return undefined;
  hasOfferedProxy = true;
  return proxies.currentIndex;
}

/**
 * Throws `Invalid` until the credential files have been loaded once. Later failures are retried
 * like a broken connection, because a file can be missing for a moment while it is rotated.
 */
function requireCredentials() {
  if (!hasLoadedCredentials) checkCredentials(credentials, servers.some((address) => address.startsWith("https:")));
  hasLoadedCredentials = true;
}

/**
 * Sends a message to the main thread. The messages of one event loop iteration travel together,
 * because each transfer wakes that thread.
 * @param {Message} message
 */
function post(message) {
  if (outbox.push(message) > 1) return;
  setImmediate(() => {
    port.postMessage(JSON.stringify(outbox));
    outbox = [];
  });
}

/**
 * Obtains a grant that `cancel` can withdraw. `hold` must add it to `held`, and returns the response.
 * @type {(id: number, obtain: (cancellation: Cancellation) => Promise<Grant>, hold: (grant: Grant) => Message) => Promise<Message>}
 */
async function runCancellably(id, obtain, hold) {
  requireCredentials();
  const cancellation = new Cancellation();
  const result = obtain(cancellation);
  pending[id] = { cancellation, result };
  try {
    return hold(await result);
  } finally {
    delete pending[id];
  }
}

/** @type {(message: Message, obtain: (spec: LockSpec, cancellation: Cancellation) => Promise<Grant>) => Promise<Message>} */
function startLease({ id, spec: packed, page = deadlinePage, index }, obtain) {
  deadlinePage = page;
  const spec = unpackSpec(packed);
  return runCancellably(id, (cancellation) => obtain(spec, cancellation), (grant) => {
    startRenewer(id, spec, grant, { page, index });
    return { name: grant.name, token: grant.token, slot: grant.slot, offeredProxy: offerProxy() };
  });
}

/** @type {(id: number, spec: RenewalSpec, grant: Grant, cell: import("./deadline.js").DeadlineCell) => void} */
function startRenewer(id, spec, grant, cell) {
  const renewer = new LeaseRenewer(context, spec, grant, cell, {
    onLost: (reason) => post({ id, lost: reason }),
    onError: (error) => reportsRenewalErrors && post({ id, renewalError: serializeError(error) }),
    onMaxHold() {
      cleanup.add(releaseLease(id, false));
      post({ id, isReleased: true });
    },
  });
  held[id] = renewer;
}

/** @type {(id: number, duration: number, grant: Grant, owner?: string) => FixedLease} */
function startFixedLease(id, duration, grant, owner) {
  return (held[id] = new FixedLease(storedLease(context, grant, owner), duration, {
    onLost: (reason) => post({ id, lost: reason }),
    onEnded() {
      takeLease(id);
      post({ id, isReleased: true });
    },
  }));
}

/**
 * Removes a lease from `held`. Returns `undefined` if it was released at its maximum hold.
 * @param {number} id
 */
function takeLease(id) {
  const renewer = held[id];
  delete held[id];
  return renewer;
}

/** @type {(id: number, failed: boolean, first?: FirstAttempt) => Promise<boolean>} */
function releaseLease(id, failed, first) {
  const taken = takenReleases.get(id);
  takenReleases.delete(id);
  const lease = takeLease(id);
  if (!lease) return taken ?? Promise.resolve(false);
  return lease instanceof FixedLease ? lease.release(first) : lease.release(failed, first);
}

/** @param {number} id */
function cancel(id) {
  const call = pending[id];
  call?.cancellation.cancel();
  // Without a pending call, the grant crossed the cancellation, and the caller never receives it.
  cleanup.add(call?.result ?? releaseLease(id, true));
}

/** @type {Record<string, (message: Message) => Promise<unknown>>} */
const tasks = {
  lock: (message) => startLease(message, (spec, cancellation) => new AcquireRequest(context, spec, cancellation, message.first).acquire()),

  withdraw: async ({ spec, first, response }) => new AcquireRequest(context, spec, new Cancellation(), first).withdraw(response),

  attach: (message) => startLease(message, (spec, cancellation) => attachLease(context, spec, message.lockId, cancellation)),

  lockFixed: ({ id, spec, first }) => runCancellably(id, (cancellation) => new AcquireRequest(context, spec, cancellation, first).acquire(), (grant) => {
    const { validUntil } = startFixedLease(id, spec.firstTtl, grant, spec.owner);
    return { token: grant.token, validUntil, isHold: grant.holdEnd !== undefined, offeredProxy: offerProxy() };
  }),

  async extend({ lease: id, name, duration }) {
    const lease = held[id];
    if (!(lease instanceof FixedLease)) throw lostError(name, "it expired", 0);
    await lease.extend(duration);
    return lease.validUntil;
  },

  /** `validUntil` is the end of the lease when its holder released it, or null if it was lost. */
  release({ lease, failed, validUntil, first }) {
    // The release is retried until the lease expires, but the caller gets an error sooner.
    return new Promise((resolve, reject) => {
      const timer = setTimeout(() => {
        reject(new Unavailable("no proxy has confirmed the release yet; the lock is freed when its TTL or hold expires"));
      }, RETRY_TIMEOUT - (first?.failure?.details.isTimeout ? CALL_TIMEOUT : 0));
      // A lease that expired or reached its maximum hold after the work had finished was not lost.
      const settle = (/** @type {boolean} */ wasHeld) => resolve(wasHeld || (validUntil !== null && clock.now() >= validUntil));
      const released = releaseLease(lease, failed, first).then(settle, reject).finally(() => {
        clearTimeout(timer);
        failedReleases.delete(released);
      });
      if (failed) failedReleases.add(released);
      // An exit closes the main thread's connection, which can cancel the release that it carried.
      if (first) cleanup.add(released);
    });
  },

  downgrade: async ({ lease }) => requireLease(held[lease]).downgrade(),

  detach: async ({ lease }) => requireLease(takeLease(lease)).detach(),

  async leader({ name }) {
    requireCredentials();
    const options = { semaphore: semaphores.calls, until: clock.now() + RETRY_TIMEOUT };
    const { response } = await proxies.retry((proxy) => proxy.call("Get", { name }), options);
    return response.held ? response.held.owner ?? "" : null;
  },

  async revoke({ revocation }) {
    requireCredentials();
    return revoke(context, revocation);
  },

  /** Finishes the cleanup. The flag `done` wakes a main thread that blocks during process exit. */
  async flush({ done }) {
    if (!done) return cleanup.flush();

    await waitAtMost(cleanup.flush().then(() => Promise.all(failedReleases)), CLEANUP_TIMEOUT);
    proxies.resetUnanswered();
    Atomics.store(done, 0, 1);
    Atomics.notify(done, 0);
  },

  /** Prepares for the termination of this thread, which closes its connections without a reset. */
  disconnect: async () => proxies.resetUnanswered(),
};

/** @param {LeaseRenewer | FixedLease | undefined} renewer */
function requireLease(renewer) {
  if (!(renewer instanceof LeaseRenewer)) throw lostError("this lock", "it reached its maximum hold (atMostFor)", 0);
  return renewer;
}

/** @param {Message} message */
async function handle(message) {
  if (message.cancel) return cancel(message.cancel);
  if (message.grants) return directLeases.watch(/** @type {Announcement} */ (message));
  if (message.lease && !held[message.lease]) directLeases.claim(message.lease);
  try {
    post({ id: message.id, response: await tasks[message.task](message) });
  } catch (error) {
    post({ id: message.id, error: serializeError(/** @type {Error} */ (error)) });
  }
}

port.on("message", (/** @type {Message} */ first) => {
  handle(first);
  // Reading the queued messages here is cheaper than one event for each.
  for (let count = 0, next; count < MAX_MESSAGES_PER_EVENT && (next = receiveMessageOnPort(port)); count++) handle(next.message);
});
