import { AsyncLocalStorage } from "node:async_hooks";
import { setTimeout as sleep } from "node:timers/promises";

import { Contended, Invalid, Unavailable, sanitize } from "./errors.js";
import { Lease } from "./lease.js";
import { checkOptions, lockSpec } from "./options.js";
import { clientSettings } from "./settings.js";
import { WorkerHandle } from "./worker-handle.js";

/** @import { AttachOptions, ClientOptions, LeadOptions, LockOptions, UsingOptions } from "../index.cjs" */
/** @import { HeldLock } from "./held-lock.js" */
/** @import { Backend, LockSpec } from "./types.js" */

/** The private option with which the test double replaces the worker thread. */
export const BACKEND = Symbol("backend");
/** The delay before `lead` retries after an `Unavailable` error, in milliseconds. */
const LEAD_RETRY_DELAY = 1_000;

/**
 * Returns whether `error` only reports that `signal` was aborted.
 * @type {(signal: AbortSignal, error: any) => boolean}
 */
const isAbortError = (signal, error) => signal.aborted && (error === signal.reason || error?.name === "AbortError");

/**
 * Rejects a generator or generator function, whose body would run after the lock was released.
 * @param {any} value
 */
function rejectGenerator(value) {
  if (/^\[object (Async)?Generator(Function)?\]$/.test(Object.prototype.toString.call(value))) {
    throw new Invalid("the work must not be or return a generator, which would run after the release; call `lock` inside the generator");
  }
}

/** @param {unknown} work */
function checkWork(work) {
  if (typeof work !== "function") throw new Invalid("the work must be a function; pass the name, the options and then the work");
  rejectGenerator(work);
}

/**
 * Runs `work`, releases the lease, and rejects with `Lost` if the lease was lost in between.
 * @type {<T>(held: HeldLock, work: (lock: Lease) => T | Promise<T>, stopSignal?: AbortSignal) => Promise<T>}
 */
async function runBlock(held, work, stopSignal) {
  const lock = new Lease(held, stopSignal);
  // Reading `isValid` aborts the signal if the lease expired while the event loop was blocked.
  const isLost = () => !lock.isValid && !held.isDetached && held.signal.aborted;
  let failed = true;
  try {
    if (isLost()) throw held.signal.reason;
    const result = await work(lock);
    rejectGenerator(result);
    // A leader that returns after a loss has stopped as requested, which is not a failure.
    if (isLost() && !stopSignal) throw held.signal.reason;
    failed = false;
    return result;
  } finally {
    // A failed release must not mask the work's outcome. The lease then expires by itself.
    await lock.release({ failed }).catch(() => {});
  }
}

/**
 * Returns a function that runs `work` through `using`, with a lock name derived from its arguments.
 * @param {Client["using"]} using
 * @param {string | ((...args: any[]) => string)} name
 * @param {UsingOptions} options
 * @param {(lock: Lease, ...args: any[]) => unknown} work
 */
export function wrapWork(using, name, options, work) {
  if (!["string", "function"].includes(typeof name)) throw new Invalid("the lock name must be a string, or a function that returns one");
  checkOptions("using", options);
  checkWork(work);
  /** @type {(this: unknown, ...args: unknown[]) => Promise<unknown>} */
  return async function (...args) {
    return using(typeof name === "string" ? name : name.apply(this, args), options, (lock) => work.call(this, lock, ...args));
  };
}

/** A lock client whose leases are renewed by one worker thread. See `index.d.cts`. */
export class Client {
  #owner;
  /** @type {Backend} */
  #backend;
  /** @type {Promise<void> | undefined} */
  #closed;
  #isClosed = false;
  /**
   * The locks of the enclosing `reentrant` blocks, by the names that they cover.
   * @type {AsyncLocalStorage<Map<string, HeldLock>>}
   */
  #scope = new AsyncLocalStorage();

  /** @param {ClientOptions & { [BACKEND]?: Backend }} options */
  constructor(options = {}) {
    const backend = options?.[BACKEND];
    const { owner, onRenewalError, ...connection } = clientSettings(options, backend ? {} : process.env);
    this.#owner = owner;
    this.#backend = backend ?? new WorkerHandle(connection, onRenewalError);
  }

  /** @type {(name: string, options?: LockOptions) => Promise<Lease>} */
  async lock(name, options = {}) {
    const spec = lockSpec("lock", name, options, this.#owner);
    return new Lease(await this.#openBackend().lock(spec, options.signal));
  }

  /** @type {(name: string, options?: LockOptions) => Promise<Lease | null>} */
  async tryLock(name, options) {
    try {
      return await this.lock(name, options);
    } catch (error) {
      if (error instanceof Contended) return null;
      throw error;
    }
  }

  /** @type {(lockId: string, options?: AttachOptions) => Promise<Lease>} */
  async attach(lockId, options = {}) {
    if (typeof lockId !== "string" || !lockId) throw new Invalid("the lock ID must be the string to which `detach` resolved");
    return new Lease(await this.#openBackend().attach(lockId, lockSpec("attach", "", options, this.#owner)));
  }

  /** @type {<T>(name: string, options: UsingOptions, work: (lock: Lease) => T | Promise<T>) => Promise<T>} */
  async using(name, options = {}, work) {
    const spec = lockSpec("using", name, options, this.#owner);
    checkWork(work);
    const backend = this.#openBackend();
    if (!options.reentrant) return runBlock(await backend.lock(spec, options.signal), work);

    const key = JSON.stringify([[name, ...spec.and ?? []].sort(), Boolean(spec.subtree)]);
    const scope = this.#scope.getStore();
    const outer = scope?.get(key);
    // A timer or callback can inherit the scope of a block that has already ended.
    if (outer?.holders && !outer.isDetached) {
      options.signal?.throwIfAborted();
      if (outer.isShared && !spec.shared) {
        throw new Invalid(`cannot re-enter the shared lock ${sanitize(name)} exclusively; set \`shared\` or lock the outer block exclusively`);
      }
      return runBlock(outer, work);
    }
    const held = await backend.lock(spec, options.signal);
    return this.#scope.run(new Map(scope).set(key, held), () => runBlock(held, work));
  }

  /** @type {(name: string | ((...args: any[]) => string), options: UsingOptions, work: (...args: any[]) => any) => any} */
  wrap(name, options, work) {
    return wrapWork(this.using.bind(this), name, options, work);
  }

  /** @type {(name: string, options: LeadOptions, work: (lock: Lease) => unknown) => Promise<void>} */
  async lead(name, options, work) {
    const spec = { ...lockSpec("lead", name, options, this.#owner), wait: Infinity };
    checkWork(work);
    this.#openBackend();
    const signal = options.signal ?? new AbortController().signal;
    while (!signal.aborted && !this.#isClosed) {
      const held = await this.#campaign(spec, signal);
      if (!held) continue;
      try {
        await runBlock(held, work, signal);
        if (options.repeat === false && (held.isDetached || !held.signal.aborted)) return;
      } catch (error) {
        if (!isAbortError(held.signal, error) && !isAbortError(signal, error)) throw error;
      }
    }
  }

  /**
   * Waits for the lock. Resolves to `undefined` on abort or close, or after a delay if unavailable.
   * @param {LockSpec} spec
   * @param {AbortSignal} signal
   */
  async #campaign(spec, signal) {
    try {
      return await this.#backend.lock(spec, signal);
    } catch (error) {
      if (signal.aborted || this.#isClosed) return undefined;
      if (!(error instanceof Unavailable)) throw error;
      return sleep(LEAD_RETRY_DELAY, undefined, { signal }).catch(() => undefined);
    }
  }

  /** @param {string} name */
  async leader(name) {
    return this.#openBackend().leader(name);
  }

  async close() {
    // Set the flag first, because closing runs the listeners of loss signals synchronously.
    if (!this.#isClosed) {
      this.#isClosed = true;
      this.#closed = this.#backend.close();
    }
    await this.#closed;
  }

  async [Symbol.asyncDispose]() {
    await this.close();
  }

  /** Returns the backend, or throws `Invalid` if the client is closed. */
  #openBackend() {
    if (this.#isClosed) throw new Invalid("the client was closed; create a new Client");
    return this.#backend;
  }
}
