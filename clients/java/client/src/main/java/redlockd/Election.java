package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.concurrent.CompletableFuture;

/** The implementation of {@link LockClient#lead}. */
final class Election {
  private Election() {}

  static <E extends Exception> void lead(
      LockClient client, String name, LockOptions options, LeaderWork<E> work)
      throws E, InterruptedException {
    LockOptions candidate =
        options.waitFor(LockOptions.FOREVER).interruptOnLoss(false).reentrant(false);
    while (true) {
      try {
        client.<Void, E>withLock(
            name,
            candidate,
            lease -> {
              runTerm(lease, work);
              return null;
            });
        if (!options.repeat) {
          return;
        }
      } catch (LostException e) {
        // The loss of a lock that the work itself has acquired is a failure of the work.
        if (!e.name().equals(name)) {
          throw e;
        }
      }
      NANOSECONDS.sleep(ProxyErrors.backoff(0));
    }
  }

  /**
   * Runs the work on its own thread. On the caller's thread, the interrupt for a lost lease could
   * not be distinguished from an interrupt that cancels the election.
   */
  @SuppressWarnings("unchecked") // The work can throw no checked exception other than these two.
  private static <E extends Exception> void runTerm(Lease lease, LeaderWork<E> work)
      throws E, InterruptedException {
    CompletableFuture<Throwable> outcome = new CompletableFuture<>();
    Thread worker =
        EventLoop.daemons("leader")
            .newThread(
                () -> {
                  try {
                    lease.held.interruptOnLoss(Thread.currentThread());
                    work.run(lease);
                    outcome.complete(null);
                  } catch (Throwable e) {
                    outcome.complete(e);
                  }
                });
    worker.start();
    try {
      worker.join();
    } catch (InterruptedException e) {
      // Keep the lock until the work has stopped.
      worker.interrupt();
      outcome.join();
      throw e;
    }
    Throwable failure = outcome.join();
    LostException loss = lease.held.loss();
    if (failure instanceof InterruptedException && loss != null) {
      throw loss;
    } else if (failure instanceof Error error) {
      throw error;
    } else if (failure != null) {
      throw (E) failure;
    }
  }
}
