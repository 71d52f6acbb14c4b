package redlockd;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

/**
 * A test double for a redlockd cluster. Its clients are ordinary {@link LockClient}s that compete
 * for locks in this object, without a network. It responds like a proxy with the default limits,
 * and serves waiters in order of arrival.
 */
public final class InMemoryLocks implements AutoCloseable {
  private final InMemoryProxy proxy;
  private final List<LockClient> clients = new CopyOnWriteArrayList<>();

  /** Creates a cluster in which all locks are free. */
  public InMemoryLocks() {
    this(InMemoryLimits.DEFAULT_MAX_TTL);
  }

  /** Creates a cluster whose {@code limits.max_ttl} differs from the default of 5 minutes. */
  public InMemoryLocks(Duration maxTtl) {
    LockOptions.checkDuration("maxTtl", maxTtl, 10);
    proxy = new InMemoryProxy(maxTtl);
  }

  /** Returns a new client. */
  public LockClient client() {
    return client(LockClient.builder());
  }

  /** Returns a new client with the builder's owner label and hook. Its addresses are not used. */
  public LockClient client(LockClient.Builder builder) {
    LockClient client = builder.buildWith(proxy);
    clients.add(client);
    return client;
  }

  /** Simulates contention: another process holds the lock until {@link #lose} is called. */
  public void hold(String name, String owner) {
    signalLoss(proxy.hold(name, owner));
  }

  /** Simulates loss: frees the lock, and fires the loss signal of each lease that covers it. */
  public void lose(String name) {
    signalLoss(proxy.remove(name));
  }

  private void signalLoss(List<String> lockIds) {
    for (LockClient client : clients) {
      client.heldLocks().stream()
          .filter(held -> lockIds.contains(held.grant.lockId()))
          .forEach(held -> held.lose("the test simulated a loss"));
    }
    proxy.serveWaiters();
  }

  /**
   * Simulates an outage, or ends it. As with real proxies, a call is retried for 10 s before it
   * fails, and a lease is lost shortly before it expires.
   */
  public void setAvailable(boolean isAvailable) {
    proxy.setAvailable(isAvailable);
  }

  /**
   * Simulates an outage of the counter server, or ends it. During the outage, locks are granted
   * only with {@link LockOptions#bestEffortToken}, and have no fencing token.
   */
  public void setCounterAvailable(boolean isAvailable) {
    proxy.setCounterAvailable(isAvailable);
  }

  /** Returns whether a lease or a minimum hold covers the name. */
  public boolean isLocked(String name) {
    return proxy.isLocked(name);
  }

  /** Closes all clients. */
  @Override
  public void close() {
    setAvailable(true);
    clients.forEach(LockClient::close);
  }
}
