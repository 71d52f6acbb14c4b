/**
 * Client for redlockd, a distributed lock service. All durations are in milliseconds.
 *
 * A worker thread acquires and renews the leases, so a blocked event loop does not lose them. A
 * lease's signal cannot interrupt synchronous code: check `isValid` after a long blocking call. No
 * client can detect in time that its whole container or virtual machine was paused. Send the
 * fencing `token` to the protected resource, so that it can reject writes from an earlier holder.
 *
 * Leases are measured on a clock that keeps running while the host is suspended. On Linux, the
 * suspended time comes from `os.uptime()` and is accurate to a few hundredths of a second.
 * Otherwise the clock follows the system's monotonic clock, which time services slew by at most
 * 0.05 % unless they are configured to allow more.
 */

/** Options for acquiring a lock. */
export interface LockOptions {
  /**
   * How long the lease lasts without a renewal, and so how soon the lock of a crashed program
   * becomes free. Default: 10,000.
   */
  ttl?: number;
  /** How long to wait for a held lock. `Infinity` waits indefinitely. Default: 0 (no wait). */
  wait?: number;
  /** A label that identifies the holder to other clients. Default: the client's `owner`. */
  owner?: string;
  /** Whether to acquire a shared (read) lock, which excludes only exclusive holders. */
  shared?: boolean;
  /** Additional names to lock atomically, as one lease with one fencing token. */
  and?: string[];
  /** Whether to also lock every name below this one. The name must start with `//`. */
  subtree?: boolean;
  /** The number of clients that may hold the name at once, each in its own `slot`. Default: 1. */
  slots?: number;
  /**
   * The time for which the lock stays unavailable after the grant, even if it is released
   * earlier, unless the work failed. Use this to run a periodic job once across hosts whose clocks
   * differ. The maximum is the proxy's `limits.max_hold`, which is 35 days by default.
   */
  atMostEvery?: number;
  /**
   * The maximum time to hold the lock, counted from the grant. The lease is reported as lost
   * `notice` before this time and is released when it is reached. Default: unlimited.
   */
  atMostFor?: number;
  /**
   * How long before expiry a lease that could not be renewed is reported as lost. Default: 5 % of
   * the TTL, at most 500.
   */
  notice?: number;
  /** A description of the work, shown to clients that inspect the lock. */
  reason?: string;
  /**
   * A signal that cancels the request. The promise then rejects with the signal's reason, and a
   * grant that still arrives is released.
   */
  signal?: AbortSignal;
}

/**
 * The option that makes the fencing token optional. Every method that provides a lease accepts it,
 * and infers `BestEffort` from its value. `unknown` stands for a call without the option.
 */
export interface TokenOptions<BestEffort = boolean> {
  /**
   * Whether to accept a lease without a fencing token while none can be issued, as during an outage
   * of the counter server. Its `token` is then `null`. Such a holder never fences out its
   * predecessor, so do not use this on a name whose other holders rely on tokens. Default: false.
   */
  bestEffortToken?: BestEffort & (unknown extends BestEffort ? false : boolean);
}

/** The type of `Lease.token`, which includes `null` if `bestEffortToken` may be true. */
export type Token<BestEffort> = number | (unknown extends BestEffort ? never : true extends BestEffort ? null : never);

/** Options for `using` and `wrap`. */
export interface UsingOptions extends LockOptions {
  /**
   * Whether a nested block on the same names and client joins this lease instead of waiting for it.
   * Set this on both blocks. The scope is the asynchronous context of the work, so nested blocks
   * that run in parallel do not exclude each other. The last block to end releases the lock.
   * Options such as `ttl` and `atMostFor` apply only to the block that acquires the lock. A nested
   * block rejects with `Invalid` if the lease admits holders that the block must exclude: if only
   * the lease is `shared`, or if the lease has more `slots`. It also does if it requires a fencing
   * token that the lease lacks.
   */
  reentrant?: boolean;
}

/** Options for `lead`. */
export interface LeadOptions extends Omit<LockOptions, "wait"> {
  /** Whether to compete for the lock again after the work has returned normally. Default: true. */
  repeat?: boolean;
}

/** Options for `attach`. */
export type AttachOptions = Pick<LockOptions, "ttl" | "notice" | "atMostFor">;

/**
 * A lock held by this program. It is renewed until it is released, detached or lost, or the program
 * exits. Garbage collection never releases it.
 */
export interface Lease<FencingToken extends number | null = number> extends AsyncDisposable {
  /** The lock name, or the first name of a multi-name lease. */
  readonly name: string;
  /**
   * The fencing token. Send it to the protected resource with every access. It is higher than that
   * of every earlier holder, except holders that share the lock or use another slot. It can be
   * `null` only with `bestEffortToken`.
   */
  readonly token: FencingToken;
  /** The zero-based index of the slot that this lease holds. See the `slots` option. */
  readonly slot: number;
  /**
   * A signal that is aborted with a `Lost` error when the lease is lost. If renewals fail, this
   * happens `notice` before the lease expires. Inside `lead`, it is also aborted when the caller's
   * signal is. A signal cannot interrupt synchronous code; see `isValid`.
   */
  readonly signal: AbortSignal;
  /**
   * Whether the lock is still held. This reads the clock, so it is accurate even right after the
   * event loop was blocked. Once false, it never becomes true again.
   */
  readonly isValid: boolean;
  /** The time until the lease expires unless it is renewed, or 0 if it is lost or released. */
  readonly validFor: number;
  /**
   * Releases the lock and resolves to whether it was still held. Rejects with `Unavailable` if no
   * proxy confirms the release; the lock then expires after its TTL or hold. Pass `failed: true`
   * to free the lock immediately despite `atMostEvery`.
   */
  release(how?: { failed?: boolean }): Promise<boolean>;
  /**
   * Makes an exclusive lock shared, without letting another writer in. Stop writing first. Rejects
   * with `Invalid` for a lock acquired with `shared`, `subtree` or `atMostEvery`, and while several
   * `reentrant` blocks hold the lease.
   */
  downgrade(): Promise<void>;
  /**
   * Stops renewing the lease without releasing it, aborts `signal`, and resolves to the lock ID.
   * Another process must pass that ID to `attach` before the lease expires. Keep the ID secret.
   * Rejects with `Invalid` for a lock acquired with `atMostEvery`, and while several `reentrant`
   * blocks hold the lease.
   */
  detach(): Promise<string>;
  /**
   * Releases the lock at the end of an `await using` block. Rejects with `Lost` if the lease was lost,
   * unless the program has released or detached it. If the block also threw, JavaScript combines
   * both errors in a `SuppressedError`. A release that no proxy confirms is not an error.
   *
   * Disposal cannot detect whether the block threw, so `atMostEvery` applies even after a failure.
   * To avoid that, use `using()` or call `release({ failed: true })` first.
   */
  [Symbol.asyncDispose](): Promise<void>;
}

/** Connection settings and credentials of a client. */
export interface ClientOptions {
  /**
   * The proxy addresses, each as `http://host:port`, `https://host:port`, `unix:/path` or
   * `host:port`. Default: `REDLOCKD_SERVER`, or `http://127.0.0.1:50051` if that is not set.
   *
   * `host:port` means `https` if `caFile` or `certFile` is set, and otherwise `http`. With only a
   * `tokenFile`, its host must be loopback.
   */
  servers?: string[];
  /**
   * A PEM file with the CA certificates that verify `https://` proxies. Default: Node's trusted
   * CAs. All TLS files are read again for each new connection.
   */
  caFile?: string;
  /** A PEM file with the client's TLS certificate. */
  certFile?: string;
  /** A PEM file with the private key for `certFile`. */
  keyFile?: string;
  /** A file with the bearer token that authenticates the client. */
  tokenFile?: string;
  /** The name to expect in the proxies' certificates. Default: the host in each address. */
  serverName?: string;
  /** Whether acquires and releases that are ready together share a request. Default: true. */
  batching?: boolean;
  /** The default label that identifies this client as a lock's holder. Default: `user@host:pid`. */
  owner?: string;
  /**
   * Receives each failed renewal, for logging. The client keeps retrying, also if this function
   * blocks or throws; its errors are ignored.
   */
  onRenewalError?: (error: Error, lease: { name: string; validFor: number }) => unknown;
}

/**
 * A lock client. One instance is enough for a program. All its leases are renewed by one worker
 * thread, which does not prevent the process from exiting.
 */
export class Client implements AsyncDisposable {
  /**
   * Creates a client. Without `servers`, it reads `REDLOCKD_SERVER` (a comma-separated list),
   * `REDLOCKD_CA_FILE` and the related environment variables. Throws `Invalid` for an unknown or
   * malformed option. Calls reject with `Invalid` until the TLS and token files can be loaded.
   */
  constructor(options?: ClientOptions);

  /**
   * Acquires a lock, or rejects with `Contended`, `Unavailable`, `NotAllowed` or `Invalid`. At most
   * 1,000 requests with a `wait` are in flight at once; further ones queue in the client.
   */
  lock<BestEffort>(name: string, options?: LockOptions & TokenOptions<BestEffort>): Promise<Lease<Token<BestEffort>>>;

  /** Acquires a lock like `lock`, but resolves to `null` instead of rejecting with `Contended`. */
  tryLock<BestEffort>(name: string, options?: LockOptions & TokenOptions<BestEffort>): Promise<Lease<Token<BestEffort>> | null>;

  /**
   * Takes over a lease from `Lease.detach` and renews it. Rejects with `Lost` if it has ended. The
   * `slot` of an attached lease is always 0. If the lease has no fencing token, reading `token` throws
   * `Invalid`, unless you pass `bestEffortToken`.
   */
  attach<BestEffort>(lockId: string, options?: AttachOptions & TokenOptions<BestEffort>): Promise<Lease<Token<BestEffort>>>;

  /** Runs `work` under a lock with the default options. */
  using<Result>(name: string, work: (lock: Lease) => Result | Promise<Result>): Promise<Result>;
  /**
   * Runs `work` while holding a lock and resolves to its result. Rejects with the error from
   * `work`, or else with `Lost` if the lease was lost before `work` finished. That includes a loss
   * that only the release detects.
   */
  using<Result, BestEffort = unknown>(
    name: string,
    options: UsingOptions & TokenOptions<BestEffort>,
    work: (lock: Lease<Token<BestEffort>>) => Result | Promise<Result>,
  ): Promise<Result>;

  /** Wraps `work` in a lock with the default options. */
  wrap<Args extends unknown[], Result>(
    name: string | ((...args: Args) => string),
    work: (lock: Lease, ...args: Args) => Result | Promise<Result>,
  ): (...args: Args) => Promise<Result>;
  /**
   * Returns a function that runs `work` as `using` does. `work` receives the lease and then the
   * arguments of the call. If `name` is a function, it derives the lock name from those arguments.
   */
  wrap<Args extends unknown[], Result, BestEffort = unknown>(
    name: string | ((...args: Args) => string),
    options: UsingOptions & TokenOptions<BestEffort>,
    work: (lock: Lease<Token<BestEffort>>, ...args: Args) => Result | Promise<Result>,
  ): (...args: Args) => Promise<Result>;

  /** Takes part in a leader election with the default options. */
  lead(name: string, work: (lock: Lease) => unknown): Promise<void>;
  /**
   * Runs `work` each time that this program becomes the leader by acquiring the lock. The client
   * waits for the lock again when `work` returns, and when it fails with any error after the lease
   * was lost. An error while the lease is valid rejects the call, even the `Lost` of another lock.
   *
   * Resolves once `work` has stopped after `signal` was aborted or the client was closed. With
   * `repeat: false`, also resolves when `work` returns without a loss. Until then, the call keeps
   * the process alive.
   */
  lead<BestEffort>(name: string, options: LeadOptions & TokenOptions<BestEffort>, work: (lock: Lease<Token<BestEffort>>) => unknown): Promise<void>;

  /** Resolves to the holder's owner label, which may be empty, or to `null` if the lock is free. */
  leader(name: string): Promise<string | null>;

  /**
   * Frees a lock at once, whoever holds it, and resolves to whether a lease or hold was ended.
   *
   * **A holder that is still running continues beside the next one** until its next renewal. The call
   * revokes the holders and then frees their leases by ID, so a request that arrives late cannot free
   * a later holder's lock. After `Unavailable`, the lock may be revoked but still held.
   *
   * Requires the `force` permission, or a local connection to a proxy without an access file. The
   * `reason` appears in the proxy's audit log.
   */
  forceRelease(name: string, options?: { reason?: string }): Promise<boolean>;

  /**
   * Cancels pending requests and aborts the signal of every held lease. Releases each lease when
   * its holder does or its `notice` has passed, and then stops the worker thread. Later calls on
   * this client reject with `Invalid`.
   *
   * A lease in its `atMostEvery` period stays until its holder releases it, because the result of
   * the work decides about the period. This call waits up to 8 s for such work in `using`, `wrap` and
   * `lead`, unless that work is its caller.
   */
  close(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

/**
 * Shortcuts for the methods of a default client, which is configured from the environment on first
 * use.
 */
export const lock: Client["lock"];
export const tryLock: Client["tryLock"];
export const attach: Client["attach"];
export const wrap: Client["wrap"];
export const using: Client["using"];
export const lead: Client["lead"];
export const leader: Client["leader"];
export const forceRelease: Client["forceRelease"];

/** The base class of the five errors below. */
export class RedlockdError extends Error {}

/** Another client still held the lock when the wait ended. */
export class Contended extends RedlockdError {
  /** The lock name that was unavailable, which can be one of the `and` names. */
  readonly lockName: string;
  /** The holder's owner label, or an empty string if it has none. */
  readonly owner: string;
  /** The time until the lock expires if its holder neither renews nor releases it. */
  readonly retryAfter: number;
  /** The remaining time of the minimum hold that blocks the lock, or `null` for a plain lease. */
  readonly holdLeft: number | null;
  /** The holder's reason for that hold, or an empty string. */
  readonly reason: string;
}

/** The lease ended before the work finished. Another client may now hold the lock. */
export class Lost extends RedlockdError {
  /** The validity that remained when the loss was reported. The work must stop within this time. */
  readonly validFor: number;
}

/** No proxy, or no quorum of nodes, responded in time. A retry may succeed. */
export class Unavailable extends RedlockdError {}

/** The proxy could not authenticate the client, or the client lacks a permission. */
export class NotAllowed extends RedlockdError {}

/** An argument or setting is invalid. Retrying the same request will fail again. */
export class Invalid extends RedlockdError {}
