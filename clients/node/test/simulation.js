// Runs a real client on a virtual clock. The client's worker runs in the test's thread, and HTTP
// calls stay in memory, so time advances only after all pending work has run.

import { EventEmitter } from "node:events";
import http from "node:http";
import { syncBuiltinESMExports } from "node:module";
import { Readable } from "node:stream";
import timers from "node:timers/promises";
import threads from "node:worker_threads";

import { Client } from "../lib/client.js";
import { Clock } from "../lib/clock.js";
import { DEFAULT_HANDLERS } from "./mock.js";

/** @typedef {Record<string, (message: any) => any>} Handlers Responses by method, as in mock.js. */
/** @typedef {{ proxy: number, path: string, at: number, message: any }} Call */
/** @typedef {{ at: number, callback: () => void, interval?: number }} Timer */

/** Virtual milliseconds after which `run` fails. */
const RUN_TIMEOUT = 120_000;
let workerCount = 0;

export class Simulation {
  /** Virtual milliseconds since the start of the test. */
  now = 0;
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
    const proxies = handlers.map((overrides) => ({ ...DEFAULT_HANDLERS, ...overrides }));
    const servers = proxies.map((_, index) => `http://127.0.0.1:${index + 1}`);
    const [worker, parentPort] = [new EventEmitter(), new EventEmitter()];
    for (const [from, to] of [[worker, parentPort], [parentPort, worker]]) {
      from.postMessage = (message) => process.nextTick(() => to.emit("message", message));
    }
    const terminate = () => worker.emit("exit");
    this.#cleanups.push(terminate);
    this.#replace(threads, {
      parentPort,
      workerData: { servers, credentials: {} },
      Worker: function () { return Object.assign(worker, { ref() {}, unref() {}, terminate }); },
    });
    this.#replace(Clock.prototype, { now: () => this.now });
    this.#replace(http, { request: ({ port, path }) => this.#request(proxies, port - 1, path) });
    this.#replace(timers, { setTimeout: (delay, _, more) => this.sleep(delay, more?.signal) });
    this.#replace(globalThis, {
      setTimeout: (callback, delay) => this.#schedule(callback, delay),
      setInterval: (callback, delay) => this.#schedule(callback, delay, delay),
      clearTimeout: (timer) => this.#timers.delete(timer),
      clearInterval: (timer) => this.#timers.delete(timer),
    });
    syncBuiltinESMExports();
    // A new query string makes Node evaluate the module again.
    await import(`../lib/worker.js?${++workerCount}`);
    return new Client(/** @type {any} */ ({ servers }));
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
    for (;;) {
      await timers.setImmediate();
      if (isSettled) return promise;
      const [next] = [...this.#timers].sort((a, b) => a.at - b.at);
      if (!next || next.at > RUN_TIMEOUT) throw new Error(`still pending at ${this.now} ms`);
      this.now = Math.max(this.now, next.at);
      if (next.interval) next.at += next.interval;
      else this.#timers.delete(next);
      next.callback();
    }
  }

  /** @type {(duration: number) => Promise<void>} */
  advance(duration) {
    return this.run(this.sleep(duration));
  }

  /** @type {(callback: () => void, delay: number, interval?: number) => Timer} */
  #schedule(callback, delay, interval = 0) {
    if (delay >= 2 ** 31) throw new RangeError(`a real timer would overflow at ${delay} ms`);
    const timer = { at: this.now + delay, callback, interval };
    this.#timers.add(timer);
    return timer;
  }

  /** @type {(target: object, properties: object) => void} */
  #replace(target, properties) {
    const originals = Object.fromEntries(Object.keys(properties).map((key) => [key, target[key]]));
    this.#cleanups.push(() => Object.assign(target, originals));
    Object.assign(target, properties);
  }

  /** @type {(proxies: Handlers[], proxy: number, path: string) => object} */
  #request(proxies, proxy, path) {
    const request = new EventEmitter();
    request.socket = { end() {} };
    request.destroy = () => request.emit("error", new Error("socket hang up"));
    request.end = async (body) => {
      const message = JSON.parse(body);
      this.#calls.push({ proxy, path, at: this.now, message });
      const result = await proxies[proxy][path.split("/").at(-1)](message);
      const { http: statusCode = 200, json = result, text = JSON.stringify(json) } = result;
      const response = Readable.from([Buffer.from(text)]);
      request.emit("response", Object.assign(response, { statusCode, headers: {} }));
    };
    process.nextTick(() => request.emit("socket", request.socket));
    return request;
  }
}
