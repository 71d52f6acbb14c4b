// Combines the acquires and releases of one event loop iteration into `CallBatch` requests. A batch
// never waits for more calls or for an earlier batch.
//
// Each call arrives with a permit of the `calls` semaphore, which limits connections. A batch needs
// only one connection, so the calls that join it lend their permits to later calls.

import { Batch, BatchRejections } from "./batch.js";
import { Invalid } from "./errors.js";
import { decodeBatchResponse } from "./response.js";

/** @import { CallOptions, Decode, RedlockProxy, Reply } from "./proxy.js" */
/** @import { Context, Message } from "./types.js" */

/** The limit on lent permits, which keeps a backlog from overloading the proxy. */
const MAX_LENT_PERMITS = 1_024;

/**
 * @typedef {object} BatchedCall
 * @property {"Acquire" | "Release"} method
 * @property {Message} message
 * @property {CallOptions} options
 * @property {string} json the call as an element of `CallBatchRequest.calls`
 * @property {boolean} isPending whether the caller still waits for the result
 * @property {boolean} isSent whether the call may have reached the proxy
 * @property {boolean} hasLentPermit
 * @property {(reply: Reply) => void} resolve
 * @property {(error: unknown) => void} reject
 */

/** @param {BatchedCall} call */
const isPending = (call) => call.isPending;

export class CallBatcher {
  #permits;
  #cleanup;
  #rejections;
  #lentPermits = 0;
  /**
   * The unsent batch of each proxy that further calls join.
   * @type {Map<RedlockProxy, Batch<BatchedCall>>}
   */
  #open = new Map();

  /** @param {Pick<Context, "clock" | "semaphores" | "cleanup">} context */
  constructor({ clock, semaphores, cleanup }) {
    this.#permits = semaphores.calls;
    this.#cleanup = cleanup;
    this.#rejections = new BatchRejections(clock);
  }

  /**
   * Makes a call that does not wait for a lock, with the same outcomes as `RedlockProxy.call`.
   * @type {(proxy: RedlockProxy, method: BatchedCall["method"], message: Message, options?: CallOptions) => Promise<Reply>}
   */
  call(proxy, method, message, options = {}) {
    if (this.#rejections.has(proxy)) return proxy.call(method, message, options);
    return new Promise((resolve, reject) => {
      const { cancellation } = options;
      cancellation?.throwIfCancelled();
      const json = `{"${method === "Acquire" ? "acquire" : "release"}":${JSON.stringify(message)}}`;
      const call = { method, message, options, json, isPending: true, isSent: false, hasLentPermit: false, resolve, reject };
      if (cancellation) cancellation.onCancel = (error) => this.#interrupt(call, error);
      this.#enqueue(proxy, call);
    });
  }

  /** @type {(proxy: RedlockProxy, call: BatchedCall) => void} */
  #enqueue(proxy, call) {
    const bytes = Buffer.byteLength(call.json);
    if (!this.#open.get(proxy)?.tryAdd(call, bytes)) {
      const batch = new Batch(call, bytes);
      this.#open.set(proxy, batch);
      // An exiting process waits for this task, so that it does not drop the releases.
      this.#cleanup.add(new Promise((resolve) => setImmediate(() => resolve(this.#flush(proxy, batch)))));
    } else if (this.#lentPermits < MAX_LENT_PERMITS) {
      call.hasLentPermit = true;
      this.#lentPermits++;
      this.#permits.addPermit();
    }
  }

  /** @type {(proxy: RedlockProxy, batch: Batch<BatchedCall>) => Promise<void> | undefined} */
  #flush(proxy, batch) {
    if (this.#open.get(proxy) === batch) this.#open.delete(proxy);
    const calls = batch.items.filter(isPending);
    if (calls.length > 1) return this.#sendBatch(proxy, calls);
    if (calls.length === 1) this.#sendSingle(proxy, calls[0]);
  }

  /** @type {(proxy: RedlockProxy, call: BatchedCall) => Promise<void>} */
  async #sendSingle(proxy, call) {
    if (!call.isPending) return;
    try {
      this.#settle(call, await proxy.call(call.method, call.message, call.options));
    } catch (error) {
      this.#settle(call, /** @type {Error} */ (error));
    }
  }

  /** @type {(proxy: RedlockProxy, calls: BatchedCall[]) => Promise<void>} */
  async #sendBatch(proxy, calls) {
    // This runs once the connection is established. Calls can be cancelled until then.
    const encode = () => {
      calls = calls.filter(isPending);
      for (const call of calls) call.isSent = true;
      return `{"calls":[${calls.map(({ json }) => json).join(",")}]}`;
    };
    /** @type {Decode} */
    const decode = (response, token) => decodeBatchResponse(response, calls.map(({ message }) => message), token);
    const deliver = (/** @type {Reply} */ { sent, response }) => calls.forEach((call, index) => {
      const result = response.results[index];
      this.#settle(call, result instanceof Error ? result : { sent, response: result[call.method === "Acquire" ? "acquire" : "release"] ?? {} });
    });
    const fail = (/** @type {Error} */ error) => calls.forEach((call) => this.#settle(call, error));
    /** @type {Promise<Reply> | undefined} */
    let late;
    try {
      deliver(await proxy.callBatch(encode, decode, (reply) => (late = reply).catch(() => {})));
    } catch (caught) {
      const error = /** @type {Error} */ (caught);
      // One malformed call makes a proxy reject the whole body, although it supports the method.
      if (error instanceof Invalid || this.#rejections.record(proxy, error)) {
        await Promise.all(calls.map((call) => (call.isPending ? this.#resend(proxy, call) : this.#settle(call, error))));
      } else if (late) {
        for (const call of calls) this.#interrupt(call, error);
        late.then(deliver, fail);
      } else {
        fail(error);
      }
    }
  }

  /**
   * Sends a call of a rejected batch on its own connection.
   * @type {(proxy: RedlockProxy, call: BatchedCall) => Promise<void>}
   */
  #resend(proxy, call) {
    call.isSent = false;
    const send = async () => {
      await proxy.pace();
      await this.#sendSingle(proxy, call);
    };
    return call.hasLentPermit ? this.#permits.run(send) : send();
  }

  /**
   * Fails a call without a response. If it was sent, its outcome later settles the late response.
   * @type {(call: BatchedCall, error: Error) => void}
   */
  #interrupt(call, error) {
    if (!call.isPending) return;
    this.#settle(call, error);
    if (call.isSent) call.options.onUnanswered?.(new Promise((resolve, reject) => Object.assign(call, { resolve, reject })));
  }

  /** @type {(call: BatchedCall, outcome: Reply | Error) => void} */
  #settle(call, outcome) {
    if (call.isPending && call.options.cancellation) call.options.cancellation.onCancel = undefined;
    if (call.isPending && call.hasLentPermit) {
      this.#lentPermits--;
      this.#permits.removePermit();
    }
    call.isPending = false;
    if (outcome instanceof Error) call.reject(outcome);
    else call.resolve(outcome);
  }
}
