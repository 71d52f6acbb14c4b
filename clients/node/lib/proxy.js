// JSON calls to one proxy over HTTP, with timeouts and health checks.

import fs from "node:fs";
import http from "node:http";
import https from "node:https";
import { setTimeout as sleep } from "node:timers/promises";

import { route } from "./address.js";
import { Unavailable } from "./errors.js";
import { decodeResponse, failureDetails, readResponse, withFailureDetails } from "./response.js";

/** @import { Clock } from "./clock.js" */
/** @import { HttpResponse } from "./response.js" */
/** @import { Credentials, Message } from "./types.js" */

/**
 * A response, with the time just before its request was sent.
 * @typedef {{ sent: number, response: Message }} Reply
 */

/**
 * One HTTP request in flight.
 * @typedef {object} Exchange
 * @property {number} sent the time just before the request was sent
 * @property {boolean} isConnected whether the request may have reached the proxy
 * @property {Promise<HttpResponse>} reply
 * @property {(readFor: number) => void} close ends the request, but keeps reading for `readFor` ms
 */

/**
 * The timeout for a call that does not wait for a lock, in milliseconds. Also the interval between
 * health checks while a call waits.
 */
export const CALL_TIMEOUT = 2_000;
const MAX_TOKEN_LENGTH = 16 << 10;
/** The statuses with which a load balancer reports that it cannot reach a proxy. */
const GATEWAY_ERRORS = [502, 503, 504];

/**
 * An HTTPS agent that reads the TLS files for each new connection, so that certificates can be
 * rotated. Session resumption is disabled because it would keep using the old certificate.
 */
class TlsAgent extends https.Agent {
  #files;

  /**
   * @param {https.AgentOptions} options
   * @param {Credentials} credentials
   */
  constructor(options, { caFile: ca, certFile: cert, keyFile: key, serverName: servername }) {
    super({ ...options, maxCachedSessions: 0, ...(servername && { servername }) });
    this.#files = Object.entries({ ca, cert, key }).filter(([, file]) => file);
  }

  /** @type {https.Agent["createConnection"]} */
  createConnection(options, connected) {
    const texts = this.#files.map(([what, file]) => [what, fs.readFileSync(/** @type {string} */ (file))]);
    return super.createConnection({ ...options, ...Object.fromEntries(texts) }, connected);
  }
}

/**
 * Reads the bearer token. Every call does this, so that the file can be rotated.
 * @param {string} file
 */
function readToken(file) {
  const token = fs.readFileSync(file, "utf8").replace(/^\ufeff/, "").trim();
  if (token.length <= MAX_TOKEN_LENGTH && /^[!-~]+$/.test(token)) return token;
  throw new Error(`${file}: expected one token of printable ASCII without spaces`);
}

export class RedlockProxy {
  #clock;
  #http;
  #options;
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
    const to = route(address);
    const encrypted = to.protocol === "https:";
    this.#http = encrypted ? https : http;
    const keep = { keepAlive: true, timeout: 15_000 };
    this.#options = { ...to, method: "POST", agent: encrypted ? new TlsAgent(keep, credentials) : new http.Agent(keep) };
  }

  /**
   * Calls a method. If `isWaiting` is set, the call also fails when a health check fails.
   *
   * If the call ends without a response although the proxy may have received it, `onUnanswered`
   * receives a promise for a response that may still arrive.
   *
   * @param {string} method
   * @param {Message} message
   * @param {{
   *   timeout?: number, isWaiting?: boolean, signal?: AbortSignal,
   *   onUnanswered?: (response: Promise<Reply>) => void,
   * }} options
   * @returns {Promise<Reply>}
   */
  async call(method, message, { timeout = CALL_TIMEOUT, isWaiting = false, signal, onUnanswered } = {}) {
    signal?.throwIfAborted();
    const token = this.#tokenFile && readToken(this.#tokenFile);
    const secrets = [message.lockId, message.requestId, token].filter(Boolean);
    const exchange = this.#send(`redlock.v1.LockService/${method}`, message, token);
    const pending = exchange.reply.then((reply) => ({ sent: exchange.sent, response: decodeResponse(reply, secrets) }));
    try {
      return await this.#withTimeout(pending, timeout, isWaiting, signal);
    } catch (error) {
      exchange.close(Math.max(exchange.sent + timeout - this.#clock.now(), CALL_TIMEOUT));
      if (exchange.isConnected && !failureDetails(error).isResponse) onUnanswered?.(pending);
      throw error;
    }
  }

  /** @type {<T>(pending: Promise<T>, time: number, isWaiting?: boolean, signal?: AbortSignal) => Promise<T>} */
  async #withTimeout(pending, time, isWaiting = false, signal = undefined) {
    /** @type {(error: unknown) => void} */
    let fail = () => {};
    /** @type {Promise<never>} */
    const failed = new Promise((_, reject) => { fail = reject; });
    const cancel = () => fail(signal?.reason);
    const timer = setTimeout(() => fail(new Unavailable("the request timed out")), time);
    signal?.addEventListener("abort", cancel);
    if (isWaiting) {
      this.#waiting.add(fail);
      if (!this.#isCheckingHealth) this.#runHealthChecks();
    }
    try {
      return await Promise.race([pending, failed]);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", cancel);
      this.#waiting.delete(fail);
    }
  }

  /** @type {(path: string, message: Message, token?: string) => Exchange} */
  #send(path, message, token) {
    const headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) };
    const request = this.#http.request({ ...this.#options, path: `/${path}`, headers });
    let isSettled = false;
    /** @type {Promise<HttpResponse>} */
    const reply = new Promise((resolve, reject) => {
      request.on("socket", (socket) => {
        if (socket.connecting) socket.once("connect", () => { exchange.isConnected = true; });
        else exchange.isConnected = true;
        exchange.sent = this.#clock.now();
        request.end(JSON.stringify(message));
      });
      request.on("response", (response) => readResponse(response).then(resolve, reject));
      request.on("error", (/** @type {NodeJS.ErrnoException} */ error) => {
        const isStaleConnection = request.reusedSocket && ["ECONNRESET", "EPIPE"].includes(error.code ?? "");
        reject(withFailureDetails(error, { isStaleConnection }));
      });
    });
    /** @type {Exchange} */
    const exchange = {
      sent: 0,
      isConnected: false,
      reply: reply.finally(() => { isSettled = true; }),
      close(readFor) {
        // After the response, the connection may already belong to another call.
        if (isSettled) return;
        if (!exchange.isConnected) return void request.destroy();
        // Half-close, so that a grant in transit is still received and can be released.
        request.socket?.end();
        const end = setTimeout(() => request.destroy(), readFor);
        exchange.reply.finally(() => clearTimeout(end)).catch(() => {});
      },
    };
    return exchange;
  }

  async #runHealthChecks() {
    this.#isCheckingHealth = true;
    while (this.#waiting.size > 0) {
      await sleep(CALL_TIMEOUT);
      const waiting = [...this.#waiting];
      if (waiting.length > 0 && !await this.#isAlive()) {
        for (const fail of waiting) fail(new Unavailable("the proxy did not respond to a health check"));
      }
    }
    this.#isCheckingHealth = false;
  }

  /**
   * Sends a health check. Any response from the proxy counts, because an unhealthy proxy fails its
   * waiters.
   * @returns {Promise<boolean>}
   */
  async #isAlive() {
    /** @type {Exchange | undefined} */
    let exchange;
    try {
      exchange = this.#send("grpc.health.v1.Health/Check", {});
      const reply = await this.#withTimeout(exchange.reply, CALL_TIMEOUT);
      if (GATEWAY_ERRORS.includes(reply.status ?? 0)) decodeResponse(reply, []);
      return true;
    } catch (error) {
      exchange?.close(CALL_TIMEOUT);
      const { isResponse = false, isStaleConnection } = failureDetails(error);
      return isStaleConnection ? this.#isAlive() : isResponse;
    }
  }
}
