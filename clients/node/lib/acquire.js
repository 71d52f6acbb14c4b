// Taking a lock: one request, repeated until it is granted or its time is over.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { Contended, Unavailable, visible } from "./errors.js";
import { pause } from "./proxies.js";
import { PATIENCE, milliseconds, seconds } from "./proxy.js";
import { release } from "./release.js";
import { Term } from "./term.js";

/** So long after its wait a request is repeated still where no proxy could carry it out. */
export const TROUBLE = 10_000;
/** Proxies take no longer wait: then they are asked again. */
const LONGEST_WAIT = 3_600_000;

/** The end of a lease: counted from before its request was sent, and never from the future, whatever the proxy says. */
export const endOf = (clock, sent, { servedFor, validity }) =>
  Math.min(sent + milliseconds(servedFor), clock.now()) + milliseconds(validity);

/** @param asked the name that was asked for: of several, the proxy says which one is in the way */
function contended({ owner = "", retryAfter, name }, asked) {
  const error = new Contended(`${visible(name || asked)} is held by ${visible(owner) || "a caller without a label"}`);
  return Object.assign(error, { owner: visible(owner), retryAfter: milliseconds(retryAfter) });
}

function mode({ shared, and, subtree, atMostEvery }) {
  if (shared) return "LOCK_MODE_SHARED";
  // Proxies that would ignore what else is asked for refuse this mode.
  return and?.length || subtree || atMostEvery > 0 ? "LOCK_MODE_ALL" : undefined;
}

export class Request {
  #thread;
  #wish;
  #signal;
  #waitEnds;
  #requestId = randomBytes(16).toString("base64");
  #attempt = 0;
  /** What is done for leases that nobody wants any more. */
  #strays = [];

  constructor(thread, wish, signal) {
    this.#thread = thread;
    this.#wish = wish;
    this.#signal = signal;
    this.#waitEnds = thread.clock.now() + wish.wait;
  }

  /** Gives what a lease begins with. */
  async take() {
    const { clock, gates, proxies } = this.#thread;
    for (;;) {
      const gate = this.#waitEnds > clock.now() ? gates.waits : gates.calls;
      const options = { gate, until: this.#waitEnds + TROUBLE, signal: this.#signal };
      const answer = await proxies.ask((proxy) => this.#ask(proxy), options);
      if (answer.lockId) return answer;
      const error = contended(answer.contended, this.#wish.name);
      const rest = pause(error.retryAfter);
      if (clock.now() + rest >= this.#waitEnds) throw error;
      await sleep(rest, undefined, { signal: this.#signal });
    }
  }

  /** After a cancellation: ends when no lease of this request can arrive any more, and those that did are given back. */
  async tidy() {
    await Promise.all(this.#strays);
  }

  async #ask(proxy) {
    const wait = Math.min(Math.max(this.#waitEnds - this.#thread.clock.now(), 0), LONGEST_WAIT);
    const { sent, answer } = await proxy.call("Acquire", this.#message(wait), {
      within: wait + PATIENCE,
      isWaiting: wait > 0,
      signal: this.#signal,
      abandoned: (late) => this.#strays.push(late.then(({ answer }) => this.#giveBack(answer)).catch(() => {})),
    });
    if (answer.contended) return answer;
    try {
      return { ...this.#granted(sent, answer.granted ?? {}), proxy };
    } catch (error) {
      this.#giveBack(answer).catch(() => {});
      throw error;
    }
  }

  #message(wait) {
    const { name, and, subtree, owner, reason, ttl, firstTtl, slots, notice } = this.#wish;
    return {
      name, moreNames: and, subtree, mode: mode(this.#wish), owner, reason,
      ttl: seconds(firstTtl), wait: seconds(wait), requestId: this.#requestId, attempt: ++this.#attempt,
      // A lease that would be given up at once is of no use.
      minValidity: seconds(Math.min(notice + 1, ttl)),
      ...(slots !== 1 && { slots }),
    };
  }

  #granted(sent, granted) {
    const { lockId, fencingToken, slot = 0 } = granted;
    const token = Number(fencingToken);
    if (typeof lockId !== "string" || !Number.isSafeInteger(token) || token < 1) {
      throw new Unavailable("it answered with neither a lease and its token nor a holder: is this redlockd?");
    }
    const { clock } = this.#thread;
    const term = Term.from(clock, this.#wish.notice, endOf(clock, sent, granted));
    if (term.isLost) throw new Unavailable("its answer came too late to be of use");
    return { lockId, token, slot, term, sent };
  }

  async #giveBack({ granted }) {
    if (!granted?.lockId) return;
    await release(this.#thread, { lockId: granted.lockId, until: this.#thread.clock.now() + this.#wish.firstTtl });
  }
}
