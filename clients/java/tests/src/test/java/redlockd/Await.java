package redlockd;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.TimeUnit;

/** Waits for conditions, with a timeout that is generous enough for an overloaded machine. */
final class Await {
  static final Duration TIMEOUT = Duration.ofSeconds(60);

  /** Options for a lease that no stall of the machine can end. */
  static final LockOptions LONG = LockOptions.defaults().ttl(Duration.ofMinutes(4));

  /** A thread and the result of its task. */
  record Background<T>(Thread thread, CompletableFuture<T> result) {
    Throwable failure() throws Exception {
      return Await.result(result.handle((value, error) -> error));
    }
  }

  private Await() {}

  static void until(String description, Callable<Boolean> condition) {
    long deadline = System.nanoTime() + TIMEOUT.toNanos();
    try {
      while (!condition.call()) {
        assertTrue(deadline - System.nanoTime() > 0, "timed out waiting for " + description);
        Thread.sleep(20);
      }
    } catch (Exception e) {
      throw new AssertionError(description, e);
    }
  }

  static <T> T result(CompletionStage<T> stage) throws Exception {
    return stage.toCompletableFuture().get(TIMEOUT.toSeconds(), TimeUnit.SECONDS);
  }

  static <T> Background<T> background(Callable<T> task) {
    CompletableFuture<T> result = new CompletableFuture<>();
    Thread thread =
        ClientThreads.daemon(
            "test",
            () -> {
              try {
                result.complete(task.call());
              } catch (Throwable e) {
                result.completeExceptionally(e);
              }
            });
    thread.start();
    return new Background<>(thread, result);
  }
}
