package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadFactory;

/** The daemon threads of one client, which {@link LockClient#close} waits for. */
final class ClientThreads {
  private final Set<Thread> threads = ConcurrentHashMap.newKeySet();

  /** Creates a daemon thread that no client waits for. */
  static Thread daemon(String role, Runnable task) {
    return asDaemon(role, new Thread(task));
  }

  private static Thread asDaemon(String role, Thread thread) {
    thread.setName("redlockd-" + role);
    thread.setDaemon(true);
    return thread;
  }

  ThreadFactory factory(String role) {
    return factory(role, Thread::new);
  }

  ThreadFactory factory(String role, ThreadFactory constructor) {
    return task -> {
      threads.removeIf(old -> old.getState() == Thread.State.TERMINATED);
      Thread thread = asDaemon(role, constructor.newThread(task));
      threads.add(thread);
      return thread;
    };
  }

  /** Returns a running thread other than the current one, or null if there is none. */
  private Thread anyAlive() {
    return threads.stream()
        .filter(thread -> thread.isAlive() && thread != Thread.currentThread())
        .findAny()
        .orElse(null);
  }

  /** Waits for all other threads to exit, at most for the timeout and despite interrupts. */
  void awaitExit(long timeout) {
    long deadline = System.nanoTime() + timeout;
    boolean isInterrupted = false;
    for (Thread thread = anyAlive();
        thread != null && deadline - System.nanoTime() > 0;
        thread = anyAlive()) {
      try {
        NANOSECONDS.timedJoin(thread, deadline - System.nanoTime());
      } catch (InterruptedException e) {
        isInterrupted = true;
      }
    }
    if (isInterrupted) {
      Thread.currentThread().interrupt();
    }
  }
}
