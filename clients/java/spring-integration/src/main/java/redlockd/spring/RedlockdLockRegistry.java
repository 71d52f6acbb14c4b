package redlockd.spring;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import org.springframework.integration.support.locks.DistributedLock;
import org.springframework.integration.support.locks.ExpirableLockRegistry;
import org.springframework.integration.support.locks.RenewableLockRegistry;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;

/**
 * A Spring Integration lock registry whose locks are re-entrant and are renewed automatically.
 *
 * <p>A TTL that is passed to a lock method maps to {@link LockOptions#atMostFor}. The methods throw
 * {@link redlockd.UnavailableException} if redlockd is unreachable. Unlocking or re-entering a lock
 * whose lease was lost throws {@link redlockd.LostException}.
 */
public final class RedlockdLockRegistry
    implements ExpirableLockRegistry<DistributedLock>, RenewableLockRegistry<DistributedLock> {
  /** The length of one wait of an unlimited call. An outage fails the call when a wait ends. */
  private static final Duration WAIT_INTERVAL = Duration.ofMinutes(1);

  private record Holder(Thread thread, String name) {}

  private final LockClient client;
  private final String registryKey;
  private final LockOptions options;

  /** The leases of each holder, innermost first. Only the holder's thread uses its stack. */
  private final Map<Holder, Deque<Lease>> leases = new ConcurrentHashMap<>();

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
    return heldLeases(nameOf(lockKey)).getLast();
  }

  /** Checks that the current thread still holds the lock. Renewal itself is automatic. */
  @Override
  public void renewLock(Object lockKey) {
    if (!lease(lockKey).isValid()) {
      throw lease(lockKey).lost().toCompletableFuture().join();
    }
  }

  /** Makes the current thread's lock end after the given time from now. */
  @Override
  public void renewLock(Object lockKey, Duration ttl) {
    lease(lockKey).extend(ttl, Duration.ZERO);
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

  private Deque<Lease> heldLeases(String name) {
    Deque<Lease> stack = leases.get(new Holder(Thread.currentThread(), name));
    if (stack == null) {
      throw new IllegalMonitorStateException("this thread does not hold the lock " + name);
    }
    return stack;
  }

  private boolean acquire(String name, LockOptions callOptions) throws InterruptedException {
    Optional<Lease> lease = client.tryLock(name, callOptions);
    Holder holder = new Holder(Thread.currentThread(), name);
    lease.ifPresent(held -> leases.computeIfAbsent(holder, key -> new ArrayDeque<>()).push(held));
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
    Deque<Lease> stack = heldLeases(name);
    Lease innermost = stack.pop();
    if (stack.isEmpty()) {
      leases.remove(new Holder(Thread.currentThread(), name));
    }
    innermost.close();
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
      lock(registry.options.atMostFor(ttl));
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
      return tryLock(registry.options.atMostFor(ttl), waitTime);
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
