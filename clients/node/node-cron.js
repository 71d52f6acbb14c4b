import { Contended, Invalid, NotAllowed, Unavailable, goneAtReleaseError, sanitize } from "./lib/errors.js";
import { checkFlag, checkKeys } from "./lib/options.js";

/** @import { Client, Lease, TokenOptions } from "./index.cjs" */
/** @import { CoordinatorOptions } from "./node-cron.cjs" */

/** How long the key of a firing is remembered to detect duplicate task names, in milliseconds. */
const MAX_KEY_AGE = 60_000;
/** The delay of a grant that is accepted even if `distributedLease` is shorter, in milliseconds. */
const MIN_DELAY_LIMIT = 1_000;
/** The key of a firing, which consists of the task's name and the time. */
const FIRING_KEY = /^(.+):\d{4}-\d\d-\d\dT[\d:.]+Z$/;

/** @type {NonNullable<CoordinatorOptions["onError"]>} */
const printError = (error, key) => console.error(`redlockd: node-cron run ${sanitize(key)}: ${error.message}`);

/** Runs each firing of a node-cron task on only one host. See `node-cron.d.cts`. */
export class RedlockdCoordinator {
  #client;
  #onError;
  #bestEffortToken;
  /** @type {Map<string, Lease<number | null>>} */
  #running = new Map();
  /**
   * The keys of recent firings, with the time until which each one is remembered.
   * @type {Map<string, number>}
   */
  #recent = new Map();

  /**
   * @param {Client} client
   * @param {CoordinatorOptions & TokenOptions} options
   */
  constructor(client, options = {}) {
    if (typeof client?.tryLock !== "function") throw new Invalid("the first argument must be a redlockd client, such as `new Client()`");
    checkKeys(options, ["onError", "bestEffortToken"], "{ onError: console.error }");
    const { onError = printError, bestEffortToken } = options;
    if (typeof onError !== "function") throw new Invalid("onError must be a function");
    checkFlag("bestEffortToken", bestEffortToken);
    this.#client = client;
    this.#onError = onError;
    this.#bestEffortToken = bestEffortToken;
  }

  /** @type {(key: string, ttlMs: number) => Promise<boolean>} */
  shouldRun(key, ttlMs) {
    return this.#reportingErrors(key, async () => {
      if (!(Number.isFinite(ttlMs) && ttlMs > 0)) throw new Invalid("distributedLease must be a positive number of milliseconds");
      this.#checkUnique(key, ttlMs);
      const firedAt = performance.now();
      const name = FIRING_KEY.exec(key)?.[1];
      if (name && await this.#isOnHold(name)) return false;
      // Keep the lock for `ttlMs`, so that a host with a late clock cannot repeat a short task.
      const lock = await this.#client.tryLock(key, { atMostEvery: ttlMs, bestEffortToken: this.#bestEffortToken });
      if (!lock) return false;
      const delay = Math.round(performance.now() - firedAt);
      if (delay >= Math.max(ttlMs, MIN_DELAY_LIMIT)) {
        // If the release fails, the lock expires.
        await lock.release({ failed: true }).catch(() => {});
        throw new Unavailable(`the lock arrived after ${delay} ms, so another host may have run this firing; raise \`distributedLease\` to allow a longer delay`);
      }
      this.#running.set(key, lock);
      return true;
    });
  }

  /** @param {string} key */
  onComplete(key) {
    return this.#reportingErrors(key, async () => {
      const lock = this.#running.get(key);
      if (!lock) return;
      this.#running.delete(key);
      // A loss takes precedence over a failed release, which the same outage often causes.
      const loss = lock.isValid ? undefined : lock.signal.reason;
      const wasHeld = await lock.release().catch((error) => { throw loss ?? error; });
      if (loss || !wasHeld) throw loss ?? goneAtReleaseError(key);
    });
  }

  /** @param {{ date: Date, task?: { name?: string } }} context */
  lease({ date, task }) {
    return this.#running.get(`${task?.name}:${date.toISOString()}`);
  }

  /**
   * Resolves to whether a hold blocks a task's own name. An ordinary lease on it does not count,
   * because the task may take one itself.
   * @param {string} name
   */
  async #isOnHold(name) {
    try {
      if (await this.#client.leader(name) === null) return false;
      // Only a refused acquire distinguishes a hold from a lease.
      await (await this.#client.lock(name, { bestEffortToken: this.#bestEffortToken })).release().catch(() => {});
      return false;
    } catch (error) {
      if (error instanceof Contended) return /** @type {import("./index.cjs").Contended} */ (error).holdLeft !== null;
      // The identity may have permissions only for the firings.
      if (error instanceof NotAllowed) return false;
      throw error;
    }
  }

  /**
   * Rejects a second request for one firing, which would look as if another host had won it.
   * @param {string} key
   * @param {number} ttlMs
   */
  #checkUnique(key, ttlMs) {
    const now = Date.now();
    for (const [oldKey, until] of this.#recent) if (until <= now) this.#recent.delete(oldKey);
    if (this.#recent.has(key)) throw new Invalid("two distributed tasks in this process have the same name; give each task its own `name`");
    this.#recent.set(key, now + Math.min(ttlMs, MAX_KEY_AGE));
  }

  /**
   * Reports and rethrows an error, because node-cron does not log it for a background task.
   * @type {<T>(key: string, action: () => Promise<T>) => Promise<T>}
   */
  async #reportingErrors(key, action) {
    try {
      return await action();
    } catch (error) {
      this.#onError(/** @type {Error} */ (error), key);
      throw error;
    }
  }
}
