// Decides whether the main thread may send a call, and on which connection. It never chooses a proxy:
// with each grant, the worker offers its current one.

import { DirectConnection } from "./connection.js";

/** @import { Clock } from "../clock.js" */
/** @import { Credentials } from "../types.js" */

const MAX_CONNECTIONS = 8;
/**
 * How long an offer lasts, in milliseconds. The next acquire then goes through the worker, which
 * thereby keeps a connection for renewals and retries.
 */
const OFFER_TIMEOUT = 5_000;
/** How long offers are ignored after a failure, in milliseconds. */
const FAILURE_PAUSE = 5_000;
/** The number of successive offers from which a client is busy enough for further connections. */
export const MIN_OFFERS = 8;

export class DirectPool {
  /** The index of the offered proxy. */
  proxy = 0;
  #settings;
  #clock;
  /** @type {DirectConnection[]} */
  #connections = [];
  #offers = 0;
  #offeredUntil = 0;
  #pausedUntil = 0;

  /**
   * @param {{ servers: string[], credentials: Credentials }} settings
   * @param {Clock} clock
   */
  constructor(settings, clock) {
    this.#settings = settings;
    this.#clock = clock;
  }

  /** @param {number} proxy */
  offer(proxy) {
    const now = this.#clock.now();
    if (now < this.#pausedUntil) return;

    const wasIdle = now > this.#offeredUntil && !this.#connections.some(({ isOpen }) => isOpen);
    if (wasIdle || proxy !== this.proxy) this.#reset();
    this.proxy = proxy;
    this.#offers++;
    this.#offeredUntil = now + OFFER_TIMEOUT;
  }

  /** Leaves all calls to the worker for a while. */
  pause() {
    this.#pausedUntil = this.#clock.now() + FAILURE_PAUSE;
    this.#reset();
  }

  /** Returns a ready connection. Without one, it may start to open one for later calls. */
  find() {
    if (this.#offers < MIN_OFFERS || this.#clock.now() > this.#offeredUntil) return undefined;

    const ready = this.#connections.find(({ isReady }) => isReady);
    if (!ready) this.#grow();
    return ready;
  }

  #grow() {
    const latest = this.#connections.at(-1);
    if (latest && !latest.hasConnected) {
      if (!latest.isOpen) this.pause();
      return;
    }

    this.#connections = this.#connections.filter(({ isOpen }) => isOpen);
    if (this.#connections.length === MAX_CONNECTIONS) return;
    try {
      this.#connections.push(new DirectConnection(this.#settings.servers[this.proxy], this.#settings.credentials));
    } catch {
      // The worker reports an unreadable TLS file.
      this.pause();
    }
  }

  #reset() {
    this.#offers = 0;
    for (const connection of this.#connections.splice(0)) connection.retire();
  }
}
