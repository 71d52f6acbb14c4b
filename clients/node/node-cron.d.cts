import type { Client, Lease, Token, TokenOptions } from "./index.cjs";

/** Options of a `RedlockdCoordinator`. */
export interface CoordinatorOptions {
  /**
   * Receives each error that skips a run, and the loss of a lease during a run. `key` is the task's
   * name and the time of the firing. Default: prints the error to standard error.
   */
  onError?: (error: Error, key: string) => void;
}

/**
 * A run coordinator for node-cron 4.4 or later, which runs each firing of a task on only one host.
 * Schedule the task on every host with the same `name` and `distributed: true`, and call:
 *
 *     setRunCoordinator(new RedlockdCoordinator(new Client()));
 *
 * The task's `distributedLease` must be longer than the clock skew between hosts. A task that runs
 * for longer keeps its lock until it finishes. Each firing has its own lock, so a long run can
 * overlap the next firing on another host.
 *
 * `redlockd hold NAME` skips the task on every host, if the client may inspect and lock `NAME`.
 *
 * If no proxy responds or the configuration is invalid, the coordinator calls `onError`, and
 * node-cron skips the run and emits `execution:skipped` with the reason `coordinator-error`. The
 * same happens if the lock takes longer than both `distributedLease` and 1 s to arrive, because
 * another host may have run the firing. With `bestEffortToken`, tasks also run while no fencing token
 * can be issued.
 */
export class RedlockdCoordinator<BestEffort = unknown> {
  constructor(client: Client, options?: CoordinatorOptions & TokenOptions<BestEffort>);
  /** Tries to acquire the lock for a firing. Resolves to whether this host should run it. */
  shouldRun(key: string, ttlMs: number): Promise<boolean>;
  /** Releases the lock after the task has run. Rejects with `Lost` if the lease was lost. */
  onComplete(key: string): Promise<void>;
  /**
   * Returns the lease of a running task, with its fencing token and loss signal. Pass the context
   * that the task receives. A run started by `execute()` has no lease.
   */
  lease(context: { date: Date; task?: { name?: string } }): Lease<Token<BestEffort>> | undefined;
}
