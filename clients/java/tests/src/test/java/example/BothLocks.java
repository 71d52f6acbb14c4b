package example;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.time.Duration;
import org.redisson.api.RLock;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;

/** The middle stage of a move from Redisson, in which a worker takes both locks. */
public final class BothLocks {
  private BothLocks() {}

  /**
   * Runs work under a Redisson lock and under redlockd's lock with the same name.
   *
   * @return false if the two locks were not acquired within the wait
   */
  public static boolean tryRun(RLock old, LockClient client, Duration wait, Runnable work)
      throws InterruptedException {
    long deadline = System.nanoTime() + wait.toNanos();
    // Without a lease time, Redisson renews its lock during the wait for the second one.
    if (!old.tryLock(wait.toNanos(), NANOSECONDS)) {
      return false;
    }

    Duration left = Duration.ofNanos(Math.max(0, deadline - System.nanoTime()));
    LockOptions options = LockOptions.defaults().waitFor(left).reentrant(true);
    try (Lease lease = client.tryLock(old.getName(), options).orElse(null)) {
      if (lease == null || !old.isHeldByCurrentThread()) {
        return false;
      }
      work.run();
      return true;
    } finally {
      // Unlike unlock(), this hides no result if the lock has ended or the thread is interrupted.
      old.unlockAsync().exceptionally(error -> null).toCompletableFuture().join();
    }
  }
}
