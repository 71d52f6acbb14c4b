package redlockd;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.util.List;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * The executors of one client, whose threads exit when they are idle.
 *
 * <p>One thread runs the protocol. Application code never runs on it, and so cannot delay renewals.
 * Nor can other calls, because they wait in a backlog that renewals bypass.
 */
final class EventLoop implements Executor {
  static final Logger LOG = LoggerFactory.getLogger(LockClient.class);

  private static final int IDLE_SECONDS = 5;
  private static final int CLOSED_IDLE_MILLIS = 5;
  private static final int MAX_QUEUED_LOGS = 1024;
  private static final int MAX_TASKS_PER_TURN = 32;

  final ClientThreads threads = new ClientThreads();

  /** The executor for the application's callbacks, which may block. */
  final ThreadPoolExecutor callbacks =
      new ThreadPoolExecutor(
          0,
          Integer.MAX_VALUE,
          IDLE_SECONDS,
          SECONDS,
          new SynchronousQueue<>(),
          threads.factory("callback"));

  /** The executor for logging, which drops messages if a logger or hook blocks for long. */
  final ThreadPoolExecutor logs =
      new ThreadPoolExecutor(
          0,
          1,
          IDLE_SECONDS,
          SECONDS,
          new ArrayBlockingQueue<>(MAX_QUEUED_LOGS),
          threads.factory("log"),
          new ThreadPoolExecutor.DiscardPolicy());

  private final ScheduledThreadPoolExecutor loop =
      new ScheduledThreadPoolExecutor(1, threads.factory("loop"));
  private final Queue<Runnable> backlog = new ConcurrentLinkedQueue<>();
  private final AtomicBoolean isBacklogScheduled = new AtomicBoolean();
  private final Set<CompletableFuture<?>> cleanups = ConcurrentHashMap.newKeySet();

  EventLoop() {
    loop.setRemoveOnCancelPolicy(true);
    loop.setKeepAliveTime(IDLE_SECONDS, SECONDS);
    loop.allowCoreThreadTimeOut(true);
  }

  /** Adds a task to the backlog, which runs in order and gives way to scheduled tasks. */
  @Override
  public void execute(Runnable task) {
    backlog.add(task);
    scheduleBacklog();
  }

  /** Adds a task to the backlog after a delay in nanoseconds. */
  void executeAfter(long delay, Runnable task) {
    schedule(delay, () -> execute(task));
  }

  /** Runs a task ahead of the backlog, after a delay in nanoseconds. */
  ScheduledFuture<?> schedule(long delay, Runnable task) {
    return loop.schedule(() -> runLogged(task), delay, NANOSECONDS);
  }

  private void scheduleBacklog() {
    if (!backlog.isEmpty() && isBacklogScheduled.compareAndSet(false, true)) {
      schedule(0, this::runBacklog);
    }
  }

  private void runBacklog() {
    for (int i = 0; i < MAX_TASKS_PER_TURN && !backlog.isEmpty(); i++) {
      runLogged(backlog.remove());
    }
    isBacklogScheduled.set(false);
    scheduleBacklog();
  }

  private void runLogged(Runnable task) {
    try {
      task.run();
    } catch (RuntimeException | Error e) {
      logs.execute(() -> LOG.error("Unexpected failure in the redlockd client", e));
    }
  }

  /** Makes idle threads exit at once. Later tasks still run, such as the release of a lease. */
  void stopIdleThreads() {
    for (ThreadPoolExecutor pool : List.of(loop, callbacks, logs)) {
      pool.setKeepAliveTime(CLOSED_IDLE_MILLIS, MILLISECONDS);
    }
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
