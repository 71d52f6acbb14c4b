// JSON calls to one proxy over HTTP, with timeouts and health checks.

import { setTimeout as sleep } from "node:timers/promises";

import { readToken } from "./credentials.js";
import { Unavailable, deserializeError } from "./errors.js";
import { HttpPool } from "./http-pool.js";
import { decodeBatchResponse, decodeResponse, failureDetails, withFailureDetails } from "./response.js";

/** @import { Cancellation } from "./cancellation.js" */
/** @import { Clock } from "./clock.js" */
/** @import { HttpResponse } from "./http-parser.js" */
/** @import { Credentials, FirstAttempt, Message } from "./types.js" */

/**
 * A response, with the time just before its request was sent.
 * @typedef {{ sent: number, response: Message }} Reply
 */

/**
 * A function that returns the message of a response, or throws an error without the bearer token.
 * @typedef {(response: HttpResponse, token?: string) => Message} Decode
 */

/**
 * @typedef {object} CallOptions
 * @property {number} [timeout] in milliseconds
 * @property {boolean} [isWaiting] whether the call also fails when a health check fails
 * @property {boolean} [isRelease] whether the call only releases locks
 * @property {(reportTimeout: () => void) => void} [onStart] receives the function to call if the
 *   caller retries before `timeout`, so that the retry avoids a silent connection
 * @property {Cancellation} [cancellation]
 * @property {(response: Promise<Reply>) => void} [onUnanswered] called if the call ends without a
 *   response although the proxy may have received it, with the response that may still arrive
 */

/**
 * The timeout for a call that does not wait for a lock, in milliseconds. Also the interval between
 * health checks while a call waits.
 */
export const CALL_TIMEOUT = 2_000;
/**
 * The time after which a proxy fails a call that does not wait, in milliseconds. Its response then
 * arrives within `CALL_TIMEOUT`, which keeps the connection and the other results of a batch.
 */
export const PROXY_TIMEOUT = CALL_TIMEOUT - 200;
/** The statuses with which a load balancer reports that it cannot reach a proxy. */
const GATEWAY_ERRORS = [502, 503, 504];
const LOOKUP_TIMED_OUT = "the DNS lookup timed out";
const HEALTH_PATH = "/grpc.health.v1.Health/Check";
const RENEW_BATCH_PATH = "/redlock.v1.BatchService/RenewBatch";
export const CALL_BATCH_PATH = "/redlock.v1.CallBatchService/CallBatch";
/** Makes the proxy reject a batch that spans node groups, instead of waiting for the slowest. */
const SINGLE_GROUP_HEADER = "redlock-single-group: 1\r\n";
export const METHOD_PATHS = {
  Acquire: "/redlock.v1.LockService/Acquire",
  Check: "/redlock.v1.LockService/Check",
  Get: "/redlock.v1.LockService/Get",
  Release: "/redlock.v1.LockService/Release",
  Renew: "/redlock.v1.LockService/Renew",
  Revoke: "/redlock.v1.OperatorService/Revoke",
};

/** @param {string} path */
export const extraHeaders = (path) => (path === CALL_BATCH_PATH ? SINGLE_GROUP_HEADER : "");

/**
 * Accepts any response to a health check, except a gateway error.
 * @type {Decode}
 */
const decodeHealthResponse = (response) => {
  if (GATEWAY_ERRORS.includes(response.status)) return decodeResponse(response, []);
  return { isNotServing: response.text.includes('"NOT_SERVING"') };
};

/** @param {unknown} result an error, or the result of one call in a batch */
const isUnavailable = (result) => failureDetails(result).isUnavailable;

export class RedlockProxy {
  /**
   * The client's other proxies.
   * @type {RedlockProxy[]}
   */
  alternatives = [];
  #clock;
  #pool;
  #tokenFile;
  /**
   * One function for each call that is waiting for a lock at this proxy, which fails that call.
   * @type {Set<(error: unknown) => void>}
   */
  #waiting = new Set();
  #isCheckingHealth = false;

  /**
   * @param {string} address
   * @param {Credentials} credentials
   * @param {Clock} clock
   */
  constructor(address, credentials, clock) {
    this.address = address;
    this.#clock = clock;
    this.#tokenFile = credentials.tokenFile;
    this.#pool = new HttpPool(address, credentials);
  }

  /**
   * Calls a method that concerns one lock.
   * @type {(method: keyof typeof METHOD_PATHS, message: Message, options?: CallOptions) => Promise<Reply>}
   */
  call(method, message, options) {
    return this.#send(METHOD_PATHS[method], message, (response, token) => decodeResponse(response, [message], token), options);
  }

  get hasIdleConnection() { return this.#pool.hasIdleConnection; }

  /**
   * Treats the failure of a call from the main thread like that of its own, and returns the error.
   * @param {NonNullable<FirstAttempt["failure"]>} failure
   */
  adoptFailure({ error, details }) {
    if (details.isTimeout) this.#pool.onTimeout({ isSent: true });
    if (details.isUnavailable) this.#pool.markSuspect();
    return withFailureDetails(deserializeError(error), details);
  }

  /** See `HttpPool.resetUnanswered`. */
  resetUnanswered() {
    this.#pool.resetUnanswered();
  }

  /** Delays a request that is part of a burst. See `HttpPool.pace`. */
  pace() {
    return this.#pool.pace();
  }

  /**
   * Renews several leases. `decodeBatchResponse` describes the response.
   * @param {Message[]} renewals
   * @param {CallOptions} options
   */
  renewBatch(renewals, options) {
    return this.#send(RENEW_BATCH_PATH, { renewals }, (response, token) => decodeBatchResponse(response, renewals, token), options);
  }

  /**
   * Sends several acquires and releases. `encode` returns the body just before it is written.
   * @type {(encode: () => string, decode: Decode, options: CallOptions) => Promise<Reply>}
   */
  callBatch(encode, decode, options) {
    return this.#send(CALL_BATCH_PATH, encode, decode, options);
  }

  /** @type {(path: string, message: Message | (() => string), decode: Decode, options?: CallOptions) => Promise<Reply>} */
  #send(path, message, decode, { timeout = CALL_TIMEOUT, isWaiting = false, isRelease, cancellation, onStart, onUnanswered } = {}) {
    return new Promise((resolve, reject) => {
      cancellation?.throwIfCancelled();
      const token = this.#tokenFile && path !== HEALTH_PATH ? readToken(this.#tokenFile) : undefined;
      const body = typeof message === "function" ? /** @type {() => string} */ (message) : JSON.stringify(message);
      const sent = this.#clock.now();
      let isPending = true;
      const exchange = this.#pool.post(path, token, body, (outcome) => {
        const wasPending = isPending;
        stopWaiting();
        try {
          if (outcome instanceof Error) throw outcome;
          const response = decode(outcome, token);
          if (Array.isArray(response.results) && response.results.every(isUnavailable)) this.#pool.markSuspect();
          resolve({ sent, response });
        } catch (error) {
          if (isUnavailable(error)) this.#pool.markSuspect();
          if (wasPending && exchange.isSent && !failureDetails(error).isResponse) onUnanswered?.(Promise.reject(error));
          reject(error);
        }
      }, isWaiting ? undefined : PROXY_TIMEOUT, extraHeaders(path));
      exchange.isRelease = isRelease ?? path === METHOD_PATHS.Release;
      const stopWaiting = () => {
        if (!isPending) return;
        isPending = false;
        clearTimeout(timer);
        if (cancellation) cancellation.onCancel = undefined;
        if (isWaiting) this.#waiting.delete(fail);
      };
      const fail = (/** @type {unknown} */ error) => {
        if (!isPending) return;
        stopWaiting();
        reject(error);
        // A revocation that arrives after its caller has seen a failure could end the next holder's lease.
        exchange.close(path === METHOD_PATHS.Revoke ? 0 : Math.max(sent + timeout - this.#clock.now(), CALL_TIMEOUT));
        // From here on, the outcome of the exchange settles the promise for the late response.
        if (exchange.isSent) onUnanswered?.(new Promise((...settlers) => { [resolve, reject] = settlers; }));
      };
      const timer = setTimeout(() => {
        this.#pool.onTimeout(exchange);
        fail(new Unavailable(this.#pool.isLookingUp ? LOOKUP_TIMED_OUT : "the request timed out"));
      }, timeout);
      onStart?.(() => this.#pool.onTimeout(exchange));
      if (cancellation) cancellation.onCancel = fail;
      if (!isWaiting) return;
      this.#waiting.add(fail);
      if (!this.#isCheckingHealth) this.#runHealthChecks();
    });
  }

  async #runHealthChecks() {
    this.#isCheckingHealth = true;
    while (this.#waiting.size > 0) {
      await sleep(CALL_TIMEOUT);
      const waiting = [...this.#waiting];
      const problem = waiting.length > 0 && await this.#findReasonToLeave();
      if (problem) for (const fail of waiting) fail(new Unavailable(problem));
    }
    this.#isCheckingHealth = false;
  }

  /** Resolves to the reason why waiters should move to the next proxy, if there is one. */
  async #findReasonToLeave() {
    const health = await this.#checkHealth();
    if (health === "silent") return this.#pool.isLookingUp ? LOOKUP_TIMED_OUT : "the proxy did not respond to a health check";
    if (health === "serving") return undefined;

    for (const other of this.alternatives) {
      if (await other.#checkHealth() === "serving") return "the proxy has no quorum or is shutting down";
    }
    return undefined;
  }

  /**
   * Sends a health check. A rejection counts as serving, because a gateway may not route the check.
   * @returns {Promise<"serving" | "notServing" | "silent">}
   */
  async #checkHealth() {
    try {
      const { response } = await this.#send(HEALTH_PATH, { service: "redlock.v1.LockService" }, decodeHealthResponse);
      return response.isNotServing ? "notServing" : "serving";
    } catch (error) {
      const { isResponse, isStaleConnection } = failureDetails(error);
      if (isStaleConnection) return this.#checkHealth();
      return isResponse ? "serving" : "silent";
    }
  }
}
