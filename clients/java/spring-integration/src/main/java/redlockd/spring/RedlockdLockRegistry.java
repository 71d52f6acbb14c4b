package redlockd.spring;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import org.springframework.integration.support.locks.DistributedLock;
import org.springframework.integration.support.locks.ExpirableLockRegistry;
import org.springframework.integration.support.locks.RenewableLockRegistry;
import org.springframework.scheduling.TaskScheduler;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;
import redlockd.LostException;

/**
 * A Spring Integration lock registry whose locks are re-entrant and are renewed automatically.
 *
 * <p>A TTL that is passed to a lock method maps to {@link LockOptions#atMostFor}. The methods throw
 * {@link redlockd.UnavailableException} if redlockd is unreachable. Unlocking or re-entering a lock
 * whose lease was lost throws {@link LostException}.
 */
public final class RedlockdLockRegistry
    implements ExpirableLockRegistry<DistributedLock>, RenewableLockRegistry<DistributedLock> {
  /** The length of one wait of an unlimited call. An outage fails the call when a wait ends. */
  private static final Duration WAIT_INTERVAL = Duration.ofMinutes(1);

  /** The default expiry of Spring's Redis registry. */
  private static final Duration DEFAULT_TTL = Duration.ofSeconds(60);

  /** The executor that releases a lost lease, once its holder has had time to react. */
  private static final Executor AFTER_LOSS =
      CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS, Runnable::run);

  private record Holder(Thread thread, String name) {}

  /** The state of a held lock, which only its holder's thread uses. */
  private static final class Held {
    /** The open leases, innermost first. */
    final Deque<Lease> leases = new ArrayDeque<>();

    /** The latest TTL, or {@link LockOptions#FOREVER}. */
    Duration ttl;

    /** The latest limit of the lease, and the {@link System#nanoTime} from which it counts. */
    private Duration limit;

    private long limitStart = System.nanoTime();

    Held(Duration ttl) {
      this.ttl = ttl;
      limit = ttl;
    }

    /** Makes the lock end after the given time from now. */
    void endAfter(Duration time) {
      long now = System.nanoTime();
      outermost().extend(time);
      limit = time;
      limitStart = now;
    }

    /** Makes the lock last for the TTL of a nested call, unless it already does. */
    void lengthen(Duration nestedTtl) {
      Duration left = limit.minusNanos(System.nanoTime() - limitStart);
      if (isLimit(limit) && nestedTtl.compareTo(left) > 0) {
        endAfter(nestedTtl);
        ttl = nestedTtl.compareTo(ttl) > 0 ? nestedTtl : ttl;
      }
    }

    Lease outermost() {
      return leases.getLast();
    }
  }

  private final LockClient client;
  private final String registryKey;

  private final Map<Holder, Held> locks = new ConcurrentHashMap<>();

  /** The lost leases that are unlocked, but not yet released. */
  private final Map<Holder, Lease> lostLeases = new ConcurrentHashMap<>();

  /** The options of a call without a TTL. */
  private volatile LockOptions options;

  private volatile boolean ignoresTtls;

  /** Creates a registry whose lock names have the form {@code registryKey:lockKey}. */
  public RedlockdLockRegistry(LockClient client, String registryKey) {
    this(client, registryKey, LockOptions.defaults());
  }

  /** Creates a registry with base options, such as {@code ttl} and {@code interruptOnLoss}. */
  public RedlockdLockRegistry(LockClient client, String registryKey, LockOptions options) {
    this.client = Objects.requireNonNull(client, "client");
    this.registryKey = Objects.requireNonNull(registryKey, "registryKey");
    this.options = options.reentrant(true);
  }

  @Override
  public DistributedLock obtain(Object lockKey) {
    return new RegistryLock(this, nameOf(lockKey));
  }

  /**
   * Returns the current thread's lease, which provides the fencing token and the loss signal.
   *
   * @throws IllegalMonitorStateException if the thread has not locked the key
   */
  public Lease lease(Object lockKey) {
    return held(nameOf(lockKey)).outermost();
  }

  /**
   * Renews the current thread's lock for the default TTL, or for its own TTL if that is longer. The
   * default TTL is {@code atMostFor} of the base options, or else 60 s. A lock without a TTL stays
   * unlimited.
   */
  @Override
  public void renewLock(Object lockKey) {
    Held held = held(nameOf(lockKey));
    held.outermost().throwIfLost();
    if (isLimit(held.ttl)) {
      Duration standard = isLimit(options.holdTimeout()) ? options.holdTimeout() : DEFAULT_TTL;
      Duration ttl = held.ttl.compareTo(standard) > 0 ? held.ttl : standard;
      held.endAfter(withTtl(ttl).holdTimeout());
    }
  }

  /** Makes the current thread's lock end after the given time from now. */
  @Override
  public void renewLock(Object lockKey, Duration ttl) {
    Held held = held(nameOf(lockKey));
    Duration limit = withTtl(ttl).holdTimeout();
    held.endAfter(limit);
    held.ttl = limit;
  }

  /**
   * Makes later calls ignore their TTLs, and {@code atMostFor} and {@code holdUntilReleased} of the
   * base options, so that a lock does not expire while its holder is working. The client renews the
   * locks, and the scheduler itself is not used.
   */
  @Override
  public void setRenewalTaskScheduler(TaskScheduler scheduler) {
    Objects.requireNonNull(scheduler, "scheduler");
    options = options.atMostFor(LockOptions.FOREVER).holdUntilReleased(false);
    ignoresTtls = true;
  }

  private LockOptions withTtl(Duration ttl) {
    return ignoresTtls ? options : options.atMostFor(ttl);
  }

  private static boolean isLimit(Duration ttl) {
    return !ttl.equals(LockOptions.FOREVER);
  }

  /** Does nothing, because the registry keeps no state for locks that are not held. */
  @Override
  public void expireUnusedOlderThan(long age) {}

  private String nameOf(Object lockKey) {
    // The text of an arbitrary object may differ between processes, which would defeat the lock.
    if (!(lockKey instanceof String key)) {
      throw new IllegalArgumentException("lockKey must be a String; convert it before the call");
    }
    return registryKey + ":" + key;
  }

  private Held held(String name) {
    Held held = locks.get(new Holder(Thread.currentThread(), name));
    if (held == null) {
      throw new IllegalMonitorStateException("this thread does not hold the lock " + name);
    }
    return held;
  }

  private boolean acquire(String name, LockOptions callOptions) throws InterruptedException {
    Holder holder = new Holder(Thread.currentThread(), name);
    Lease previous = lostLeases.remove(holder);
    if (previous != null) {
      try {
        previous.close();
      } catch (LostException expected) {
        // The call to unlock has already reported this loss.
      }
    }
    Held outer = locks.get(holder);
    if (outer != null) {
      outer.lengthen(callOptions.holdTimeout());
    }
    Optional<Lease> lease = client.tryLock(name, callOptions);
    if (lease.isPresent()) {
      locks
          .computeIfAbsent(holder, key -> new Held(callOptions.holdTimeout()))
          .leases
          .push(lease.get());
    }
    return lease.isPresent();
  }

  private boolean acquireUninterruptibly(String name, LockOptions callOptions) {
    boolean isInterrupted = false;
    try {
      while (true) {
        try {
          return acquire(name, callOptions);
        } catch (InterruptedException e) {
          isInterrupted = true;
        }
      }
    } finally {
      if (isInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  private void release(String name) {
    Holder holder = new Holder(Thread.currentThread(), name);
    Deque<Lease> leases = held(name).leases;
    Lease innermost = leases.pop();
    if (leases.isEmpty()) {
      locks.remove(holder);
      try {
        innermost.throwIfLost();
      } catch (LostException e) {
        releaseLater(holder, innermost);
        throw e;
      }
    }
    innermost.close();
  }

  /**
   * Releases a lost lease after a delay. A leader initiator revokes its candidate only after {@code
   * unlock} has ended, so that call must neither wait for a proxy nor let a successor start.
   */
  private void releaseLater(Holder holder, Lease lease) {
    lostLeases.put(holder, lease);
    AFTER_LOSS.execute(
        () -> {
          lease.releaseAsync();
          lostLeases.remove(holder, lease);
        });
  }

  /** A stateless view of one lock. Views with the same key are equal and interchangeable. */
  private record RegistryLock(RedlockdLockRegistry registry, String name)
      implements DistributedLock {
    @Override
    public void lock() {
      lock(registry.options);
    }

    @Override
    public void lock(Duration ttl) {
      lock(registry.withTtl(ttl));
    }

    private void lock(LockOptions options) {
      boolean isHeld = registry.acquireUninterruptibly(name, options.waitFor(Duration.ZERO));
      while (!isHeld) {
        isHeld = registry.acquireUninterruptibly(name, options.waitFor(WAIT_INTERVAL));
      }
    }

    @Override
    public void lockInterruptibly() throws InterruptedException {
      boolean isHeld = tryLock(registry.options, Duration.ZERO);
      while (!isHeld) {
        isHeld = tryLock(registry.options, WAIT_INTERVAL);
      }
    }

    @Override
    public boolean tryLock() {
      return registry.acquireUninterruptibly(name, registry.options.waitFor(Duration.ZERO));
    }

    @Override
    public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
      return tryLock(registry.options, Duration.ofNanos(unit.toNanos(time)));
    }

    @Override
    public boolean tryLock(Duration waitTime, Duration ttl) throws InterruptedException {
      return tryLock(registry.withTtl(ttl), waitTime);
    }

    private boolean tryLock(LockOptions options, Duration wait) throws InterruptedException {
      return registry.acquire(name, options.waitFor(wait.isNegative() ? Duration.ZERO : wait));
    }

    @Override
    public void unlock() {
      registry.release(name);
    }

    @Override
    public Condition newCondition() {
      throw new UnsupportedOperationException("redlockd locks do not support conditions");
    }
  }
}
