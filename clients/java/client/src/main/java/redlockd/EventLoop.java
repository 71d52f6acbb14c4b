package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.util.Set;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeoutException;
import java.util.function.Supplier;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * The threads of one client. All are daemon threads that exit when they are idle.
 *
 * <p>One thread runs the protocol. Application code never runs on it, and so cannot delay renewals.
 */
final class EventLoop implements Executor {
  static final Logger LOG = LoggerFactory.getLogger(LockClient.class);

  private static final int IDLE_SECONDS = 5;
  private static final int MAX_QUEUED_LOGS = 1024;

  /** The executor for the application's callbacks, which may block. */
  final Executor callbacks =
      new ThreadPoolExecutor(
          0,
          Integer.MAX_VALUE,
          IDLE_SECONDS,
          SECONDS,
          new SynchronousQueue<>(),
          daemons("callback"));

  /** The executor for logging, which drops messages if a logger or hook blocks for long. */
  final Executor logs =
      new ThreadPoolExecutor(
          0,
          1,
          IDLE_SECONDS,
          SECONDS,
          new ArrayBlockingQueue<>(MAX_QUEUED_LOGS),
          daemons("log"),
          new ThreadPoolExecutor.DiscardPolicy());

  private final ScheduledThreadPoolExecutor loop =
      new ScheduledThreadPoolExecutor(1, daemons("loop"));
  private final Set<CompletableFuture<?>> cleanups = ConcurrentHashMap.newKeySet();

  EventLoop() {
    loop.setRemoveOnCancelPolicy(true);
    loop.setKeepAliveTime(IDLE_SECONDS, SECONDS);
    loop.allowCoreThreadTimeOut(true);
  }

  static ThreadFactory daemons(String role) {
    return task -> {
      Thread thread = new Thread(task, "redlockd-" + role);
      thread.setDaemon(true);
      return thread;
    };
  }

  @Override
  public void execute(Runnable task) {
    schedule(0, task);
  }

  /** Runs a task on the protocol thread after a delay in nanoseconds. */
  ScheduledFuture<?> schedule(long delay, Runnable task) {
    Runnable logged =
        () -> {
          try {
            task.run();
          } catch (RuntimeException | Error e) {
            logs.execute(() -> LOG.error("Unexpected failure in the redlockd client", e));
          }
        };
    return loop.schedule(logged, delay, NANOSECONDS);
  }

  /** Starts an asynchronous operation on the protocol thread. */
  <T> CompletableFuture<T> submit(Supplier<CompletableFuture<T>> operation) {
    return CompletableFuture.supplyAsync(operation, this).thenCompose(result -> result);
  }

  /** Registers a release or abandon request, which {@link #awaitCleanups} then waits for. */
  void addCleanup(CompletableFuture<?> cleanup) {
    cleanups.add(cleanup);
    cleanup.whenComplete((result, error) -> cleanups.remove(cleanup));
  }

  /** Waits for the tasks that are already queued and for all cleanups, at most for the timeout. */
  void awaitCleanups(long timeout) {
    await(
        submit(() -> CompletableFuture.allOf(cleanups.toArray(CompletableFuture<?>[]::new))),
        timeout);
  }

  /** Waits without reacting to interrupts. Returns whether the future completed in time. */
  static boolean await(Future<?> future, long timeout) {
    long deadline = System.nanoTime() + timeout;
    boolean isInterrupted = false;
    while (!future.isDone() && deadline - System.nanoTime() > 0) {
      try {
        future.get(deadline - System.nanoTime(), NANOSECONDS);
      } catch (InterruptedException e) {
        isInterrupted = true;
      } catch (ExecutionException | TimeoutException e) {
        break;
      }
    }
    if (isInterrupted) {
      Thread.currentThread().interrupt();
    }
    return future.isDone();
  }

  /** Waits for a result, and throws its error with the stack trace of the calling thread. */
  static <T> T get(Future<T> future) throws InterruptedException {
    try {
      return future.get();
    } catch (ExecutionException e) {
      throw unwrap(e);
    }
  }

  /** Waits like {@link #get}, but without reacting to interrupts. */
  static <T> T join(CompletableFuture<T> future) {
    try {
      return future.join();
    } catch (CompletionException e) {
      throw unwrap(e);
    }
  }

  private static RuntimeException unwrap(Exception wrapper) {
    if (wrapper.getCause() instanceof RedlockdException error) {
      error.fillInStackTrace();
      return error;
    }
    return new IllegalStateException(
        "unexpected failure in the redlockd client", wrapper.getCause());
  }
}
