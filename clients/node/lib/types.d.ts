// Internal types that several modules share. The public API is in `../index.d.cts`.

import type { ClientOptions } from "../index.cjs";
import type { CallBatcher } from "./call-batcher.js";
import type { CleanupTasks } from "./cleanup.js";
import type { Clock } from "./clock.js";
import type { Deadline } from "./deadline.js";
import type { SerializedError } from "./errors.js";
import type { ProxyPool, Semaphore } from "./failover.js";
import type { HeldLock } from "./held-lock.js";
import type { RedlockProxy } from "./proxy.js";
import type { RefusedTtl } from "./refused-ttl.js";
import type { RenewalScheduler } from "./renewal-scheduler.js";
import type { FailureDetails } from "./response.js";
import type { Timers } from "./timers.js";

/** A request or response of the JSON API. */
export type Message = Record<string, any>;

export type Credentials = Pick<ClientOptions, "caFile" | "certFile" | "keyFile" | "tokenFile" | "serverName">;

/** Validated lock options with defaults applied. Durations are in milliseconds. */
export interface LockSpec {
  name: string;
  owner: string;
  ttl: number;
  /** The TTL of the grant, which also covers `atMostEvery`. */
  firstTtl: number;
  wait: number;
  notice: number;
  slots: number;
  /** The minimum hold, or 0 for none. */
  atMostEvery: number;
  /** The maximum hold, or `Infinity` for none. */
  atMostFor: number;
  shared?: boolean;
  and?: string[];
  subtree?: boolean;
  reason?: string;
  bestEffortToken?: boolean;
  /** Whether the request is for a `FixedLease`, which lasts for `firstTtl`. */
  isFixed?: boolean;
}

export type RenewalSpec = Pick<LockSpec, "ttl" | "notice" | "atMostEvery" | "atMostFor" | "isFixed">;

/** An attempt of the main thread that got no clean answer, and that the worker continues. */
export interface FirstAttempt {
  /** The index of the proxy. */
  proxy: number;
  /** Whether the attempt may have acquired or released the lock. */
  mayHaveRun: boolean;
  /** Whether a copy of the attempt holds the lock. */
  isHeldByCopy?: boolean;
  requestId?: string;
  /** The part of an acquire's wait that has passed, in milliseconds. */
  waited?: number;
  /** Absent if the attempt gives no reason to leave the proxy. */
  failure?: { error: SerializedError; details: FailureDetails };
}

/** The services that all operations on the worker thread share. */
export interface Context {
  clock: Clock;
  timers: Timers;
  proxies: ProxyPool;
  cleanup: CleanupTasks;
  batcher: CallBatcher;
  scheduler: RenewalScheduler;
  refusedTtl: RefusedTtl;
  semaphores: Record<"calls" | "renewals" | "waits", Semaphore>;
}

/** A lease that was just acquired or attached. Times are on the lease clock. */
export interface Grant {
  name: string;
  lockId: string;
  token: number | null;
  slot: number;
  /** The time just before the request was sent. */
  sent: number;
  expiry: number;
  /** The end of the long hold, if the lease has one. */
  holdEnd?: number;
  proxy: RedlockProxy;
}

/** A lease as a backend provides it to the main thread. */
export interface BackendLease {
  name: string;
  token: number | null;
  slot: number;
  deadline: Pick<Deadline, "isLost" | "left" | "lose">;
  release(failed: boolean): Promise<boolean>;
  downgrade(): Promise<void>;
  detach(): Promise<string>;
}

/** A granted lease and its clock, as a `FixedLease` uses them. */
export interface StoredLease {
  /** The time up to which the grant is stored. */
  expiry: number;
  /** Whether it is a long hold, which the nodes store for longer than requested. */
  isHold: boolean;
  now(): number;
  /** Schedules a callback, and returns a function that cancels it. */
  at(instant: number, callback: () => void): () => void;
  /** Resolves to the new expiry, or rejects with `Lost`. */
  renew(ttl: number, retryUntil: number): Promise<number>;
  release(storedUntil: number, previous?: FirstAttempt): Promise<boolean>;
}

export interface FixedLeaseObserver {
  /** Called if the lease may not last until its end. */
  onLost(reason: string): void;
  /** Called when the backend forgets a lease that its holder has not released. */
  onEnded(): void;
}

/** A `FixedLease` as a backend provides it to the main thread. */
export interface FixedLeaseHandle {
  token: number | null;
  validFor(): number;
  extend(duration: number): Promise<void>;
  release(): Promise<boolean>;
}

/** A request to delete the lease or hold on a name. */
export interface Revocation {
  name: string;
  reason: string;
  /** If set, only a holder whose owner label ends with this text is affected. */
  ownerSuffix?: string;
  /** How long the first request is repeated if it fails, in milliseconds. */
  retryFor?: number;
}

/** The source of a client's leases: the worker thread, or the in-memory test double. */
export interface Backend {
  lock(spec: LockSpec, signal?: AbortSignal): Promise<HeldLock>;
  lockFixed(spec: LockSpec, observer: FixedLeaseObserver): Promise<FixedLeaseHandle>;
  attach(lockId: string, spec: LockSpec): Promise<HeldLock>;
  leader(name: string): Promise<string | null>;
  revoke(revocation: Revocation): Promise<boolean>;
  /** Cancels pending calls and ends all leases with `HeldLock.shutDown`. */
  close(): Promise<void>;
}
