package redlockd;

/**
 * Work that runs while this process is the leader.
 *
 * @param <E> the checked exception that the work may throw
 */
@FunctionalInterface
public interface LeaderWork<E extends Exception> {
  /** Runs the work. It must stop promptly when its thread is interrupted. */
  void run(Lease lease) throws E, InterruptedException;
}
