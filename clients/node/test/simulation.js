// Runs a real client on a virtual clock. The client's worker runs in the test's thread, and HTTP
// calls stay in memory, so time advances only after all pending work has run.

import { EventEmitter } from "node:events";
import { syncBuiltinESMExports } from "node:module";
import timers from "node:timers/promises";
import threads from "node:worker_threads";

import { Client } from "../lib/client.js";
import { Clock } from "../lib/clock.js";
import { HttpPool } from "../lib/http-pool.js";
import * as mock from "./mock.js";

/** @typedef {Record<string, (message: any) => any>} Handlers Responses as in mock.js, or connection errors. */
/** @typedef {{ proxy: number, path: string, at: number, message: any }} Call */
/** @typedef {{ at: number, callback: () => void }} Timer */

/** Virtual milliseconds after which `run` fails. */
const RUN_TIMEOUT = 120_000;
let workerCount = 0;

/** Returns a grant that expires after 2 s, so that a missed renewal loses the lease. */
export const granted = (more) => mock.granted({ validity: "2s", ...more });

/** The responses of a healthy proxy, with short validities. */
export const DEFAULT_HANDLERS = {
  ...mock.DEFAULT_HANDLERS,
  Acquire: () => granted(),
  Renew: () => ({ renewed: { validity: "2s" } }),
  RenewBatch: ({ renewals }) => ({ results: renewals.map(({ ttl }) => ({ renewed: { validity: ttl } })) }),
};

/**
 * Returns a test function in which virtual time advances whenever `body` waits. The body must call
 * `start` before it first waits, and must not call `run` or `advance`.
 * @type {(body: (sim: Simulation) => Promise<void>) => () => Promise<void>}
 */
export const simulated = (body) => () => {
  const sim = new Simulation();
  return sim.run(body(sim)).finally(() => sim.stop());
};

export class Simulation {
  /** Virtual milliseconds since the start of the test. */
  now = 0;
  /** Virtual milliseconds that a message to the worker takes to arrive. */
  messageDelay = 0;
  /** @type {{ name: string, error: Error }[]} */
  renewalErrors = [];
  /** @type {Handlers[]} The responses of each proxy, which a test may change. */
  handlers = [];
  /** @type {Promise<unknown> | undefined} */
  #workerImport;
  /** @type {Call[]} */
  #calls = [];
  /** @type {Set<Timer>} */
  #timers = new Set();
  /** @type {(() => void)[]} */
  #cleanups = [];

  /**
   * Replaces the clock, timers, HTTP and threads until `stop`, and returns a client.
   * @param {Handlers[]} handlers for each proxy, the responses that differ from a healthy one
   * @returns {Promise<Client>}
   */
  async start(...handlers) {
    this.handlers = handlers.map((overrides) => {
      const CallBatch = (batch) => mock.runCallBatch(batch, (method, message) => all[method](message));
      const all = { CallBatch, ...DEFAULT_HANDLERS, ...overrides };
      return all;
    });
    const servers = handlers.map((_, index) => `http://127.0.0.1:${index + 1}`);
    const [worker, parentPort] = [new EventEmitter(), new EventEmitter()];
    for (const [from, to] of [[worker, parentPort], [parentPort, worker]]) {
      from.postMessage = (message) => {
        const deliver = () => to.emit("message", message);
        if (from === worker && this.messageDelay) this.#schedule(deliver, this.messageDelay);
        else process.nextTick(deliver);
      };
    }
    const terminate = () => worker.emit("exit");
    this.#cleanups.push(terminate);
    this.#replace(threads, {
      parentPort,
      receiveMessageOnPort: () => undefined,
      workerData: { servers, credentials: {}, reportsRenewalErrors: true },
      Worker: function () { return Object.assign(worker, { ref() {}, unref() {}, terminate }); },
    });
    this.#replace(Clock.prototype, { now: () => this.now });
    const request = this.#request.bind(this, this.handlers);
    this.#replace(HttpPool.prototype, {
      post(path, _token, body, onOutcome) {
        return request(servers.indexOf(this.address), path, typeof body === "string" ? body : body(), onOutcome);
      },
    });
    this.#replace(timers, { setTimeout: (delay, _, more) => this.sleep(delay, more?.signal) });
    this.#replace(globalThis, {
      setTimeout: (callback, delay) => this.#schedule(callback, delay),
      // A tick that a microtask schedules runs after all microtasks, as an immediate does.
      setImmediate: (callback) => queueMicrotask(() => process.nextTick(callback)),
      clearTimeout: (timer) => this.#timers.delete(timer),
    });
    syncBuiltinESMExports();
    // A new query string makes Node evaluate the module again.
    this.#workerImport = import(`../lib/worker.js?${++workerCount}`);
    await this.#workerImport;
    return new Client(/** @type {any} */ ({ servers, onRenewalError: (error, { name }) => this.renewalErrors.push({ name, error }) }));
  }

  /** Restores everything that `start` replaced. */
  stop() {
    for (const cleanup of this.#cleanups) cleanup();
    syncBuiltinESMExports();
  }

  /** @type {(method: string) => Call[]} */
  calls(method) {
    return this.#calls.filter(({ path }) => path.endsWith(`/${method}`));
  }

  /** @type {(method: string) => number[]} */
  times(method) {
    return this.calls(method).map(({ at }) => at);
  }

  /** @type {(delay: number, signal?: AbortSignal) => Promise<void>} */
  sleep(delay, signal) {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const abort = () => reject(signal.reason);
      signal?.addEventListener("abort", abort);
      this.#schedule(() => resolve(signal?.removeEventListener("abort", abort)), delay);
    });
  }

  /**
   * Fires timers in order until the promise settles.
   * @type {<T>(promise: Promise<T>) => Promise<T>}
   */
  async run(promise) {
    let isSettled = false;
    Promise.allSettled([promise]).then(() => { isSettled = true; });
    await this.#workerImport;
    for (;;) {
      await timers.setImmediate();
      if (isSettled) return promise;
      const [next] = [...this.#timers].sort((a, b) => a.at - b.at);
      if (!next || next.at > RUN_TIMEOUT) throw new Error(`still pending at ${this.now} ms`);
      this.now = Math.max(this.now, next.at);
      this.#timers.delete(next);
      next.callback();
    }
  }

  /** @type {(duration: number) => Promise<void>} */
  advance(duration) {
    return this.run(this.sleep(duration));
  }

  /** @type {(callback: () => void, delay: number) => Timer} */
  #schedule(callback, delay) {
    if (delay >= 2 ** 31) throw new RangeError(`a real timer would overflow at ${delay} ms`);
    // Node's timers also truncate their delay to whole milliseconds.
    const timer = { at: this.now + Math.trunc(delay), callback };
    this.#timers.add(timer);
    return timer;
  }

  /** @type {(target: object, properties: object) => void} */
  #replace(target, properties) {
    const originals = Object.fromEntries(Object.keys(properties).map((key) => [key, target[key]]));
    this.#cleanups.push(() => Object.assign(target, originals));
    Object.assign(target, properties);
  }

  /** @type {(proxies: Handlers[], proxy: number, path: string, body: string, onOutcome: (outcome: object) => void) => object} */
  #request(proxies, proxy, path, body, onOutcome) {
    let isSettled = false;
    const settle = (outcome) => {
      if (!isSettled) onOutcome(outcome);
      isSettled = true;
    };
    const message = JSON.parse(body);
    this.#calls.push({ proxy, path, at: this.now, message });
    Promise.resolve(message).then(proxies[proxy][path.split("/").at(-1)]).then((result) => {
      if (result instanceof Error) return settle(result);
      const { http: status = 200, json = result, text = JSON.stringify(json), type } = result;
      settle({ status, text, contentType: type });
    });
    return { isSent: true, close: (readFor) => this.#schedule(() => settle(new Error("the connection was closed")), readFor) };
  }
}
