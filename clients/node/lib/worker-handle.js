// The main thread's handle to the worker thread that acquires and renews leases.

import { Clock, newTimeCell, publishTime } from "./clock.js";
import { Deadline, nextCell } from "./deadline.js";
import { DirectCalls, isPlain } from "./direct/calls.js";
import { Unavailable, closedError, deserializeError } from "./errors.js";
import { onProcessExit } from "./exit.js";
import { HeldLock } from "./held-lock.js";
import { packSpec } from "./options.js";
import { startWorker } from "./start-worker.js";

/** @import { Worker } from "node:worker_threads" */
/** @import { ClientOptions } from "../index.cjs" */
/** @import { DeadlineCell } from "./deadline.js" */
/** @import { DirectLease } from "./direct/calls.js" */
/** @import { Backend, Credentials, FirstAttempt, FixedLeaseHandle, FixedLeaseObserver, LockSpec, Message } from "./types.js" */

/**
 * A call that is not complete.
 * @typedef {object} PendingCall
 * @property {string} task
 * @property {(outcome: Message) => void} settle takes the worker's message, or `{ thrown }`
 * @property {Promise<Message>} settled
 * @property {DeadlineCell} [cell] the cell that the worker received with an acquire
 * @property {string} [name] the name of the lock, or `ANY_NAME`, if the call releases it or may wait for it
 */

/** The tasks that closing the client, or exiting, cancels. */
const CANCELLABLE_TASKS = ["lock", "lockFixed", "attach", "leader"];
/** Stands for the names of a lease that may cover more than one. */
const ANY_NAME = "\0";

/**
 * Returns the result of a call, or throws its error. The error is created here, after the caller's
 * `await`, so that its stack trace shows the caller.
 * @param {Message} outcome
 */
function unwrap(outcome) {
  if ("thrown" in outcome) throw outcome.thrown;
  if (outcome.error) throw deserializeError(outcome.error);
  return outcome.result;
}

/** @type {<T>(value: T) => T} */
const identity = (value) => value;

/** @implements {Backend} */
export class WorkerHandle {
  #settings;
  #onRenewalError;
  #clock = new Clock();
  /** @type {Worker | undefined} */
  #worker;
  /** @type {DirectCalls | undefined} */
  #direct;
  /**
   * The names that the worker is releasing or waiting for, each with the ID of its latest call. A
   * direct acquire would overtake such a call.
   * @type {Map<string, number>}
   */
  #namesAtWorker = new Map();
  /** The longest TTL that a fixed lease is known to get without a long hold. */
  #maxFixedTtl = 0;
  #lastId = 0;
  /**
   * The latest deadline cell that the current worker has received.
   * @type {DeadlineCell | undefined}
   */
  #lastCell;
  /** @type {Map<number, PendingCall>} */
  #calls = new Map();
  /**
   * The held leases, by the ID of the call that acquired them. These references keep a lease alive
   * even if the program retains only its signal.
   * @type {Map<number, HeldLock>}
   */
  #leases = new Map();
  /**
   * The observers of the fixed leases, by the ID of the call that acquired them.
   * @type {Map<number, FixedLeaseObserver>}
   */
  #fixedLeases = new Map();

  /**
   * @param {{ servers: string[], credentials: Credentials, batching?: boolean }} settings
   * @param {ClientOptions["onRenewalError"]} onRenewalError
   */
  constructor(settings, onRenewalError) {
    this.#settings = { ...settings, clock: this.#clock.shared, reportsRenewalErrors: Boolean(onRenewalError) };
    this.#onRenewalError = onRenewalError;
  }

  /** @type {Backend["lock"]} */
  lock(spec, signal) {
    if (signal) return this.#lockCancellably(spec, signal);
    if (this.#direct && isPlain(spec) && !this.#mayOvertake(spec)) return this.#lockDirectly(this.#direct, spec);
    return this.#startLease(++this.#lastId, "lock", spec);
  }

  /** @param {LockSpec} spec */
  #mayOvertake({ name }) {
    return this.#namesAtWorker.size > 0 && (this.#namesAtWorker.has(name) || this.#namesAtWorker.has(ANY_NAME));
  }

  /** @type {(direct: DirectCalls, spec: LockSpec) => Promise<HeldLock>} */
  async #lockDirectly(direct, spec) {
    const id = ++this.#lastId;
    const call = this.#expectLease(id, "lock", spec);
    direct.acquire(id, spec);
    return unwrap(await call.settled);
  }

  /** @type {(spec: LockSpec, signal: AbortSignal) => Promise<HeldLock>} */
  async #lockCancellably(spec, signal) {
    signal.throwIfAborted();
    const id = ++this.#lastId;
    const cancel = () => this.#cancel(id, signal.reason);
    signal.addEventListener("abort", cancel);
    try {
      return await this.#startLease(id, "lock", spec);
    } finally {
      signal.removeEventListener("abort", cancel);
    }
  }

  /** @type {Backend["lockFixed"]} */
  async lockFixed(spec, observer) {
    const id = ++this.#lastId;
    const canBeDirect = !spec.and && spec.firstTtl <= this.#maxFixedTtl && !this.#mayOvertake(spec);
    const direct = canBeDirect ? this.#direct : undefined;
    if (!direct) this.#prepareWorker();

    const call = this.#expect(id, "lockFixed", (grant) => this.#addFixedLease(id, spec, observer, grant));
    if (spec.wait > 0) call.name = spec.name;
    if (direct) direct.acquire(id, spec);
    else this.#post({ id, task: "lockFixed", spec });
    return unwrap(await call.settled);
  }

  /** @type {(id: number, spec: LockSpec, observer: FixedLeaseObserver, grant: Message) => FixedLeaseHandle} */
  #addFixedLease(id, { name, and, firstTtl }, observer, { token, validUntil, direct, isHold, offeredProxy }) {
    if (offeredProxy !== undefined) this.#direct?.pool.offer(offeredProxy);
    if (!isHold) this.#maxFixedTtl = Math.max(this.#maxFixedTtl, firstTtl);
    else if (firstTtl <= this.#maxFixedTtl) this.#maxFixedTtl = 0;

    this.#fixedLeases.set(id, observer);
    return {
      token,
      validFor: () => validUntil - this.#clock.now(),
      extend: async (duration) => {
        // The worker takes the lease when it reads this task.
        direct = undefined;
        validUntil = await this.#call({ task: "extend", lease: id, name, duration });
      },
      release: async () => {
        if (!this.#fixedLeases.delete(id)) return false;
        const end = direct && this.#clock.now() < validUntil ? validUntil : null;
        return unwrap(await this.#startRelease(id, and ? ANY_NAME : name, false, end, direct));
      },
    };
  }

  /** @type {Backend["attach"]} */
  attach(lockId, spec) {
    return this.#startLease(++this.#lastId, "attach", spec, lockId);
  }

  /** @type {Backend["leader"]} */
  async leader(name) {
    return this.#call({ task: "leader", name });
  }

  /** @type {Backend["revoke"]} */
  async revoke(revocation) {
    return this.#call({ task: "revoke", revocation });
  }

  async close() {
    const drained = this.#direct?.close();
    this.#cancelAll();
    const flush = () => this.#worker && this.#call({ task: "flush" }).catch(() => {});
    // Flush twice: to withdraw cancelled acquires at once, and for cleanups that start meanwhile.
    flush();
    await Promise.all([...this.#leases.values()].map((lease) => lease.shutDown()));
    await this.#keepAliveUntil(drained);
    flush();
    await Promise.all([...this.#calls.values()].map(({ settled }) => settled));

    // Work that outlasts this call needs the worker to end its period.
    const undecided = [...this.#leases.values()];
    const stopped = this.#stopAfter(undecided);
    if (undecided.length === 0) await stopped;
  }

  /** @param {Promise<void> | undefined} promise */
  async #keepAliveUntil(promise) {
    const call = this.#expect(++this.#lastId, "wait", identity);
    await promise;
    call.settle({});
  }

  /** @param {HeldLock[]} undecided */
  async #stopAfter(undecided) {
    await Promise.all(undecided.map((lease) => lease.waitForDecision()));
    await Promise.all([...this.#calls.values()].map(({ settled }) => settled));
    if (this.#worker) await this.#call({ task: "disconnect" }).catch(() => {});
    await this.#worker?.terminate();
  }

  /** @type {(id: number, task: string, spec: LockSpec, lockId?: string) => Promise<HeldLock>} */
  async #startLease(id, task, spec, lockId) {
    this.#prepareWorker();
    const cell = this.#postAcquire(id, task, spec, lockId);
    const call = this.#expectLease(id, task, spec);
    call.cell = cell;
    if (call.name) this.#namesAtWorker.set(call.name, id);
    return unwrap(await call.settled);
  }

  /** @type {(id: number, task: string, spec: LockSpec, lockId?: string, first?: FirstAttempt) => DeadlineCell} */
  #postAcquire(id, task, spec, lockId, first) {
    const cell = nextCell(this.#lastCell);
    /** @type {Message} */
    const message = { id, task, spec: packSpec(spec), index: cell.index };
    if (lockId) message.lockId = lockId;
    if (first) message.first = first;
    if (cell.index === 0) message.page = cell.page;
    this.#post(message);
    // Advance only now, because the worker receives no page if an option cannot be cloned.
    return (this.#lastCell = cell);
  }

  /** @type {(id: number, task: string, spec: LockSpec) => PendingCall} */
  #expectLease(id, task, spec) {
    const call = this.#expect(id, task, (response) => {
      if (response.offeredProxy !== undefined) this.#direct?.pool.offer(response.offeredProxy);
      const deadline = call.cell ? new Deadline(this.#clock, spec.notice, call.cell) : response.deadline;
      const hasOneName = task === "lock" && !spec.and?.length && !spec.subtree;
      return this.#addLease(id, spec, deadline, hasOneName ? spec.name : ANY_NAME, response);
    });
    if (spec.wait > 0) call.name = spec.name;
    return call;
  }

  /** @type {(lease: number, name: string, failed: boolean, deadline: Deadline, direct?: DirectLease) => Promise<boolean>} */
  async #release(lease, name, failed, deadline, direct) {
    // A lease is missing if it reached its maximum hold or its worker has stopped.
    if (!this.#leases.delete(lease)) return false;

    // Check the validity on this thread, because the lease can end before the worker reads this.
    const validUntil = deadline.isLost ? null : deadline.end;
    return unwrap(await this.#startRelease(lease, name, failed, validUntil, direct));
  }

  /** @type {(lease: number, name: string, failed: boolean, validUntil: number | null, direct?: DirectLease) => Promise<Message>} */
  #startRelease(lease, name, failed, validUntil, direct) {
    const task = { id: ++this.#lastId, task: "release", lease, failed: Boolean(failed), validUntil };
    const call = this.#expect(task.id, task.task, identity);
    call.name = name;
    if (direct && this.#direct && validUntil !== null) this.#direct.release(task, direct);
    else this.#post(task);
    return call.settled;
  }

  /**
   * Sends a request to the worker at once, so that it proceeds even if the caller then blocks the
   * event loop.
   * @param {Message} message a request without an ID
   */
  async #call(message) {
    message.id = ++this.#lastId;
    this.#prepareWorker();
    this.#post(message);
    return unwrap(await this.#expect(message.id, message.task, identity).settled);
  }

  /** Starts the worker, and sends the queued direct calls, which its next task must not overtake. */
  #prepareWorker() {
    this.#worker ??= this.#start();
    this.#direct?.flush();
  }

  /** @param {Message} message */
  #post(message) {
    const name = this.#calls.get(message.id)?.name;
    if (name) this.#namesAtWorker.set(name, message.id);
    this.#worker?.postMessage(message);
  }

  /**
   * Adds a pending call. `convert` runs on the response before any later message.
   * @type {(id: number, task: string, convert: (response: any) => any) => PendingCall}
   */
  #expect(id, task, convert) {
    // A pending call keeps the process alive, but a held lease does not.
    if (this.#calls.size === 0) this.#worker?.ref();
    /** @type {PendingCall["settle"]} */
    let settle = identity;
    /** @type {Promise<Message>} */
    const settled = new Promise((resolve) => {
      settle = (outcome) => {
        this.#calls.delete(id);
        if (call.name && this.#namesAtWorker.get(call.name) === id) this.#namesAtWorker.delete(call.name);
        if (this.#calls.size === 0) this.#worker?.unref();
        resolve(outcome.error || "thrown" in outcome ? outcome : { result: convert(outcome.response) });
      };
    });
    /** @type {PendingCall} */
    const call = { task, settle, settled, cell: undefined, name: undefined };
    this.#calls.set(id, call);
    return call;
  }

  /**
   * Rejects a pending call. The worker releases a grant that is already in transit.
   * @param {number} id
   * @param {unknown} reason
   */
  #cancel(id, reason) {
    const call = this.#calls.get(id);
    if (!call) return;
    this.#worker?.postMessage({ cancel: id });
    call.settle({ thrown: reason });
  }

  #cancelAll() {
    for (const [id, { task }] of this.#calls) if (CANCELLABLE_TASKS.includes(task)) this.#cancel(id, closedError());
  }

  /** @type {(id: number, spec: LockSpec, deadline: Deadline, releasedName: string, response: Message) => HeldLock} */
  #addLease(id, spec, deadline, releasedName, { name, token, slot, direct }) {
    const lease = new HeldLock(spec, {
      name, token, slot, deadline,
      release: (failed) => this.#release(id, releasedName, failed, deadline, direct),
      detach: async () => this.#leases.delete(id) && this.#call({ task: "detach", lease: id }),
      downgrade: () => {
        // The worker takes the lease when it reads this task.
        direct = undefined;
        return this.#call({ task: "downgrade", lease: id });
      },
    });
    this.#leases.set(id, lease);
    return lease;
  }

  #start() {
    const timeCell = newTimeCell();
    const worker = startWorker({ ...this.#settings, timeCell });
    this.#direct = new DirectCalls(this.#settings, this.#clock, {
      settle: (id, outcome) => this.#calls.get(id)?.settle(outcome),
      post: (message) => this.#post(message),
      postAcquire: (id, spec, first) => {
        const call = this.#calls.get(id);
        if (!call) return;
        if (spec.isFixed) this.#post({ id, task: "lockFixed", spec, first });
        else call.cell = this.#postAcquire(id, "lock", spec, undefined, first);
      },
    });
    const removeExitHook = onProcessExit((done) => {
      // A worker that is still starting could not request the time from a blocked thread.
      publishTime(timeCell);
      this.#direct?.abort();
      for (const [id, { task }] of this.#calls) if (task === "lock" || task === "lockFixed") worker.postMessage({ cancel: id });
      worker.postMessage({ task: "flush", done });
    });
    let reason = "the client was closed";
    worker.on("message", (messages) => {
      if (messages === "time") publishTime(timeCell);
      else for (const message of JSON.parse(messages)) this.#onMessage(message);
    });
    worker.on("error", (/** @type {Error} */ error) => { reason = `the renewal worker thread failed: ${error.message}`; });
    worker.on("exit", () => {
      removeExitHook();
      this.#onExit(reason);
    });
    worker.unref();
    return worker;
  }

  /** @param {Message} message */
  #onMessage(message) {
    if (message.hasProxyFailed) return this.#direct?.pool.pause();
    if (this.#fixedLeases.has(message.id)) return this.#onFixedLeaseMessage(message);
    const lease = this.#leases.get(message.id);
    if (message.lost) lease?.lose(message.lost);
    // Forget a lease at its maximum hold, because its holder may never release it.
    else if (message.isReleased) this.#leases.delete(message.id);
    else if (!message.renewalError) this.#calls.get(message.id)?.settle(message);
    else if (lease) this.#reportRenewalError(message.renewalError, lease).catch(() => {});
  }

  /** @param {Message} message */
  #onFixedLeaseMessage({ id, lost, isReleased }) {
    const observer = this.#fixedLeases.get(id);
    if (lost) observer?.onLost(lost);
    if (isReleased && this.#fixedLeases.delete(id)) observer?.onEnded();
  }

  /** @type {(error: import("./errors.js").SerializedError, lease: HeldLock) => Promise<void>} */
  async #reportRenewalError(error, { name, validFor }) {
    await this.#onRenewalError?.(deserializeError(error), { name, validFor });
  }

  /** @param {string} reason */
  #onExit(reason) {
    this.#direct?.abort();
    this.#worker = this.#direct = this.#lastCell = undefined;
    const leases = [...this.#leases.values()];
    this.#leases.clear();
    for (const { settle } of [...this.#calls.values()]) settle({ thrown: new Unavailable(reason) });
    for (const lease of leases) lease.lose(reason);
    for (const id of [...this.#fixedLeases.keys()]) this.#onFixedLeaseMessage({ id, lost: reason, isReleased: true });
  }
}
