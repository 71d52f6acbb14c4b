import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.LockSupport;
import java.util.function.LongConsumer;

/** The Java worker, with one thread per caller. ../README.md describes its protocol. */
final class Worker {
  static final int TTL_SECONDS = 10;
  private static final long MILLISECOND = 1_000_000;

  /** One acquire and one release. */
  interface Cycle {
    /**
     * Calls the work under the lock with the fencing token, which is 0 if the library has none.
     * Returns false if the lock is held.
     */
    boolean run(String name, LongConsumer work) throws InterruptedException;
  }

  /** A lock name with the state that detects overlapping holders and non-increasing tokens. */
  private static final class CheckedLock {
    private final String name;
    private final AtomicBoolean isHeld = new AtomicBoolean();
    private long lastToken;

    CheckedLock(String name) {
      this.name = name;
    }

    void check(long token, boolean isContended) {
      if (isHeld.getAndSet(true)) {
        throw new IllegalStateException(name + " has two holders");
      }
      if (token != 0 && token <= lastToken) {
        throw new IllegalStateException(name + ": token " + token + " follows " + lastToken);
      }
      lastToken = token;
      if (isContended) {
        LockSupport.parkNanos(2 * MILLISECOND);
      }
      isHeld.set(false);
    }
  }

  private Worker() {}

  /** Runs one window for each line of standard input, and then exits. */
  static void serve(Cycle cycle) {
    BufferedReader in =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    ExecutorService threads = Executors.newCachedThreadPool();
    List<CheckedLock> locks = new ArrayList<>();
    try {
      for (String line = in.readLine(); line != null; line = in.readLine()) {
        String[] words = line.split(" ");
        int callers = Integer.parseInt(words[0]);
        int names = Integer.parseInt(words[1]);
        while (locks.size() < names) {
          locks.add(new CheckedLock("bench/" + locks.size()));
        }
        long started = System.nanoTime();
        long deadline = started + Long.parseLong(words[2]) * MILLISECOND;
        List<Callable<Long>> runs = new ArrayList<>();
        for (int index = 0; index < callers; index++) {
          CheckedLock lock = locks.get(index % names);
          runs.add(() -> runCaller(cycle, lock, names < callers, deadline));
        }
        long grants = 0;
        for (Future<Long> run : threads.invokeAll(runs)) {
          grants += run.get();
        }
        System.out.println(grants + " " + (System.nanoTime() - started));
      }
    } catch (Exception e) {
      e.printStackTrace();
      System.exit(1);
    }
    System.exit(0);
  }

  private static long runCaller(Cycle cycle, CheckedLock lock, boolean isContended, long deadline)
      throws InterruptedException {
    long grants = 0;
    while (deadline - System.nanoTime() > 0) {
      if (cycle.run(lock.name, token -> lock.check(token, isContended))) {
        grants++;
      } else if (!isContended) {
        throw new IllegalStateException("the free lock " + lock.name + " was refused");
      }
    }
    return grants;
  }
}
