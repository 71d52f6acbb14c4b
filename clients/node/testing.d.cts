import type { Client } from "./index.cjs";

/** The limits of the simulated proxy, in milliseconds. */
export interface FakeServiceOptions {
  /** The longest `ttl`, like the proxy's `limits.max_ttl`. Default: 5 minutes. */
  maxTtl?: number;
  /** The longest `atMostEvery` beyond `maxTtl`, like the proxy's `limits.max_hold`. Default: 35 days. */
  maxHold?: number;
}

/**
 * An in-memory lock service for unit tests. It starts no thread and opens no connection.
 *
 * Its clients are ordinary `Client` objects. It grants, queues and rejects their requests as a proxy
 * does, but checks no permissions or capacity limits. All waits, holds and expiries use the global
 * `setTimeout` and `Date`, so they follow fake timers.
 */
export class FakeService {
  /** Creates a service. Throws `Invalid` for a limit that a proxy would not accept. */
  constructor(options?: FakeServiceOptions);
  /**
   * Whether the service responds. While it is false, calls and waiting requests reject at once with
   * `Unavailable`. Leases are not renewed meanwhile, so an outage as long as their TTL loses them.
   */
  isAvailable: boolean;
  /**
   * Whether the service issues fencing tokens. While it is false, as during an outage of the counter
   * server, a free lock is granted only with `bestEffortToken`. Other requests for it reject with
   * `Unavailable`. Default: true.
   */
  issuesTokens: boolean;
  /** Returns a new client of this service. */
  client(options?: { owner?: string }): Client;
  /**
   * Simulates another process that holds the lock, and returns a function that releases it. Throws
   * `Contended` if the lock is already held.
   */
  occupy(name: string, options?: { owner?: string }): () => void;
  /** Ends every lease and minimum hold on the name, and aborts the signals of their holders. */
  lose(name: string): void;
  /** Returns whether a lease or a minimum hold covers the name. */
  isHeld(name: string): boolean;
}
