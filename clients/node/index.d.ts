/**
 * Locks from redlockd, which renew themselves and say when they are lost.
 *
 * A thread of its own asks for them and renews them, so a busy program loses none. What a signal can not do is
 * interrupt a function that blocks: a program that was busy for long asks `isValid` before it goes on. And no program
 * notices that it was paused as a whole, in a container or a virtual machine, before it has gone on: give `token` to
 * the protected resource, which can refuse an earlier holder.
 *
 * Leases are counted on a clock that goes on while the machine is suspended (on Linux `os.uptime()` says for how long
 * it was, to a few hundredths of a second). It follows the system's monotonic clock otherwise, which time services bend
 * by 0.05 % at most, unless they are told to do more.
 *
 * All durations are in milliseconds.
 */

/** How a lock is asked for. */
export interface LockOptions {
  /** How long the lease lasts without a renewal: so soon the lock of a program that died is free. Default: 10,000. */
  ttl?: number;
  /** How long to wait in line for a lock that is taken; `Infinity`: for ever. Default: 0, try once. */
  wait?: number;
  /** Shown to others who find the lock taken. Default: that of the client. */
  owner?: string;
  /** Beside others who ask for the same; nobody has the lock alone meanwhile. */
  shared?: boolean;
  /** These names, too: all or none, as one lease with one token. */
  and?: string[];
  /** With everything below, for names that begin with `//`. */
  subtree?: boolean;
  /** So many callers hold the name at a time, each of them another `slot`. Default: 1. */
  slots?: number;
  /**
   * Nobody else gets the lock for so long since it was asked for, however soon it is given back, unless the work
   * failed. For work that is to be done once in a while, on machines whose clocks differ. At most the proxy's
   * `limits.max_ttl` less a hundredth.
   */
  atMostEvery?: number;
  /** So long before its end a lease that could not be renewed is given up. Default: a twentieth of the TTL, 500 at most. */
  notice?: number;
  /** Why the lock is wanted, for everyone who asks who has it. */
  reason?: string;
  /** Gives the wait up: the promise is rejected with its reason, and no lock is left behind. */
  signal?: AbortSignal;
}

/** A lock that this program holds. It is renewed until it is released, or the program ends. */
export interface Lease extends AsyncDisposable {
  /** What is locked: the first name, if there are several. */
  readonly name: string;
  /**
   * Above that of every earlier holder, except for those who share the lock or have another slot. Give it to the
   * protected resource with every write.
   */
  readonly token: number;
  /** Which of the `slots` it is, from 0. */
  readonly slot: number;
  /**
   * Fires before the lease ends if it is lost; its reason is a `Lost`. It can not interrupt a function that blocks: see
   * `isValid`. In the work of `lead` it also fires when that is to end.
   */
  readonly signal: AbortSignal;
  /** Whether it is held, by the clock: true to the moment, also when the program was busy for long. Once false, always false. */
  readonly isValid: boolean;
  /** For how long it is good still if it is not renewed; 0 if it is lost or released. */
  readonly validFor: number;
  /**
   * Gives it back. Gives whether it was held until then, or fails with `Unavailable` if nobody could say so: it is free
   * when its time is over. With `failed`, others may have the lock at once where `atMostEvery` would keep them out.
   */
  release(how?: { failed?: boolean }): Promise<boolean>;
  /**
   * At the end of the block of `await using`: releases it, and never fails. A block does not tell whether its work
   * failed, so with `atMostEvery` others are kept out either way: take `using()`, or call `release({ failed: true })`
   * before. Nor does it fail when the lease was lost: end it with `lock.signal.throwIfAborted()`.
   */
  [Symbol.asyncDispose](): Promise<void>;
}

/** How proxies are reached. */
export interface ClientOptions {
  /** `http://`, `https://`, `unix:/path`, or a host and a port alone. Default: `http://127.0.0.1:50051`. */
  servers?: string[];
  /** PEM file with the CA of `https://` proxies. Default: those that Node trusts. Files are read for each new connection. */
  caFile?: string;
  /** PEM file with this program's certificate. */
  certFile?: string;
  /** PEM file with its key. */
  keyFile?: string;
  /** File with the token that says who this program is. */
  tokenFile?: string;
  /** What the proxies' certificates are for, if not for the hosts of their addresses. */
  serverName?: string;
  /** Shown to others who find a lock taken. Default: `user@host:pid`. */
  owner?: string;
}

/** Locks of one program, kept by one thread, which does not keep the program from ending. One client is enough for a program. */
export class Client implements AsyncDisposable {
  /** Without options it is set up by the environment: `REDLOCKD_SERVER` (several with commas), `REDLOCKD_CA_FILE` and so on. */
  constructor(options?: ClientOptions);

  /**
   * Takes a lock, or fails with `Contended`, `Unavailable`, `NotAllowed` or `Invalid`. Up to 1,000 calls with a `wait`
   * are under way at a time; more stand in line in the client.
   */
  lock(name: string, options?: LockOptions): Promise<Lease>;

  /**
   * Runs `work` under a lock and gives what it gives. Fails with the work's own error, or with `Lost` if the lease was
   * lost before the work had ended.
   */
  using<Result>(name: string, options: LockOptions, work: (lock: Lease) => Result | Promise<Result>): Promise<Result>;

  /**
   * Runs `work` whenever this program leads, and waits for its turn again when the work has ended, or has stopped
   * because the lease was lost. Ends when `signal` fires and the work has stopped, or with the work's own error.
   */
  lead(name: string, options: Omit<LockOptions, "wait">, work: (lock: Lease) => unknown): Promise<void>;

  /** The `owner` of whoever holds a lock: empty if it has no label, `null` if nobody holds it. */
  leader(name: string): Promise<string | null>;

  /** Gives up what is waited for, releases everything, and ends the thread. */
  close(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

/** The same functions of a client that the environment sets up, when one of them is called first. */
export const lock: Client["lock"];
export const using: Client["using"];
export const lead: Client["lead"];
export const leader: Client["leader"];

/** Another caller has the lock, and the wait is over. */
export class Contended extends Error {
  /** The label of the holder; empty if it has none. */
  readonly owner: string;
  /** When the lock may be free at the earliest if its holder does nothing. */
  readonly retryAfter: number;
}

/** The lease ended while the work went on. */
export class Lost extends Error {
  /** So long the lease lasted still when this was told: the time to stop. */
  readonly validFor: number;
}

/** No proxy, or no quorum of the nodes, answered in time. */
export class Unavailable extends Error {}

/** The proxy does not know this caller, or it lacks a right. */
export class NotAllowed extends Error {}

/** A value is out of its bounds. */
export class Invalid extends Error {}
