package redlockd;

import static redlockd.LockOptions.require;

import java.net.InetAddress;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BiConsumer;
import java.util.function.Function;
import java.util.function.Supplier;
import redlock.v1.Lock.CheckRequest;
import redlock.v1.Lock.GetRequest;
import redlock.v1.Lock.GetResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.Renewed;
import redlock.v1.Lock.StillHeld;
import redlock.v1.LockServiceGrpc;

/**
 * A client that acquires locks through redlockd proxies. One instance can serve all threads.
 *
 * <p>Calls throw {@link UnavailableException} if no proxy can serve them, {@link
 * NotAllowedException} if a permission is missing, and {@link InvalidException} for bad arguments.
 */
public final class LockClient implements AutoCloseable {
  private record ReentrancyKey(Thread thread, String name) {}

  private final EventLoop loop;
  private final ProxyRing ring;
  private final RenewalScheduler scheduler;
  private final String owner;
  private final BiConsumer<String, RedlockdException> renewalHook;
  private final Thread exitHook;
  private final Set<HeldLock> heldLocks = ConcurrentHashMap.newKeySet();
  private final Map<ReentrancyKey, HeldLock> reentrantLocks = new ConcurrentHashMap<>();

  // Only the event loop uses these two fields.
  private final Set<Acquisition> acquisitions = new HashSet<>();
  private boolean isClosed;

  LockClient(ProxyRing ring, Builder builder) {
    this.ring = ring;
    loop = ring.loop;
    scheduler = new RenewalScheduler(loop);
    owner = builder.owner.isEmpty() ? Text.defaultOwner() : builder.owner;
    renewalHook = builder.renewalHook;
    // Leases are not released at exit, because their work may still be running.
    exitHook = new Thread(() -> loop.awaitCleanups(Proxy.CALL_TIMEOUT), "redlockd-exit");
    updateExitHook(() -> Runtime.getRuntime().addShutdownHook(exitHook));
  }

  /** Returns a builder with the default settings, which ignores the environment. */
  public static Builder builder() {
    return new Builder();
  }

  /** Creates a client from the {@code REDLOCKD_*} environment variables. */
  public static LockClient fromEnv() {
    return builder().environment(System.getenv()).build();
  }

  /** Acquires an exclusive lock without waiting. See {@link #lock(String, LockOptions)}. */
  public Lease lock(String name) throws InterruptedException {
    return lock(name, LockOptions.defaults());
  }

  /**
   * Acquires a lock. An interrupted call leaves no lock behind.
   *
   * @throws ContendedException if the lock is still held when the wait ends
   * @throws LostException if a re-entrant call finds that the outer lease is lost
   */
  public Lease lock(String name, LockOptions options) throws InterruptedException {
    options.validate(name);
    throwIfInterrupted();
    HeldLock outer = reentrantLocks.get(new ReentrancyKey(Thread.currentThread(), name));
    if (options.reentrant && outer != null && outer.reenter(options)) {
      Lease nested = new Lease(outer, loop, true);
      if (options.interruptOnLoss) {
        nested.interruptOnLoss();
      }
      return nested;
    }
    return awaitLease(acquire(name, options, Runnable::run), options);
  }

  /** Acquires an exclusive lock if it is free. See {@link #tryLock(String, LockOptions)}. */
  public Optional<Lease> tryLock(String name) throws InterruptedException {
    return tryLock(name, LockOptions.defaults());
  }

  /** Acquires a lock, or returns no lease if it is held. An unreachable service is an error. */
  public Optional<Lease> tryLock(String name, LockOptions options) throws InterruptedException {
    try {
      return Optional.of(lock(name, options));
    } catch (ContendedException e) {
      return Optional.empty();
    }
  }

  /**
   * Acquires a lock without blocking. Cancelling the returned future, or completing it with {@code
   * orTimeout}, leaves no lock behind. Cancelling a future that was derived from it has no effect.
   */
  public CompletableFuture<Lease> lockAsync(String name, LockOptions options) {
    options.validate(name);
    require(
        !options.reentrant && !options.interruptOnLoss,
        "reentrant and interruptOnLoss need a thread; omit them, or call lock instead of"
            + " lockAsync");
    return acquire(name, options, loop.callbacks);
  }

  /**
   * Runs work under a lock. If the work fails, the lock is freed despite {@code atMostEvery}.
   *
   * @throws ContendedException if the lock is still held when the wait ends
   * @throws LostException if the work returned, but the lease had been lost
   */
  public <T, E extends Exception> T withLock(
      String name, LockOptions options, LockedWork<T, E> work) throws E, InterruptedException {
    try (Lease lease = lock(name, options)) {
      lease.held.workThread = Thread.currentThread();
      try {
        return work.run(lease);
      } catch (Throwable failure) {
        lease.releaseAfter(failure);
        throw failure;
      }
    }
  }

  /**
   * Takes part in a leader election: waits for the lock, and runs the work on a new thread.
   *
   * <p>If the lease is lost, the work is interrupted and this process competes again, even if the
   * work then throws an exception. The call ends when the work throws an {@link Error}, when it
   * fails while the lease is valid, or when it returns unless {@link LockOptions#repeat} is set. To
   * resign, interrupt the calling thread. Closing the client ends the call with {@link
   * UnavailableException}.
   */
  public <E extends Exception> void lead(String name, LockOptions options, LeaderWork<E> work)
      throws E, InterruptedException {
    Election.lead(this, name, options, work);
  }

  /** Returns the owner label of the lock's holder, or nothing if the lock is free. */
  public Optional<String> leader(String name) throws InterruptedException {
    GetRequest request =
        GetRequest.newBuilder().setName(LockOptions.checkName("name", name)).build();
    GetResponse state =
        EventLoop.get(
                loop.submit(
                    () ->
                        ring.call(
                            LockServiceGrpc.getGetMethod(),
                            request,
                            response -> response.hasHeld() || response.hasFree())))
            .response();
    return state.hasHeld() ? Optional.of(state.getHeld().getOwner()) : Optional.empty();
  }

  /**
   * Frees a lock at once, whoever holds it. This needs the {@code force} permission.
   *
   * <p>A holder that is still running finds the loss only at its next renewal, so the lock can have
   * two holders until then. To release a lock safely in another process, use {@link Lease#detach}.
   *
   * @return whether the call ended a lease or an {@code atMostEvery} period
   * @throws UnavailableException also if a response is lost. The call may then still revoke a
   *     lease, even a later one, but it cannot free a later holder's lock.
   */
  public boolean forceRelease(String name) throws InterruptedException {
    LockOptions.checkName("name", name);
    throwIfInterrupted();
    return EventLoop.get(loop.submit(new ForcedRelease(ring, name)::start));
  }

  /**
   * Takes over a lease that {@link Lease#detach} has returned, and renews it at once. The options
   * {@code ttl}, {@code notice}, {@code atMostFor} and {@code interruptOnLoss} apply.
   *
   * @throws LostException if the lease has ended
   */
  public Lease attach(String lockId, LockOptions options) throws InterruptedException {
    require(lockId != null && !lockId.isEmpty(), "lockId is empty; pass the result of detach");
    require(
        options.atMostEvery == 0 && !options.reentrant,
        "attach cannot be combined with atMostEvery or reentrant; omit them");
    require(
        !options.holdUntilReleased, "attach cannot be combined with holdUntilReleased; omit it");
    throwIfInterrupted();
    CompletableFuture<Lease> result = new CompletableFuture<>();
    loop.submit(
        () ->
            renewDetached(lockId, options)
                .whenComplete(
                    (grant, error) -> {
                      // After a cancelled attach, the lease stays as it is, so that the caller can
                      // try again.
                      if (isClosed) {
                        result.completeExceptionally(UnavailableException.closed());
                      } else if (!result.isDone()) {
                        deliver(grant, error, options, result, Runnable::run);
                      }
                    }));
    return awaitLease(result, options);
  }

  private CompletableFuture<Grant> renewDetached(String lockId, LockOptions options) {
    CheckRequest check = CheckRequest.newBuilder().setLockId(lockId).build();
    RenewRequest renew =
        RenewRequest.newBuilder().setLockId(lockId).setTtl(Durations.proto(options.ttl)).build();
    return ring.call(
            LockServiceGrpc.getCheckMethod(), check, state -> state.hasHeld() || state.hasNotHeld())
        .thenCompose(
            checked -> {
              StillHeld held = checked.response().getHeld();
              LostException lost =
                  new LostException(
                      held.getName(), "it ended before it was attached", Duration.ZERO);
              if (!checked.response().hasHeld()) {
                throw lost;
              }
              return ring.renew(renew)
                  .thenApply(
                      reply -> {
                        if (!reply.response().hasRenewed()) {
                          throw lost;
                        }
                        Renewed renewed = reply.response().getRenewed();
                        long expiry = reply.expiry(renewed.getServedFor(), renewed.getValidity());
                        return new Grant(
                            held.getName(),
                            lockId,
                            held.getFencingToken(),
                            0,
                            reply.proxy(),
                            expiry,
                            0,
                            null);
                      });
            });
  }

  private CompletableFuture<Lease> acquire(String name, LockOptions options, Executor completer) {
    Acquisition acquisition =
        new Acquisition(ring, Acquisition.newRequest(name, options, owner), options);
    CompletableFuture<Lease> result = new CompletableFuture<>();
    loop.execute(
        () -> {
          if (isClosed) {
            deliver(null, UnavailableException.closed(), options, result, completer);
            return;
          }
          acquisitions.add(acquisition);
          acquisition
              .start()
              .whenComplete(
                  (grant, error) -> {
                    acquisitions.remove(acquisition);
                    deliver(grant, error, options, result, completer);
                  });
        });
    result.whenComplete(
        (lease, error) -> {
          if (lease == null) {
            loop.execute(() -> acquisition.fail(new CancellationException()));
          }
        });
    return result;
  }

  /** Passes an error or a new lease to the caller. Releases the lease if the caller has left. */
  private void deliver(
      Grant grant,
      Throwable error,
      LockOptions options,
      CompletableFuture<Lease> result,
      Executor completer) {
    if (error != null) {
      completer.execute(() -> result.completeExceptionally(error));
      return;
    }
    HeldLock held = new HeldLock(ring, scheduler, grant, options, this::reportRenewalFailure);
    heldLocks.add(held);
    held.ended.thenRun(() -> heldLocks.remove(held));
    Lease lease = new Lease(held, loop, false);
    completer.execute(
        () -> {
          if (!result.complete(lease)) {
            lease.startRelease(false);
          }
        });
  }

  /** Waits for a lease and binds it to the current thread. */
  private Lease awaitLease(CompletableFuture<Lease> result, LockOptions options)
      throws InterruptedException {
    Lease lease;
    try {
      lease = EventLoop.get(result);
    } catch (InterruptedException e) {
      result.cancel(false);
      result.thenAccept(unwanted -> unwanted.startRelease(false));
      throw e;
    }
    if (options.interruptOnLoss) {
      lease.interruptOnLoss();
    }
    if (options.reentrant) {
      ReentrancyKey key = new ReentrancyKey(Thread.currentThread(), lease.name());
      reentrantLocks.put(key, lease.held);
      lease.held.unreferenced.thenRun(() -> reentrantLocks.remove(key, lease.held));
    }
    return lease;
  }

  private static void throwIfInterrupted() throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
  }

  private void reportRenewalFailure(String name, RedlockdException error) {
    loop.logs.execute(
        () -> {
          EventLoop.LOG.warn("Failed to renew the lease of {}: {}", name, error.getMessage());
          try {
            renewalHook.accept(name, error);
          } catch (RuntimeException e) {
            EventLoop.LOG.warn("The onRenewalFailure hook failed", e);
          }
        });
  }

  Set<HeldLock> heldLocks() {
    return heldLocks;
  }

  /**
   * Closes the client. Pending and later calls fail. Each lease that is still held gets its loss
   * signal, and is released when its holder closes it or when its notice has passed. The call then
   * waits up to 2 s for the client's threads to exit.
   *
   * <p>A lease with {@link LockOptions#holdUntilReleased} stays held, and the connections and
   * threads remain until it ends. It gets the loss signal only with {@link
   * LockOptions#interruptOnLoss}.
   *
   * <p>A lease in its {@code atMostEvery} period also stays until its holder closes it, because the
   * work's result decides about the period. In a shutdown hook, the call waits up to 10 s for that,
   * unless the work of {@link #withLock} or {@link #lead} has itself called {@link System#exit}.
   */
  @Override
  public void close() {
    List<HeldLock> remaining =
        EventLoop.join(CompletableFuture.supplyAsync(this::signalClose, loop));
    long notice = remaining.stream().mapToLong(HeldLock::notice).max().orElse(0);
    long noticeEnd = LeaseClock.now() + notice;
    List<CompletableFuture<Void>> outlasting = new ArrayList<>();
    boolean isExiting = isExiting();
    for (HeldLock held : remaining) {
      EventLoop.await(held.ended, noticeEnd - LeaseClock.now());
      // The JVM halts after its shutdown hooks, so a later release would never be sent.
      if (held.outlastsClient(isExiting && !isBlockedByShutdown(held.workThread))) {
        outlasting.add(held.ended);
      } else {
        EventLoop.await(held.ended, noticeEnd + ProxyRing.RETRY_TIMEOUT - LeaseClock.now());
      }
    }
    loop.awaitCleanups(Proxy.CALL_TIMEOUT);
    CompletableFuture<Void> unused =
        CompletableFuture.allOf(outlasting.toArray(CompletableFuture<?>[]::new));
    boolean isUnused = unused.isDone();
    unused.thenRun(this::disconnect);
    updateExitHook(() -> Runtime.getRuntime().removeShutdownHook(exitHook));
    if (isUnused) {
      loop.threads.awaitExit(Proxy.CALL_TIMEOUT);
    }
  }

  private void disconnect() {
    loop.execute(scheduler::stopIfIdle);
    ring.close();
  }

  private List<HeldLock> signalClose() {
    isClosed = true;
    List.copyOf(acquisitions)
        .forEach(acquisition -> acquisition.fail(UnavailableException.closed()));
    List<HeldLock> remaining = List.copyOf(heldLocks);
    remaining.forEach(HeldLock::onClientClosed);
    return remaining;
  }

  /** Returns whether the JVM is running its shutdown hooks. */
  private static boolean isExiting() {
    try {
      Runtime.getRuntime().removeShutdownHook(new Thread());
      return false;
    } catch (IllegalStateException e) {
      return true;
    }
  }

  /** Returns whether a thread, which may be null, cannot continue during this shutdown hook. */
  private static boolean isBlockedByShutdown(Thread thread) {
    if (thread == null) {
      return false;
    }
    return thread == Thread.currentThread()
        || Arrays.stream(thread.getStackTrace())
            .filter(frame -> frame.getClassName().equals(Runtime.class.getName()))
            .anyMatch(frame -> frame.getMethodName().equals("exit"));
  }

  private static void updateExitHook(Runnable update) {
    try {
      update.run();
    } catch (IllegalStateException expected) {
      // The JVM is already shutting down.
    }
  }

  /** The addresses, credentials and defaults of a new client. */
  public static final class Builder {
    private String servers = Address.DEFAULT;
    private Path caFile;
    private Path certFile;
    private Path keyFile;
    private Path tokenFile;
    private String serverName;
    private String owner = "";
    private BiConsumer<String, RedlockdException> renewalHook = (name, error) -> {};

    private Builder() {}

    /** Applies the {@code REDLOCKD_*} variables that are set in the map and are not empty. */
    public Builder environment(Map<String, String> variables) {
      Function<String, Optional<String>> get =
          name ->
              Optional.ofNullable(variables.get("REDLOCKD_" + name))
                  .filter(value -> !value.isEmpty());
      get.apply("SERVER").ifPresent(this::servers);
      get.apply("CA_FILE").map(Path::of).ifPresent(this::caFile);
      get.apply("CERT_FILE").map(Path::of).ifPresent(this::certFile);
      get.apply("KEY_FILE").map(Path::of).ifPresent(this::keyFile);
      get.apply("TOKEN_FILE").map(Path::of).ifPresent(this::tokenFile);
      get.apply("SERVER_NAME").ifPresent(this::serverName);
      return this;
    }

    /**
     * Sets the proxies, nearest first. An address is {@code http://host:port}, {@code
     * https://host:port}, {@code unix:/path} or {@code host:port}. A string may list several,
     * separated by commas. The default is {@code http://127.0.0.1:50051}.
     *
     * <p>{@code host:port} means https if {@link #caFile} or {@link #certFile} is set, and
     * otherwise http. With only a {@link #tokenFile}, it must be a loopback address.
     */
    public Builder servers(String... addresses) {
      require(
          Arrays.stream(addresses).allMatch(Objects::nonNull), "servers contains null; pass URLs");
      servers = String.join(",", addresses);
      return this;
    }

    /** Sets the PEM file with the CAs that verify the proxies. The default is the JVM's CAs. */
    public Builder caFile(Path path) {
      caFile = path;
      return this;
    }

    /** Sets the PEM file with the client's TLS certificate. */
    public Builder certFile(Path path) {
      certFile = path;
      return this;
    }

    /** Sets the PEM file with the client's private key, in the PKCS #8 format. */
    public Builder keyFile(Path path) {
      keyFile = path;
      return this;
    }

    /** Sets the file with the bearer token, which is reread for every request. */
    public Builder tokenFile(Path path) {
      tokenFile = path;
      return this;
    }

    /** Sets the name to expect in the proxies' certificates. The default is each address's host. */
    public Builder serverName(String name) {
      serverName = name;
      return this;
    }

    /** Sets the default owner label. The default is {@code user@host:pid}. */
    public Builder owner(String label) {
      owner = LockOptions.checkOwner(label);
      return this;
    }

    /**
     * Sets a hook that receives the lock name and the error of each failed renewal attempt. A hook
     * that blocks or throws does not affect renewals.
     */
    public Builder onRenewalFailure(BiConsumer<String, RedlockdException> hook) {
      require(hook != null, "onRenewalFailure is null; pass a function");
      renewalHook = hook;
      return this;
    }

    /** Checks the settings and creates the client, which connects on first use. */
    public LockClient build() {
      return buildWith(InetAddress::getAllByName);
    }

    /** Creates a client that looks up the proxies' hosts with the given function. */
    LockClient buildWith(HostResolver.Dns dns) {
      Credentials credentials = new Credentials(caFile, certFile, keyFile, tokenFile, serverName);
      final List<Address> addresses = Address.parseList(servers, credentials);
      // Read all files once, to report errors that would make every call fail.
      credentials.tls();
      credentials.token();
      EventLoop loop = new EventLoop();
      List<Proxy> proxies = new ArrayList<>();
      List<HostResolver> resolvers = new ArrayList<>();
      AtomicReference<String> clusterIds = new AtomicReference<>();
      for (Address address : addresses) {
        HostResolver resolver = new HostResolver(dns, resolvers, new ClusterGuard(clusterIds));
        resolvers.add(resolver);
        Supplier<Transport> connect = () -> new GrpcTransport(address, credentials, resolver, loop);
        proxies.add(new Proxy(address.text(), loop, connect));
      }
      return new LockClient(new ProxyRing(loop, proxies), this);
    }

    /** Creates a client that uses substitutes for the proxies. */
    LockClient buildWith(Transport... transports) {
      EventLoop loop = new EventLoop();
      List<Proxy> proxies = new ArrayList<>();
      for (Transport transport : transports) {
        proxies.add(new Proxy("memory:" + proxies.size(), loop, () -> transport));
      }
      return new LockClient(new ProxyRing(loop, proxies), this);
    }
  }
}
