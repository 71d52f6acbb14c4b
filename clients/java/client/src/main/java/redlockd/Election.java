package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.concurrent.CompletableFuture;

/** The implementation of {@link LockClient#lead}. */
final class Election {
  private Election() {}

  /**
   * The end of one run of the work.
   *
   * @param failure the work's exception, or null if it returned
   * @param endsElection whether the failure ends the election even after a loss
   */
  private record Outcome(Throwable failure, boolean endsElection) {}

  static <E extends Exception> void lead(
      LockClient client, String name, LockOptions options, LeaderWork<E> work)
      throws E, InterruptedException {
    LockOptions candidate =
        options.waitFor(LockOptions.FOREVER).interruptOnLoss(false).reentrant(false);
    while (runTerm(client.lock(name, candidate), work) || options.repeat) {
      NANOSECONDS.sleep(ProxyErrors.backoff(0));
    }
  }

  /** Runs the work and releases the lease. Returns whether the lease was lost. */
  @SuppressWarnings("unchecked") // The work can throw no checked exception other than these two.
  private static <E extends Exception> boolean runTerm(Lease lease, LeaderWork<E> work)
      throws E, InterruptedException {
    Outcome outcome = runWork(lease, work);
    Throwable failure = outcome.failure();
    if (failure == null) {
      try {
        lease.close();
        return false;
      } catch (LostException e) {
        return true;
      }
    }
    // The release can find a loss, which may have caused the failure.
    lease.releaseAfter(failure);
    if (failure instanceof Error error) {
      throw error;
    } else if (outcome.endsElection() || lease.held.loss() == null) {
      throw (E) failure;
    }
    if (!(failure instanceof InterruptedException || failure instanceof LostException)) {
      EventLoop.LOG.warn("The leader's work failed after the loss of the {}", lease, failure);
    }
    return true;
  }

  /**
   * Runs the work on its own thread. On the caller's thread, the interrupt for a lost lease could
   * not be distinguished from an interrupt that cancels the election.
   */
  private static Outcome runWork(Lease lease, LeaderWork<?> work) {
    CompletableFuture<Outcome> outcome = new CompletableFuture<>();
    Runnable task =
        () -> {
          Throwable failure = null;
          try {
            lease.held.workThread = Thread.currentThread();
            lease.interruptOnLoss();
            work.run(lease);
          } catch (Throwable e) {
            failure = e;
          }
          outcome.complete(new Outcome(failure, false));
        };
    Thread worker = ClientThreads.daemon("leader", task);
    try {
      worker.start();
      worker.join();
      return outcome.join();
    } catch (InterruptedException cancellation) {
      // Keep the lock until the work has stopped.
      worker.interrupt();
      Throwable failure = outcome.join().failure();
      if (failure != null) {
        cancellation.addSuppressed(failure);
      }
      return new Outcome(cancellation, true);
    } catch (OutOfMemoryError cannotStartThread) {
      return new Outcome(cannotStartThread, true);
    }
  }
}
