// The subclass of node-redlock's class that takes the locks of each stage. See `../../redlock.d.cts`.

import { setTimeout as sleep } from "node:timers/promises";

import { defaultClient } from "../client.js";
import { Contended, Invalid, Lost, NotAllowed, Unavailable } from "../errors.js";
import { randomId } from "../random.js";
import { waitAtMost } from "../wait-at-most.js";
import { warnOnce } from "../warn.js";
import { acquireLease, releaseLease, requireLease, tryRevoke } from "./leases.js";
import { nameMapping } from "./names.js";
import { earlierReleases, trackRelease } from "./pending-releases.js";
import { COPIED_EXTENSION, findRefusal, warnAboutLaterStages } from "./refusals.js";
import { migrationSettings } from "./settings.js";

/** @import { ExecutionStats, Lock, RedlockAbortSignal, Settings } from "redlock" */
/** @import { HeldLease, LockIdentity } from "./leases.js" */

/** The private setting through which `using` follows the lease that the library's `using` acquires. */
const WATCHER = Symbol("watcher");
const NO_RETRIES = { retryCount: 0 };
/** The delay before a failed extension is reported, in milliseconds. */
const EXTEND_FAILURE_DELAY = 50;
/** How long the stage `redlockd` waits for Redis, which it does not depend on, in milliseconds. */
const UNUSED_REDIS_TIMEOUT = 2_000;
/** The number of grants that may expire unused after the end of a wait, before the acquire fails. */
const MAX_LATE_GRANTS = 3;

/** The `Lock` objects that this process has acquired. Any other may come from a neighbouring stage. */
const acquiredHere = new WeakSet();

/** @param {Lock} lock */
function markAcquired(lock) {
  acquiredHere.add(lock);
  return lock;
}

/**
 * Resolves to whether a call of Redis has a truthy result in time. It never rejects.
 * @param {Promise<unknown>} call
 */
const succeeds = async (call) => await waitAtMost(call.then(Boolean, () => false), UNUSED_REDIS_TIMEOUT) === true;

/** @typedef {{ fencingToken?: number, abort(error?: Error): void }} Watcher */
/** @typedef {Partial<Settings> & { [WATCHER]?: Watcher }} CallSettings */

/**
 * Returns the library's mean delay between attempts. Its jitter adds time if the delay is near zero.
 * @param {Settings} settings
 */
const meanDelay = ({ retryDelay, retryJitter }) => Math.max(retryDelay || 0, retryJitter / 4 || 0, 1);

/** @param {Settings} settings */
const waitLimit = (settings) => (settings.retryCount === -1 ? Infinity : Math.max(settings.retryCount || 0, 0) * meanDelay(settings));

/**
 * Returns whether a lease has lost at most a tenth of its duration plus 100 ms.
 * @type {(lease: HeldLease, duration: number) => boolean}
 */
const isFresh = ({ handle, isLost }, duration) => !isLost && handle.validFor() > Math.max(duration * 0.9 - 100, 0);

/**
 * Returns the drop-in class. The library is an argument, because `import` and `require` load
 * different copies of it, and a program's `instanceof` checks need its own copy.
 * @param {typeof import("redlock")} library
 */
export function defineRedlock(library) {
  if (!library.ExecutionError) throw new Invalid("redlockd/redlock requires version 5 of the package `redlock`; upgrade it, or use `Client`");

  return class Redlock extends library.default {
    #stage;
    #nameOf;
    #ownClient;
    #bestEffortToken;

    /** @param {ConstructorParameters<typeof library.default>[0]} clients */
    constructor(clients, settings = {}, scripts = {}) {
      super(clients, settings, scripts);
      const { stage, namespace, client, bestEffortToken } = migrationSettings(settings, scripts);
      this.#stage = stage;
      this.#nameOf = nameMapping(namespace, this.clients);
      this.#ownClient = client;
      this.#bestEffortToken = bestEffortToken;
    }

    get #client() { return this.#ownClient ?? defaultClient(); }

    /** @type {(resources: string[], duration: number, overrides?: CallSettings) => Promise<Lock>} */
    async acquire(resources, duration, overrides) {
      if (!resources?.length || Math.floor(duration) !== duration) return markAcquired(await super.acquire(resources, duration, overrides));
      const { names, unique } = this.#distinct(resources);
      const earlier = earlierReleases(names);
      if (earlier) await earlier;

      const refusal = findRefusal(names.length, duration);
      if (this.#stage === "redis") {
        if (refusal) warnAboutLaterStages(refusal);
        return markAcquired(await super.acquire(resources, duration, overrides));
      }
      this.#checkDuration(duration);
      if (refusal) throw this.#libraryError(new Invalid(refusal));
      return await this.#acquireFresh(unique, names, duration, overrides ? { ...this.settings, ...overrides } : this.settings);
    }

    /**
     * Acquires a lock that still has its duration, although a blocked event loop can delay a grant.
     * @type {(resources: string[], names: string[], duration: number, settings: Settings & CallSettings) => Promise<Lock>}
     */
    async #acquireFresh(resources, names, duration, settings) {
      const deadline = Date.now() + waitLimit(settings);
      for (let lateGrants = 0; lateGrants < MAX_LATE_GRANTS;) {
        const both = this.#stage === "both" ? await this.#acquireBoth(resources, duration, settings) : undefined;
        const lock = both?.lock ?? new library.Lock(this, resources, randomId("hex"), this.#attempts(), Infinity);
        const lease = both?.lease ?? await this.#acquireLease({ names, value: lock.value }, duration, waitLimit(settings), settings);
        if (isFresh(lease, duration)) return this.#bind(lock, lease, duration, settings);

        const renewed = await this.#extendBoth(lock, lease, duration, { ...settings, ...NO_RETRIES }).catch(() => undefined);
        if (renewed && !lease.isLost && lease.handle.validFor() > 0) return this.#bind(renewed, lease, duration, settings);

        await Promise.allSettled([releaseLease(this.#client, this.#identify(lock)), both && super.release(lock, NO_RETRIES)]);
        settings = { ...settings, retryCount: Math.max(Math.floor((deadline - Date.now()) / meanDelay(settings)), 0) };
        if (settings.retryCount === 0) lateGrants++;
      }
      throw this.#libraryError(new Unavailable(`each grant of ${duration} ms expired before its use, as on a blocked event loop; pass a longer duration`));
    }

    /** @type {(existing: Lock, duration: number, settings?: CallSettings) => Promise<Lock>} */
    async extend(existing, duration, settings) {
      const { resources, expiration } = existing;
      if (this.#stage === "redis" && !acquiredHere.has(existing)) warnAboutLaterStages(COPIED_EXTENSION);
      if (this.#isLibraryCall(resources, duration) || expiration < Date.now()) {
        const lock = await super.extend(existing, duration, settings);
        return acquiredHere.has(existing) ? markAcquired(lock) : lock;
      }
      this.#checkDuration(duration);

      const start = Date.now();
      try {
        const lease = requireLease(this.#identify(existing));
        const lock = await this.#extendBoth(existing, lease, duration, settings);
        existing.expiration = 0;
        return this.#bind(lock, lease, duration, settings);
      } catch (error) {
        // One of the two locks may have been shortened.
        existing.expiration = Math.min(existing.expiration, start + this.#validity(duration, settings));
        // The library's `using` retries without a pause until the lock expires.
        await sleep(Math.max(Math.min(EXTEND_FAILURE_DELAY, existing.expiration - Date.now()), 0));
        throw this.#libraryError(error);
      }
    }

    /**
     * Extends the locks of the stage at once, so that the program's next command overtakes neither.
     * @type {(lock: Lock, lease: HeldLease, duration: number, settings?: CallSettings) => Promise<Lock>}
     */
    async #extendBoth({ resources, value }, lease, duration, settings) {
      const copy = new library.Lock(this, resources, value, this.#attempts(), Infinity);
      const key = this.#stage === "both" ? super.extend(copy, duration, settings) : undefined;
      const renewal = lease.handle.extend(duration).catch((error) => {
        // Only a loss is final. After another error, a later extension may already rely on the key.
        if (error instanceof Lost) key?.then((extended) => this.#undoExtension(extended, lease)).catch(() => {});
        throw error;
      });
      const [lock] = await Promise.all([key ?? copy, renewal]);
      return lock;
    }

    /**
     * Gives the key of a lost lease its earlier end, because a program may not release a lost lock.
     * @type {(extended: Lock, lease: HeldLease) => Promise<void>}
     */
    async #undoExtension(extended, { lock }) {
      if (!lock || lock.expiration >= extended.expiration) return;
      const timeLeft = Math.max(lock.expiration - Date.now(), 1);
      await super.extend(extended, Math.ceil(timeLeft / (1 - this.settings.driftFactor)), NO_RETRIES);
    }

    /** @type {(lock: Lock, settings?: CallSettings) => Promise<import("redlock").ExecutionResult>} */
    async release(lock, settings) {
      if (!acquiredHere.has(lock) && lock.resources.length > 0) return this.#releaseByValue(lock, settings);
      if (!this.#needsLease(lock.resources)) return super.release(lock, settings);
      // An earlier call that failed may have released either lock.
      if (this.#stage === "both") acquiredHere.delete(lock);
      lock.expiration = 0;

      const released = releaseLease(this.#client, this.#identify(lock)).catch((error) => error);
      const result = this.#stage === "both" ? await super.release(lock, settings).finally(() => released) : { attempts: this.#attempts() };
      const failure = await released;
      if (failure) throw this.#libraryError(failure);
      return result;
    }

    /**
     * Releases whichever of the two locks exist, because the holder may be in another stage.
     * @type {(lock: Lock, settings?: CallSettings) => Promise<import("redlock").ExecutionResult>}
     */
    async #releaseByValue(lock, settings) {
      const identity = this.#identify(lock);
      lock.expiration = 0;
      if (this.#stage === "redis") {
        const revoked = Promise.all(identity.names.map((name) => tryRevoke(this.#client, name, lock.value)));
        const release = super.release(lock, settings);
        const [lease] = await Promise.allSettled([revoked, release]);
        if (lease.status === "rejected") throw this.#libraryError(lease.reason);
        return release;
      }

      const released = releaseLease(this.#client, identity).catch((error) => error);
      const release = super.release(lock, NO_RETRIES);
      let hadKey = await (this.#stage === "both" ? release.then(Boolean, () => false) : succeeds(release));
      const failure = await released;
      // Without a lease, the key is the whole lock, and gets the library's retries.
      if (this.#stage === "both" && failure) hadKey ||= await super.release(lock, settings).then(Boolean, () => false);
      if (failure && !(hadKey && failure instanceof Lost)) throw this.#libraryError(failure);
      return { attempts: this.#attempts() };
    }

    /**
     * Runs the library's `using` with a signal that also reports a loss between two extensions.
     * @type {(resources: string[], duration: number, settingsOrRoutine: any, lastArgument?: any) => Promise<any>}
     */
    async using(resources, duration, settingsOrRoutine, lastArgument) {
      const routine = lastArgument ?? settingsOrRoutine;
      if (this.#stage === "redis" || typeof routine !== "function") return super.using(resources, duration, settingsOrRoutine, lastArgument);

      const controller = new AbortController();
      /** @type {RedlockAbortSignal} */
      const signal = controller.signal;
      /** @type {Watcher} */
      const watcher = {
        abort(error) {
          signal.error ??= error;
          controller.abort();
        },
      };
      return super.using(resources, duration, { ...(lastArgument && settingsOrRoutine), [WATCHER]: watcher }, (inner) => {
        inner.addEventListener("abort", () => watcher.abort(inner.error));
        return routine(Object.assign(signal, { fencingToken: watcher.fencingToken }));
      });
    }

    /** @param {string} resource */
    async forceRelease(resource) {
      const name = this.#nameOf(resource);
      return trackRelease([name], this.#forceRelease(resource, name));
    }

    /** @type {(resource: string, name: string) => Promise<boolean>} */
    async #forceRelease(resource, name) {
      // The holder may be in the stage `both`, so every stage tries both locks.
      const lease = this.#stage === "redis" ? tryRevoke(this.#client, name) : this.#client.forceRelease(name);
      // Free redlockd's lock first, so that the next holder of the key does not lose its new lease.
      await Promise.allSettled([lease]);
      const keys = [...this.clients].map(async (redis) => redis.del(resource));
      return (await Promise.all([lease, ...(this.#stage === "redlockd" ? keys.map(succeeds) : keys)])).some(Boolean);
    }

    async quit() {
      const earlier = earlierReleases();
      if (earlier) await earlier;
      return super.quit();
    }

    /** @param {string[]} resources */
    #needsLease(resources) {
      return this.#stage !== "redis" && resources.length > 0;
    }

    /**
     * Returns whether the library handles a call alone. It rejects a fractional duration by itself.
     * @type {(resources: string[], duration: number) => boolean}
     */
    #isLibraryCall(resources, duration) {
      return !this.#needsLease(resources) || Math.floor(duration) !== duration;
    }

    /** @param {number} duration */
    #checkDuration(duration) {
      if (duration > 0 && duration < Infinity) return;
      throw this.#libraryError(new RangeError(`the duration is ${duration}; pass a positive number of milliseconds`));
    }

    /** @param {Lock} lock */
    #identify({ resources, value }) {
      return { names: this.#distinct(resources).names, value };
    }

    /**
     * Returns the resources without duplicates, and their lock names.
     * @param {string[]} resources
     */
    #distinct(resources) {
      if (resources.length === 1) return { names: [this.#nameOf(resources[0])], unique: [resources[0]] };
      const byName = new Map([...resources].map((resource) => [this.#nameOf(resource), resource]));
      return { names: [...byName.keys()], unique: [...byName.values()] };
    }

    /**
     * Takes the library's lock and then redlockd's, within one wait limit. A failure leaves neither.
     * @type {(resources: string[], duration: number, settings: Settings & CallSettings) => Promise<{ lock: Lock, lease: HeldLease }>}
     */
    async #acquireBoth(resources, duration, settings) {
      const deadline = Date.now() + waitLimit(settings);
      const timeLeft = () => Math.max(deadline - Date.now(), 0);
      for (let { retryCount } = settings; ; retryCount = Math.floor(timeLeft() / meanDelay(settings))) {
        const first = await super.acquire(resources, duration, { ...settings, retryCount });
        const identity = this.#identify(first);
        const lease = await this.#acquireLease(identity, duration, 0, settings).catch(async (error) => {
          // Wait without the key, which a killed process would leave for its whole duration.
          await super.release(first, NO_RETRIES).catch(() => {});
          const isContended = error.cause instanceof Contended;
          const isTemporary = isContended || error.cause instanceof Unavailable;
          // The library counts attempts, so a blocked event loop must not use up the retries.
          const mayRetry = timeLeft() > 0 || (isContended && retryCount !== 0);
          if (!isTemporary || !mayRetry) throw error;
          return this.#acquireLease(identity, duration, timeLeft(), settings);
        });

        try {
          first.expiration = (await this.#restart(first, duration, settings)).expiration;
          return { lock: first, lease };
        } catch (error) {
          await releaseLease(this.#client, identity).catch(() => {});
          if (timeLeft() === 0) throw error;
        }
      }
    }

    /**
     * Resets the timeout of the library's lock, or takes it again if it has ended.
     * @type {(lock: Lock, duration: number, settings: Settings) => Promise<Lock>}
     */
    async #restart({ resources, value }, duration, settings) {
      const once = { ...settings, ...NO_RETRIES };
      try {
        return await super.extend(new library.Lock(this, resources, value, [], Infinity), duration, once);
      } catch {
        // Keep the value, whose hash is in the owner label of the lease.
        return super.acquire.call(Object.create(this, { _random: { value: () => value } }), resources, duration, once);
      }
    }

    /** @type {(identity: LockIdentity, duration: number, wait: number, settings: CallSettings) => Promise<HeldLease>} */
    async #acquireLease(identity, duration, wait, { [WATCHER]: watcher }) {
      const onLost = (/** @type {Error} */ cause) => {
        const error = this.#libraryError(cause);
        watcher?.abort(error);
      };
      try {
        const lease = await acquireLease(this.#client, identity, { duration, wait, bestEffortToken: this.#bestEffortToken, onLost });
        if (watcher) watcher.fencingToken = lease.handle.token ?? undefined;
        return lease;
      } catch (error) {
        throw this.#libraryError(error);
      }
    }

    /** @type {(duration: number, settings?: CallSettings) => number} */
    #validity(duration, settings) {
      return Math.floor(duration * (1 - (settings?.driftFactor ?? this.settings.driftFactor))) - 2;
    }

    /**
     * Gives a lock the token of its lease, and the earlier of the two expirations.
     * @type {(lock: Lock, lease: HeldLease, duration: number, settings?: CallSettings) => Lock}
     */
    #bind(lock, lease, duration, settings) {
      const leaseEnd = Date.now() + Math.min(Math.floor(lease.handle.validFor()), this.#validity(duration, settings));
      lease.lock = markAcquired(lock);
      return Object.assign(lock, { expiration: Math.min(lock.expiration, leaseEnd), fencingToken: lease.handle.token ?? undefined });
    }

    /**
     * Describes redlockd's result as one attempt in which all Redis clients voted alike.
     * @type {(error?: Error) => Promise<ExecutionStats>[]}
     */
    #attempts(error) {
      const { clients } = this;
      return [Promise.resolve({
        membershipSize: clients.size,
        quorumSize: Math.floor(clients.size / 2) + 1,
        votesFor: new Set(error ? [] : clients),
        votesAgainst: new Map(error && [...clients].map((redis) => [redis, error])),
      })];
    }

    /**
     * Emits a failure as the library does, and returns the error to throw. `Invalid` stays, because
     * programs take an `ExecutionError` for a held lock, and would skip their work for ever.
     * @type {(cause: any) => Error}
     */
    #libraryError(cause) {
      // Some programs take every error for a held lock.
      if (cause instanceof Invalid || cause instanceof NotAllowed) warnOnce(`redlockd refused a call: ${cause.message}`);
      if (cause instanceof Invalid || cause instanceof library.ExecutionError) return cause;
      const vote = cause instanceof Contended || cause instanceof Lost ? new library.ResourceLockedError(cause.message) : cause;
      this.emit("error", vote);
      // Programs match this text.
      const message = "The operation was unable to achieve a quorum during its retry window.";
      return Object.assign(new library.ExecutionError(message, this.#attempts(vote)), { cause });
    }
  };
}
