/**
 * A drop-in for node-redlock 5, which moves a running application to redlockd in three stages. It
 * needs the package `redlock`, whose `Lock` and error classes it exports unchanged.
 */

import type { EventEmitter } from "node:events";

// @ts-ignore The library's `exports` hide its types under `node16`, `nodenext` and `bundler`.
import type * as library from "redlock";

import type { Client } from "./index.cjs";

/**
 * The library's class if the project can resolve its types, and otherwise `InheritedMembers`. It has
 * private members, so only a subclass is assignable to it.
 */
// @ts-ignore As above. The project may also have the types of version 4.
type LibraryRedlock = [unknown] extends [library.ExecutionStats] ? InheritedMembers : library.default;
type RedisClient = LibraryRedlock["clients"] extends Set<infer Redis> ? Redis : never;
type ScriptName = "acquireScript" | "extendScript" | "releaseScript";
type CustomScripts = { readonly [Name in ScriptName]?: string | ((script: string) => string) };

interface InheritedMembers extends EventEmitter {
  readonly clients: Set<any>;
  readonly settings: Settings;
  readonly scripts: Readonly<Record<ScriptName, { value: string; hash: string }>>;
  release(lock: Lock, settings?: Partial<Settings>): Promise<ExecutionResult>;
  quit(): Promise<void>;
}

declare const LibraryRedlock: Omit<typeof EventEmitter, "prototype"> & (new () => LibraryRedlock);

/** The type of `Lock.redlock`. */
type LockIssuer = LibraryRedlock extends { acquire: unknown } ? LibraryRedlock : Redlock;

/** The library's settings. Times are in milliseconds. */
export interface Settings {
  readonly driftFactor: number;
  readonly retryCount: number;
  readonly retryDelay: number;
  readonly retryJitter: number;
  readonly automaticExtensionThreshold: number;
}

export type ClientExecutionResult = { client: RedisClient } & ({ vote: "for"; value: number } | { vote: "against"; error: Error });

/** The votes of one attempt. redlockd's result appears as a unanimous vote. */
export type ExecutionStats = Readonly<{ membershipSize: number; quorumSize: number; votesFor: Set<RedisClient>; votesAgainst: Map<RedisClient, Error> }>;

type Attempts = readonly Promise<ExecutionStats>[];

export type ExecutionResult = { attempts: Attempts };

export class ExecutionError extends Error {
  constructor(message: string, attempts: Attempts);
  readonly attempts: Attempts;
}

export class ResourceLockedError extends Error {
  constructor(message: string);
}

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
  /** Whether to accept a lock without a `fencingToken` while none can be issued. See `TokenOptions`. */
  bestEffortToken?: boolean;
}

export class Lock {
  constructor(redlock: LibraryRedlock, resources: string[], value: string, attempts: Attempts, expiration: number);
  readonly redlock: LockIssuer;
  readonly resources: string[];
  readonly value: string;
  readonly attempts: Attempts;
  expiration: number;
  /** The fencing token, which an extension keeps. Absent in the stage `redis`, and possibly with `bestEffortToken`. */
  readonly fencingToken?: number;
  extend(duration: number): Promise<Lock>;
  release(): Promise<ExecutionResult>;
}

export type RedlockAbortSignal = AbortSignal & { error?: Error } & Pick<Lock, "fencingToken">;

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
  constructor(clients: Iterable<RedisClient>, settings?: Partial<Settings> & MigrationSettings, scripts?: CustomScripts);

  /**
   * Locks the resources for `duration`, and waits up to `retryCount` times `retryDelay` for them.
   * Rejects with `Invalid` for more than 64 resources, for several resources beyond the proxy's
   * `limits.max_ttl`, and for a duration beyond its `limits.max_hold`. It then also emits a
   * process warning, once for each kind.
   */
  acquire(resources: string[], duration: number, settings?: Partial<Settings>): Promise<Lock>;

  /**
   * Moves the end of a lock of this process to `duration` from now. Beyond `limits.max_ttl`, a
   * worker thread renews the lock. If that fails, `expiration` becomes 0 and `error` is emitted.
   */
  extend(existing: Lock, duration: number, settings?: Partial<Settings>): Promise<Lock>;

  using<T>(resources: string[], duration: number, settings: Partial<Settings>, routine?: (signal: RedlockAbortSignal) => Promise<T>): Promise<T>;
  using<T>(resources: string[], duration: number, routine: (signal: RedlockAbortSignal) => Promise<T>): Promise<T>;

  /**
   * Frees a resource in place of a raw `DEL`, and resolves to whether it was locked. **A holder that
   * is still running continues beside the next one.** See `Client.forceRelease`.
   *
   * If a proxy denies that, this call rejects with `NotAllowed`, and the release of a rebuilt `Lock`
   * with an `ExecutionError`. In the stage `redis`, the denial for a name without a lease only causes
   * a process warning.
   */
  forceRelease(resource: string): Promise<boolean>;
}

export default Redlock;
