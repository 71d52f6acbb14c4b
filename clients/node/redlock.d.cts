/**
 * A drop-in for node-redlock 5, which moves a running application to redlockd in three stages. It
 * needs the package `redlock`, whose `Lock` and error classes it exports unchanged.
 */

// @ts-ignore The library has a CommonJS build, but declares its types only as an ES module.
import LibraryRedlock, * as library from "redlock";

import type { Client } from "./index.cjs";

// @ts-ignore As above.
export { ClientExecutionResult, ExecutionError, ExecutionResult, ExecutionStats, ResourceLockedError, Settings } from "redlock";

/**
 * The locks that a worker takes: the library's, both, or redlockd's. Workers in `redis` and in
 * `redlockd` do not exclude each other, so all must pass through `both`, also in a rollback.
 */
export type Stage = "redis" | "both" | "redlockd";

/** The settings that the drop-in adds to those of the library. */
export interface MigrationSettings {
  /** The stage. Required, unless `REDLOCKD_STAGE` is set. */
  stage?: Stage;
  /**
   * The first part of every lock name, which all workers of the application share: 1 to 64 letters,
   * digits, `.`, `_` or `-`. Required, unless `REDLOCKD_NAMESPACE` is set.
   */
  namespace?: string;
  /** The redlockd client, which can be that of a `FakeService`. Default: the default client. */
  client?: Client;
}

export class Lock extends library.Lock {
  /** The fencing token, which an extension keeps. Absent in the stage `redis`. */
  readonly fencingToken?: number;
  extend(duration: number): Promise<Lock>;
}

export type RedlockAbortSignal = library.RedlockAbortSignal & Pick<Lock, "fencingToken">;

type LibraryArguments = ConstructorParameters<typeof LibraryRedlock>;

/**
 * The library's class, with the same arguments, results and errors. If redlockd refuses a call or
 * is unreachable, the `ExecutionError` has redlockd's error as its `cause`.
 */
export class Redlock extends LibraryRedlock {
  /**
   * Creates an instance. The `db` and `keyPrefix` options of `clients` are part of the lock names,
   * so keep them in every stage. Throws `Invalid` for a missing stage or namespace, and for custom
   * scripts outside the stage `redis`.
   */
  constructor(clients: LibraryArguments[0], settings?: Partial<library.Settings> & MigrationSettings, scripts?: LibraryArguments[2]);

  /**
   * Locks the resources for `duration`, and waits up to `retryCount` times `retryDelay` for them.
   * Rejects with `Invalid` for more than 64 resources, for several resources beyond the proxy's
   * `limits.max_ttl`, and for a duration beyond its `limits.max_hold`.
   */
  acquire(resources: string[], duration: number, settings?: Partial<library.Settings>): Promise<Lock>;

  /**
   * Moves the end of a lock of this process to `duration` from now. Beyond `limits.max_ttl`, a
   * worker thread renews the lock. If that fails, `expiration` becomes 0 and `error` is emitted.
   */
  extend(existing: library.Lock, duration: number, settings?: Partial<library.Settings>): Promise<Lock>;

  using<T>(resources: string[], duration: number, settings: Partial<library.Settings>, routine?: (signal: RedlockAbortSignal) => Promise<T>): Promise<T>;
  using<T>(resources: string[], duration: number, routine: (signal: RedlockAbortSignal) => Promise<T>): Promise<T>;

  /**
   * Frees a resource in place of a raw `DEL`, and resolves to whether it was locked. **A holder that
   * is still running continues beside the next one.** See `Client.forceRelease`.
   */
  forceRelease(resource: string): Promise<boolean>;
}

export default Redlock;
