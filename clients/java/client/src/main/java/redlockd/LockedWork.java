package redlockd;

/**
 * Work that runs while a lock is held.
 *
 * @param <T> the type of the result
 * @param <E> the checked exception that the work may throw
 */
@FunctionalInterface
public interface LockedWork<T, E extends Exception> {
  /** Runs the work. It should stop promptly when the lease is lost. */
  T run(Lease lease) throws E, InterruptedException;
}
