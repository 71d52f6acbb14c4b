import type { Client } from "./index.cjs";

/**
 * An in-memory lock service for unit tests. It starts no thread and opens no connection.
 *
 * Its clients are ordinary `Client` objects that exclude each other. Leases do not expire by their
 * TTL, and the limits and permissions of a proxy are not checked. `wait`, `atMostEvery` and
 * `atMostFor` use the global `setTimeout` and `Date`, so they follow fake timers.
 */
export class FakeService {
  /** Whether the service responds. While it is false, calls reject at once with `Unavailable`. */
  isAvailable: boolean;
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
