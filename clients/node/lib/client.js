import { AsyncLocalStorage } from "node:async_hooks";
import { setTimeout as sleep } from "node:timers/promises";
import { MessageChannel } from "node:worker_threads";

import { blockArguments, blockResult, runBlock } from "./block.js";
import { Contended, Invalid, Unavailable, sanitize } from "./errors.js";
import { Lease } from "./lease.js";
import { checkKeys, checkOptions, lockSpec } from "./options.js";
import { isInsideJob } from "./running-jobs.js";
import { clientSettings } from "./settings.js";
import { WorkerHandle } from "./worker-handle.js";

/** @import { AttachOptions, ClientOptions, LockOptions, TokenOptions } from "../index.cjs" */
/** @import { HeldLock } from "./held-lock.js" */
/** @import { Backend, LockSpec } from "./types.js" */

/** The private option with which the test double replaces the worker thread. */
export const BACKEND = Symbol("backend");
/** The private method for the drop-in. It is registered, so that `import` and `require` share it. */
export const INTERNALS = Symbol.for("redlockd.internals");
/** The delay before `lead` retries after an `Unavailable` error, in milliseconds. */
const LEAD_RETRY_DELAY = 1_000;
/**
 * How long `close` waits for work with an `atMostEvery` period, in milliseconds. An exit can then
 * still end the period before Docker kills the process, which it does after 10 s.
 */
const JOB_STOP_TIMEOUT = 8_000;

/**
 * Returns whether `error` only reports that `signal` was aborted.
 * @type {(signal: AbortSignal, error: any) => boolean}
 */
const isAbortError = (signal, error) => signal.aborted && (error === signal.reason || error?.name === "AbortError");

/**
 * Returns a function that runs `work` through `using`, with a lock name derived from its arguments.
 * @param {Client["using"]} using
 * @param {string | ((...args: any[]) => string)} name
 * @param {unknown} optionsOrWork
 * @param {unknown} [lastArgument]
 */
export function wrapWork(using, name, optionsOrWork, lastArgument) {
  if (!["string", "function"].includes(typeof name)) throw new Invalid("the lock name must be a string, or a function that returns one");
  const [options, work] = blockArguments(optionsOrWork, lastArgument);
  checkOptions("using", options);
  /** @type {(this: unknown, ...args: unknown[]) => Promise<unknown>} */
  return async function (...args) {
    /** @type {(lock: Lease) => unknown} */
    const call = (lock) => work.call(this, lock, ...args);
    return using(typeof name === "string" ? name : name.apply(this, args), options, call);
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
  /**
   * The unfinished blocks that have an `atMostEvery` period.
   * @type {Set<{ held: HeldLock, ended: Promise<unknown> }>}
   */
  #jobs = new Set();

  /** @param {ClientOptions & { [BACKEND]?: Backend }} options */
  constructor(options = {}) {
    const backend = options?.[BACKEND];
    const { owner, onRenewalError, ...connection } = clientSettings(options, backend ? {} : process.env);
    this.#owner = owner;
    this.#backend = backend ?? new WorkerHandle(connection, onRenewalError);
  }

  /** @type {(name: string, options?: LockOptions & TokenOptions) => Promise<Lease>} */
  async lock(name, options = {}) {
    const spec = lockSpec("lock", name, options, this.#owner);
    return new Lease(await this.#openBackend().lock(spec, options.signal));
  }

  /** @type {(name: string, options?: LockOptions & TokenOptions) => Promise<Lease | null>} */
  async tryLock(name, options) {
    try {
      return await this.lock(name, options);
    } catch (error) {
      if (error instanceof Contended) return null;
      throw error;
    }
  }

  /** @type {(lockId: string, options?: AttachOptions & TokenOptions) => Promise<Lease>} */
  async attach(lockId, options = {}) {
    if (typeof lockId !== "string" || !lockId) throw new Invalid("the lock ID must be the string to which `detach` resolved");
    const lease = new Lease(await this.#openBackend().attach(lockId, lockSpec("attach", "", options, this.#owner)));
    if (lease.token !== null || options.bestEffortToken) return lease;

    // Without the option, the program expects a number, and would send `null` to its resource.
    const message = `the lease of ${sanitize(lease.name)} has no fencing token; pass \`bestEffortToken\` to \`attach\`, and handle a \`token\` of null`;
    return Object.defineProperty(lease, "token", { enumerable: false, get() { throw new Invalid(message); } });
  }

  /** @type {(name: string, optionsOrWork: unknown, lastArgument?: unknown) => Promise<any>} */
  async using(name, optionsOrWork, lastArgument) {
    const [options, work] = blockArguments(optionsOrWork, lastArgument);
    const spec = lockSpec("using", name, options, this.#owner);
    const backend = this.#openBackend();
    if (!options.reentrant) return blockResult(await this.#runBlock(await backend.lock(spec, options.signal), work));

    const key = JSON.stringify([[name, ...spec.and ?? []].sort(), Boolean(spec.subtree)]);
    const scope = this.#scope.getStore();
    const outer = scope?.get(key);
    // A timer or callback can inherit the scope of a block that has already ended.
    if (outer?.holders && !outer.isDetached) {
      options.signal?.throwIfAborted();
      outer.checkReentry(spec);
      return blockResult(await this.#runBlock(outer, work));
    }
    const held = await backend.lock(spec, options.signal);
    return blockResult(await this.#scope.run(new Map(scope).set(key, held), () => this.#runBlock(held, work)));
  }

  /** @type {(name: string | ((...args: any[]) => string), optionsOrWork: unknown, lastArgument?: unknown) => any} */
  wrap(name, optionsOrWork, lastArgument) {
    return wrapWork(this.using.bind(this), name, optionsOrWork, lastArgument);
  }

  /** @type {(name: string, optionsOrWork: unknown, lastArgument?: unknown) => Promise<void>} */
  async lead(name, optionsOrWork, lastArgument) {
    const [options, work] = blockArguments(optionsOrWork, lastArgument);
    const spec = { ...lockSpec("lead", name, options, this.#owner), wait: Infinity };
    this.#openBackend();
    const signal = options.signal ?? new AbortController().signal;
    // An open port keeps the process alive while the work only awaits its signal. A timer would
    // too, but a test that runs all fake timers would then never finish.
    const keepAlive = new MessageChannel().port1;
    keepAlive.ref();
    try {
      while (!signal.aborted && !this.#isClosed) {
        const held = await this.#campaign(spec, signal);
        if (!held) continue;
        const { failure, loss } = await this.#runBlock(held, work, signal);
        if (loss) continue;
        if (failure && !isAbortError(held.signal, failure.error) && !isAbortError(signal, failure.error)) throw failure.error;
        if (!failure && options.repeat === false) return;
      }
    } finally {
      keepAlive.close();
    }
  }

  /** @type {typeof runBlock} */
  #runBlock(held, work, stopSignal) {
    if (held.holders > 0 || !held.hasUndecidedPeriod) return runBlock(held, work, stopSignal);

    // Add the job before its work starts, which may call `close` at once.
    const ended = Promise.resolve().then(() => runBlock(held, work, stopSignal));
    const job = { held, ended };
    this.#jobs.add(job);
    return ended.finally(() => this.#jobs.delete(job));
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

  /** @type {(name: string, options?: { reason?: string }) => Promise<boolean>} */
  async forceRelease(name, options = {}) {
    if (typeof name !== "string") throw new Invalid("the lock name must be a string");
    checkKeys(options, ["reason"], '{ reason: "the worker was replaced" }');
    return this.#openBackend().revoke({ name, reason: options.reason || "released by name" });
  }

  async close() {
    const jobsEnded = this.#interruptJobs();
    // Set the flag first, because closing runs the listeners of loss signals synchronously.
    if (!this.#isClosed) {
      this.#isClosed = true;
      this.#closed = this.#backend.close();
    }
    await Promise.all([this.#closed, jobsEnded]);
  }

  /** Waits until the jobs have released their locks, because a framework may kill the process next. */
  async #interruptJobs() {
    const jobs = [...this.#jobs].filter(({ held }) => held.hasUndecidedPeriod);
    const others = jobs.filter(({ held }) => !isInsideJob(held));
    for (const { held } of others) held.isInterrupted = true;
    // A job waits for no other either, because that one may also be closing the client.
    if (others.length === 0 || others.length < jobs.length) return;

    const timer = new AbortController();
    await Promise.race([Promise.all(others.map(({ ended }) => ended)), sleep(JOB_STOP_TIMEOUT, undefined, { signal: timer.signal })]);
    timer.abort();
  }

  async [Symbol.asyncDispose]() {
    await this.close();
  }

  [INTERNALS]() {
    return { backend: this.#openBackend(), owner: this.#owner };
  }

  /** Returns the backend, or throws `Invalid` if the client is closed. */
  #openBackend() {
    if (this.#isClosed) throw new Invalid("the client was closed; create a new Client");
    return this.#backend;
  }
}

/** @type {Client | undefined} */
let client;

/** Returns the default client, which is configured from the environment on first use. */
export const defaultClient = () => (client ??= new Client());
