// Combines the acquires and releases of one event loop iteration into `CallBatch` requests. A batch
// never waits for more calls or for an earlier batch.
//
// Each call arrives with a permit of its lane's semaphore, which limits connections. A batch needs
// only one connection, so the calls that join it lend their permits to later calls. An acquire
// that may wait has no such permit.

import { Batch, BatchRejections } from "./batch.js";
import { Invalid } from "./errors.js";
import { Lanes } from "./lanes.js";
import { decodeBatchResponse, failureDetails } from "./response.js";

/** @import { Lane } from "./lanes.js" */
/** @import { CallOptions, Decode, RedlockProxy, Reply } from "./proxy.js" */
/** @import { Context, Message } from "./types.js" */

/** The limit on a lane's lent permits, which keeps a backlog from overloading the proxy. */
const MAX_LENT_PERMITS = 1_024;

/**
 * @typedef {object} BatchedCall
 * @property {"Acquire" | "Release"} method
 * @property {Lane} lane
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
  #cleanup;
  #rejections;
  #isEnabled;

  /** @param {Pick<Context, "clock" | "semaphores" | "cleanup">} context */
  constructor({ clock, semaphores, cleanup }, isEnabled = true) {
    this.lanes = new Lanes(semaphores.calls);
    this.#isEnabled = isEnabled;
    this.#cleanup = cleanup;
    this.#rejections = new BatchRejections(clock);
  }

  /**
   * Returns whether any two calls to a proxy may share a batch.
   * @param {RedlockProxy} proxy
   */
  canBatchAll(proxy) {
    return this.#isEnabled && !this.#rejections.has(proxy) && !this.lanes.hasPrefixes;
  }

  /**
   * Makes a call with the outcomes of `RedlockProxy.call`, or `mustQueue` if it cannot wait in its batch.
   * @type {(proxy: RedlockProxy, method: BatchedCall["method"], message: Message, options?: CallOptions, lane?: Lane) => Promise<Reply>}
   */
  call(proxy, method, message, options = {}, lane = this.lanes.find("")) {
    if (!this.#isEnabled || this.#rejections.has(proxy)) return proxy.call(method, message, options);
    return new Promise((resolve, reject) => {
      const { cancellation } = options;
      cancellation?.throwIfCancelled();
      const json = `{"${method === "Acquire" ? "acquire" : "release"}":${JSON.stringify(message)}}`;
      const call = { lane, method, message, options, json, isPending: true, isSent: false, hasLentPermit: false, resolve, reject };
      if (cancellation) cancellation.onCancel = (error) => this.#interrupt(call, error);
      this.#enqueue(proxy, call);
    });
  }

  /** @type {(proxy: RedlockProxy, call: BatchedCall) => void} */
  #enqueue(proxy, call) {
    const { lane } = call;
    const bytes = Buffer.byteLength(call.json);
    if (!lane.open.get(proxy)?.tryAdd(call, bytes)) {
      const batch = new Batch(call, bytes);
      lane.open.set(proxy, batch);
      // An exiting process waits for this task, so that it does not drop the releases.
      this.#cleanup.add(new Promise((resolve) => setImmediate(() => resolve(this.#flush(proxy, batch)))));
    } else if (!call.options.isWaiting && lane.lentPermits < MAX_LENT_PERMITS) {
      call.hasLentPermit = true;
      lane.lentPermits++;
      lane.permits.addPermit();
    }
  }

  /** @type {(proxy: RedlockProxy, batch: Batch<BatchedCall>) => Promise<void> | undefined} */
  #flush(proxy, batch) {
    const { open } = batch.items[0].lane;
    if (open.get(proxy) === batch) open.delete(proxy);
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
      this.#settle(call, result instanceof Error ? result : { sent, response: result[call.method === "Acquire" ? "acquire" : "release"] ?? { mustQueue: result.mustQueue } });
    });
    const fail = (/** @type {Error} */ error) => calls.forEach((call) => this.#settle(call, error));
    /** @type {Promise<Reply> | undefined} */
    let late;
    try {
      const isRelease = calls.every(({ method }) => method === "Release");
      deliver(await proxy.callBatch(encode, decode, { isRelease, onUnanswered: (reply) => (late = reply).catch(() => {}) }));
    } catch (caught) {
      const error = /** @type {Error} */ (caught);
      for (const prefix of failureDetails(error).mixedPrefixes?.split("\n") ?? []) this.lanes.add(prefix);
      // A proxy that supports the method still rejects a body with a malformed call or mixed groups.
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
    return call.hasLentPermit ? call.lane.permits.run(send) : send();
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
      call.lane.lentPermits--;
      call.lane.permits.removePermit();
    }
    call.isPending = false;
    if (outcome instanceof Error) call.reject(outcome);
    else call.resolve(outcome);
  }
}
