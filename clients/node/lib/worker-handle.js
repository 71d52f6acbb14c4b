// The main thread's handle to the worker thread that acquires and renews leases.

import { Worker } from "node:worker_threads";

import WORKER_SOURCE from "../generated/worker-source.cjs";
import { Clock } from "./clock.js";
import { Deadline } from "./deadline.js";
import { Unavailable, closedError, deserializeError } from "./errors.js";
import { onProcessExit } from "./exit.js";
import { HeldLock } from "./held-lock.js";

/** @import { ClientOptions } from "../index.cjs" */
/** @import { Backend, Credentials, LockSpec, Message } from "./types.js" */

/**
 * A call that the worker has not completed. `settle` takes the worker's message, or `{ thrown }`.
 * @typedef {{ task: string, settle: (outcome: Message) => void, settled: Promise<unknown> }} PendingCall
 */

/** The tasks that closing the client, or exiting, cancels. */
const CANCELLABLE_TASKS = ["lock", "attach", "leader"];

/** @implements {Backend} */
export class WorkerHandle {
  #settings;
  #onRenewalError;
  #clock = new Clock();
  /** @type {Worker | undefined} */
  #worker;
  #lastId = 0;
  /** @type {Map<number, PendingCall>} */
  #calls = new Map();
  /**
   * The held leases, by the ID of the call that acquired them. These references keep a lease alive
   * even if the program retains only its signal.
   * @type {Map<number, HeldLock>}
   */
  #leases = new Map();

  /**
   * @param {{ servers: string[], credentials: Credentials }} settings
   * @param {ClientOptions["onRenewalError"]} onRenewalError
   */
  constructor(settings, onRenewalError) {
    this.#settings = { ...settings, clock: this.#clock.shared, reportsRenewalErrors: Boolean(onRenewalError) };
    this.#onRenewalError = onRenewalError;
  }

  /** @type {Backend["lock"]} */
  async lock(spec, signal) {
    signal?.throwIfAborted();
    const id = ++this.#lastId;
    const cancel = () => this.#cancel(id, signal?.reason);
    signal?.addEventListener("abort", cancel);
    try {
      return await this.#call({ task: "lock", id, spec }, (response) => this.#addLease(id, spec, response));
    } finally {
      signal?.removeEventListener("abort", cancel);
    }
  }

  /** @type {Backend["attach"]} */
  async attach(lockId, spec) {
    const id = ++this.#lastId;
    return this.#call({ task: "attach", id, lockId, spec }, (response) => this.#addLease(id, spec, response));
  }

  /** @type {Backend["leader"]} */
  async leader(name) {
    return this.#call({ task: "leader", name });
  }

  async close() {
    this.#cancelAll();
    const flush = () => this.#worker && this.#call({ task: "flush" }).catch(() => {});
    // Flush twice: to withdraw cancelled acquires at once, and for cleanups that start meanwhile.
    flush();
    await Promise.all([...this.#leases.values()].map((lease) => lease.shutDown()));
    flush();
    await Promise.all([...this.#calls.values()].map(({ settled }) => settled));
    await this.#worker?.terminate();
  }

  /**
   * Sends a request to the worker. `convert` runs on the response before any later message.
   * @param {Message} message
   * @param {(response: any) => any} convert
   */
  async #call({ id = ++this.#lastId, ...message }, convert = (response) => response) {
    const worker = (this.#worker ??= this.#start());
    worker.postMessage({ id, ...message });
    // A pending call keeps the process alive, but a held lease does not.
    worker.ref();
    /** @type {PendingCall["settle"]} */
    let settle = () => {};
    /** @type {Promise<Message>} */
    const settled = new Promise((resolve) => {
      settle = (outcome) => {
        this.#calls.delete(id);
        if (this.#calls.size === 0) worker.unref();
        resolve("response" in outcome ? { result: convert(outcome.response) } : outcome);
      };
    });
    this.#calls.set(id, { task: message.task, settle, settled });
    const outcome = await settled;
    if ("result" in outcome) return outcome.result;
    // Create the error here, so that its stack trace shows the caller.
    throw outcome.error ? deserializeError(outcome.error) : outcome.thrown;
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

  /** @type {(id: number, spec: LockSpec, response: Message) => HeldLock} */
  #addLease(id, spec, { name, token, slot, shared }) {
    const end = async (/** @type {Message} */ message) =>
      // A lease is missing if it reached its maximum hold or its worker has stopped.
      this.#leases.delete(id) && this.#call({ ...message, lease: id });
    const lease = new HeldLock(spec, {
      name, token, slot,
      deadline: new Deadline(this.#clock, spec.notice, shared),
      release: (failed) => end({ task: "release", failed }),
      detach: () => end({ task: "detach" }),
      downgrade: () => this.#call({ task: "downgrade", lease: id }),
    });
    this.#leases.set(id, lease);
    return lease;
  }

  #start() {
    // The source is a string, because bundlers do not copy a worker's file. Do not inherit Node's
    // flags: those of a program run with `--eval` would break the worker.
    const worker = new Worker(WORKER_SOURCE, { eval: true, name: "redlockd", workerData: this.#settings, execArgv: [] });
    const removeExitHook = onProcessExit((done) => {
      for (const [id, { task }] of this.#calls) if (task === "lock") worker.postMessage({ cancel: id });
      worker.postMessage({ task: "flush", done });
    });
    let reason = "the client was closed";
    worker.on("message", (message) => this.#onMessage(message));
    worker.on("error", (error) => { reason = `the renewal worker thread failed: ${error.message}`; });
    worker.on("exit", () => {
      removeExitHook();
      this.#onExit(reason);
    });
    worker.unref();
    return worker;
  }

  /** @param {Message} message */
  #onMessage(message) {
    const lease = this.#leases.get(message.id);
    if (message.lost) lease?.lose(message.lost);
    // Forget a lease at its maximum hold, because its holder may never release it.
    else if (message.isReleased) this.#leases.delete(message.id);
    else if (!message.renewalError) this.#calls.get(message.id)?.settle(message);
    else if (lease) this.#reportRenewalError(message.renewalError, lease).catch(() => {});
  }

  /** @type {(error: import("./errors.js").SerializedError, lease: HeldLock) => Promise<void>} */
  async #reportRenewalError(error, { name, validFor }) {
    await this.#onRenewalError?.(deserializeError(error), { name, validFor });
  }

  /** @param {string} reason */
  #onExit(reason) {
    this.#worker = undefined;
    const leases = [...this.#leases.values()];
    this.#leases.clear();
    for (const { settle } of [...this.#calls.values()]) settle({ thrown: new Unavailable(reason) });
    for (const lease of leases) lease.lose(reason);
  }
}
