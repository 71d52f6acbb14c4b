package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static redlockd.Durations.FOREVER;
import static redlockd.Durations.MILLISECOND;
import static redlockd.LockOptions.require;

import java.time.Duration;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.function.BiConsumer;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.Lost;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.Lock.Renewed;
import redlock.v1.LockServiceGrpc;
import redlockd.Proxy.Reply;

/** The state and renewal of one grant, which all of its re-entrant {@link Lease} handles share. */
final class HeldLock {
  /** The divisor of the TTL that gives how early a lease may join another lease's renewal. */
  private static final int JOIN_WINDOW_DIVISOR = 12;

  /** The growth of the minimum hold below which {@link #extend} does not store a new one. */
  private static final long HOLD_TOLERANCE = 100 * MILLISECOND;

  /** The latest grant. Only {@link #replaceWithHold} changes it. */
  volatile Grant grant;

  /** The thread that runs the work of withLock or lead, or null if any thread may do the work. */
  volatile Thread workThread;

  /** Completes when nothing is left to renew or release automatically. */
  final CompletableFuture<Void> ended = new CompletableFuture<>();

  /** Completes when the application has closed or detached its last handle. */
  final CompletableFuture<Void> unreferenced = new CompletableFuture<>();

  private final ProxyRing ring;
  private final RenewalScheduler.Entry schedule;
  private final BiConsumer<String, RedlockdException> onRenewalFailure;
  private final CompletableFuture<LostException> signal = new CompletableFuture<>();
  private final CompletionStage<LostException> publicSignal = signal.minimalCompletionStage();
  private final ProxyErrors errors = new ProxyErrors();
  private final long notice;

  private LockOptions options;
  private long expiry;
  private long renewalDue;
  private long holdEnd;

  /** The time of the regular renewal. Unlike renewalDue, it stays the same during retries. */
  private long regularDue = FOREVER;

  /** The time of the automatic release, and of the loss signal that precedes it. */
  private long releaseAt;

  private long signalAt;

  /** The proxy that granted or last renewed the lease, and the one that gets the next renewal. */
  private Proxy lastProxy;

  private Proxy nextProxy;

  /** The proxy of the latest renewal attempt, or null once that has a result. */
  private Proxy awaitedProxy;

  /** Whether a renewal was attempted since the last success, so that the next one is a retry. */
  private boolean hasAttempted;

  /** The request that every renewal sends, or null until the first one. */
  private RenewRequest renewRequest;

  /** The latest Acquire attempt, granted or not, or null for an attached lease. */
  private AcquireRequest lastAcquire;

  /** Completes normally when the nodes' responses to every {@link #extend} have been applied. */
  private CompletableFuture<Void> extension = CompletableFuture.completedFuture(null);

  /** The time before which a renewal may have used the lock ID of a replaced grant. */
  private long replacedAt;

  private int handles = 1;

  /** The thread that a loss interrupts, or null, and the number of open handles that need this. */
  private Thread worker;

  private int interruptingHandles;
  private LostException loss;
  private boolean isDetached;

  /** The outcome of the release, or null if none has started. */
  private CompletableFuture<Boolean> release;

  /** Starts renewing a grant. Runs on the event loop. */
  HeldLock(
      ProxyRing ring,
      RenewalScheduler scheduler,
      Grant grant,
      LockOptions options,
      BiConsumer<String, RedlockdException> onRenewalFailure) {
    this.ring = ring;
    this.grant = grant;
    this.options = options;
    this.onRenewalFailure = onRenewalFailure;
    notice = options.effectiveNotice();
    lastAcquire = grant.request();
    expiry = grant.expiry();
    holdEnd = grant.holdEnd();
    limitHold(options.atMostFor);
    schedule = scheduler.newEntry(this);
    long now = LeaseClock.now();
    planRenewal(grant.proxy(), now);
    tick(now);
  }

  private void limitHold(long atMostFor) {
    releaseAt = LeaseClock.now() + atMostFor;
    signalAt = releaseAt - Math.min(notice, atMostFor / 2);
  }

  /** Sets the time and proxy of the regular renewal that follows a grant or a renewal. */
  private void planRenewal(Proxy proxy, long now) {
    long period = options.ttl / 3;
    // An outage ends for all leases at once. They return to their old rhythm, or they would be
    // renewed in one burst from then on. Only the first of several responses ends the period.
    if (hasAttempted) {
      long lateness = Math.max(now - regularDue, 0) % period;
      regularDue = now + period - lateness;
    }
    regularDue = Math.min(regularDue, now + Math.min(period, (expiry - notice - now) / 2));
    renewalDue = regularDue;
    lastProxy = proxy;
    nextProxy = proxy;
    awaitedProxy = null;
    hasAttempted = false;
    errors.clear();
  }

  private void tick() {
    tick(LeaseClock.now());
  }

  /**
   * Signals a loss, or starts a retry or an automatic release, if one is due, and schedules the
   * next call. Runs on the event loop.
   *
   * @return whether the regular renewal is due, which only the scheduler starts
   */
  synchronized boolean tick(long now) {
    if (isHeld(now)) {
      if (hasAttempted && now >= renewalDue) {
        renew(beginAttempt(now));
      }
      long tickAt = Math.min(renewalDue, Math.min(expiry - notice, signalAt));
      long joinAt = hasAttempted ? FOREVER : renewalDue - options.ttl / JOIN_WINDOW_DIVISOR;
      schedule.set(tickAt, joinAt, now);
      return !hasAttempted && now >= renewalDue;
    }
    schedule.cancel();
    if (release != null) {
      return false;
    }
    if (releaseAt >= FOREVER && now < storedPeriodEnd()) {
      // A closed client must stay connected, because failed work still ends the period.
      schedule.set(storedPeriodEnd(), FOREVER, now);
    } else if (releaseAt >= FOREVER) {
      ended.complete(null);
    } else if (now >= releaseAt) {
      startRelease(holdEnd);
    } else {
      schedule.set(releaseAt, FOREVER, now);
    }
    return false;
  }

  /** Returns the proxy to which the caller must send the renewal, or null if the lease ended. */
  synchronized Proxy beginRegularRenewal(long now) {
    Proxy proxy = isHeld(now) ? beginAttempt(now) : null;
    tick(now);
    return proxy;
  }

  /** Records the start of a renewal attempt, and returns the proxy to send it to. */
  private Proxy beginAttempt(long now) {
    if (awaitedProxy != null) {
      // The lease may not last until the previous attempt times out.
      awaitedProxy.onRenewalOverdue();
    }
    awaitedProxy = nextProxy;
    hasAttempted = true;
    // If this proxy has not responded by the new due time, the next one is tried as well.
    long timeout = Math.max(options.ttl / 20, (expiry - notice - now) / 4);
    renewalDue = now + Math.min(timeout, options.ttl / 3);
    Proxy proxy = nextProxy;
    nextProxy = proxy.next;
    return proxy;
  }

  synchronized RenewRequest renewRequest() {
    if (renewRequest == null) {
      renewRequest =
          RenewRequest.newBuilder()
              .setLockId(grant.lockId())
              .setTtl(Durations.proto(options.ttl))
              .build();
    }
    return renewRequest;
  }

  /** Sends a Renew call for this lease alone, unless the lease has ended. */
  synchronized void renew(Proxy proxy) {
    if (!isHeld()) {
      return;
    }
    proxy
        .call(LockServiceGrpc.getRenewMethod(), renewRequest())
        .whenComplete(
            (reply, error) -> {
              if (error instanceof RedlockdException failure) {
                onRenewalError(proxy, failure, LeaseClock.now());
              } else {
                onRenewalReply(reply, LeaseClock.now());
              }
            });
  }

  synchronized void onRenewalReply(Reply<RenewResponse> reply, long now) {
    if (!isHeld(now)) {
      return;
    }
    if (reply.response().hasRenewed()) {
      Renewed renewed = reply.response().getRenewed();
      expiry = Math.max(expiry, reply.expiry(renewed.getServedFor(), renewed.getValidity()));
      planRenewal(reply.proxy(), now);
      tick(now);
    } else if (reply.response().hasLost()) {
      if (reply.sentAt() < replacedAt) {
        return;
      }
      Lost lost = reply.response().getLost();
      expiry = Math.min(expiry, reply.expiry(lost.getServedFor(), lost.getValidity()));
      signalLoss(
          lost.getRevoked() ? "an operator revoked it" : "a quorum of nodes no longer stores it",
          FOREVER);
    } else {
      onRenewalError(reply.proxy(), reply.proxy().unavailable("the response has no outcome"), now);
    }
  }

  synchronized void onRenewalError(Proxy proxy, RedlockdException error, long now) {
    if (!isHeld(now)) {
      return;
    }
    if (awaitedProxy == proxy) {
      awaitedProxy = null;
    }
    errors.add(proxy, error);
    ring.skip(proxy);
    onRenewalFailure.accept(grant.name(), error);
    if (nextProxy != lastProxy) {
      renewalDue = 0;
      tick(now);
    }
  }

  private boolean isHeld() {
    return loss == null && release == null && isHeld(LeaseClock.now());
  }

  /** Returns whether the lock is held. Fires the loss signal if that is overdue. */
  private boolean isHeld(long now) {
    if (loss == null && release == null) {
      if (now >= expiry - notice) {
        signalLoss(
            "no proxy renewed it in time" + (errors.isEmpty() ? "" : ": " + errors), FOREVER);
      } else if (now >= signalAt) {
        signalLoss("the atMostFor limit was reached", releaseAt);
      }
    }
    return loss == null && release == null;
  }

  /** Marks the lease as lost for good, and releases it at the given time unless that is FOREVER. */
  private void signalLoss(String detail, long releaseTime) {
    releaseAt = releaseTime;
    long left = Math.max(0, Math.min(expiry, releaseAt) - LeaseClock.now());
    loss = new LostException(grant.name(), detail, Duration.ofNanos(left));
    if (worker != null) {
      worker.interrupt();
    }
    LostException copy = loss.copy();
    ring.loop.callbacks.execute(() -> signal.complete(copy));
    if (!isDetached) {
      ring.loop.logs.execute(() -> EventLoop.LOG.warn("{}", copy.getMessage()));
    }
    ring.loop.execute(this::tick);
  }

  synchronized void lose(String detail) {
    if (isHeld()) {
      signalLoss(detail, FOREVER);
    }
  }

  /**
   * Fires the loss signal, and releases the lock after the notice unless its holder does so. A
   * lease with {@code holdUntilReleased} keeps its lock, and is signaled only to interrupt work.
   * One with a minimum hold stays until that ends, because the work's result decides about it.
   */
  synchronized void onClientClosed() {
    if (!isHeld()) {
      return;
    }
    if (!options.holdUntilReleased) {
      long releaseTime = Math.max(LeaseClock.now() + notice, storedPeriodEnd());
      signalLoss("the client was closed", Math.min(releaseAt, releaseTime));
    } else if (worker != null) {
      signalLoss("the client was closed", releaseAt);
    }
  }

  /** Returns the time until which a release can decide about the minimum hold, or 0. */
  private long storedPeriodEnd() {
    // A hold that extend has lengthened must be stored before the lock expires.
    return holdEnd <= grant.holdEnd()
        ? holdEnd
        : Math.min(holdEnd, Math.max(grant.holdEnd(), expiry) - notice);
  }

  /** Returns whether closing the client leaves the lease to its holder, without waiting for it. */
  synchronized boolean outlastsClient(boolean awaitsWork) {
    boolean isUndecided = release == null && LeaseClock.now() < storedPeriodEnd();
    return options.holdUntilReleased || (isUndecided && !awaitsWork);
  }

  long notice() {
    return notice;
  }

  CompletionStage<LostException> signal() {
    return publicSignal;
  }

  synchronized void interruptOnLoss(Thread thread) {
    worker = thread;
    interruptingHandles++;
    if (loss != null) {
      thread.interrupt();
    }
  }

  synchronized long validFor() {
    return isHeld() ? Math.max(1, Math.min(expiry, releaseAt) - LeaseClock.now()) : 0;
  }

  /** Returns a new exception that describes the loss, or null if the lease was not lost. */
  synchronized LostException loss() {
    return isHeld() || loss == null || isDetached ? null : loss.copy();
  }

  private void requireHeld() {
    if (!isHeld()) {
      throw loss != null
          ? loss.copy()
          : new InvalidException("the lease was released; acquire the lock again");
    }
  }

  /** Adds a handle for a re-entrant call. Returns false if the last handle is already closed. */
  synchronized boolean reenter(LockOptions inner) {
    if (handles == 0) {
      return false;
    }
    requireHeld();
    boolean isCovered =
        (inner.shared || !options.shared)
            && (options.subtree || !inner.subtree)
            && inner.slots == options.slots
            && Set.copyOf(options.and).containsAll(inner.and);
    require(
        isCovered,
        "reentrant: this thread holds "
            + grant.name()
            + " with other values of shared, subtree, slots or and; release that lease first");
    if (!inner.bestEffortToken) {
      require(
          grant.hasToken(),
          "reentrant: this thread holds "
              + grant.name()
              + " without a fencing token; set bestEffortToken in both calls or in neither");
      // An extension can replace the grant, and must then get a token too.
      options = options.bestEffortToken(false);
    }
    handles++;
    return true;
  }

  synchronized boolean hasOneHandle() {
    return handles == 1;
  }

  /** Closes one handle, and releases the lock if it was the last. Fails if the lease was lost. */
  synchronized CompletableFuture<Void> closeHandle(boolean keepHold, boolean wasInterrupting) {
    final LostException earlierLoss = loss();
    if (wasInterrupting && --interruptingHandles == 0) {
      worker = null;
    }
    CompletableFuture<Boolean> outcome = CompletableFuture.completedFuture(true);
    if (!isDetached && --handles == 0) {
      unreferenced.complete(null);
      outcome = release == null ? startRelease(keepHold ? holdEnd : 0) : release;
    }
    if (earlierLoss != null) {
      // Report the loss even if no proxy confirms the release.
      return outcome
          .handle((wasHeld, error) -> true)
          .completeOnTimeout(true, Proxy.CALL_TIMEOUT, NANOSECONDS)
          .thenCompose(_ -> CompletableFuture.failedFuture(earlierLoss));
    }
    return outcome.thenAccept(
        wasHeld -> {
          if (!wasHeld) {
            throw recordLossAtRelease();
          }
        });
  }

  /** Records a loss without the signal, because the work has already ended. */
  private synchronized LostException recordLossAtRelease() {
    loss =
        new LostException(
            grant.name(), "the nodes no longer stored it at the release", Duration.ZERO);
    return loss.copy();
  }

  private CompletableFuture<Boolean> startRelease(long until) {
    // An extension that is in flight may change the lock ID.
    release = extension.thenCompose(_ -> sendRelease(until));
    release.whenComplete((wasHeld, error) -> ended.complete(null));
    ring.loop.addCleanup(release);
    return release;
  }

  private synchronized CompletableFuture<Boolean> sendRelease(long until) {
    long storedUntil = Math.max(grant.holdEnd(), options.holdUntilReleased ? expiry : 0);
    // After any other loss, a new request could acquire a lock that is no longer this holder's.
    boolean isStillStored = loss == null || releaseAt < FOREVER;
    boolean needsLongerHold =
        isStillStored && until > Math.max(storedUntil, LeaseClock.now()) + HOLD_TOLERANCE;
    Proxy proxy = lastProxy;
    long holdUntil = Math.min(until, storedUntil);
    long end = expiry;
    // The lease can expire before the event loop sends the release, but after the work has ended.
    boolean wasValid = loss == null;
    return ring.loop.submit(
        () -> {
          schedule.cancel();
          return needsLongerHold
              ? releaseWithLongerHold(proxy, end, until)
              : ring.release(proxy, grant.name(), grant.lockId(), end, storedUntil, holdUntil)
                  .thenApply(wasHeld -> wasHeld || (wasValid && LeaseClock.now() >= end));
        });
  }

  /**
   * Stores a minimum hold that {@link #extend} has lengthened. Only an Acquire call can do that: a
   * higher attempt replaces the lease without freeing the lock. It also replaces the fencing token,
   * so it has to wait until the work is over.
   */
  private CompletableFuture<Boolean> releaseWithLongerHold(Proxy proxy, long end, long until) {
    Duration rest = Duration.ofNanos(Math.max(1, until - LeaseClock.now()));
    LockOptions longer =
        LockOptions.defaults()
            .ttl(Duration.ofNanos(options.ttl))
            .atMostEvery(rest)
            .bestEffortToken(true);
    String name = grant.name();
    return new Acquisition(ring, lastAcquire, longer)
        .start()
        .thenCompose(
            next -> ring.release(next.proxy(), name, next.lockId(), next.expiry(), until, until))
        .exceptionallyCompose(
            error ->
                ring.release(proxy, name, grant.lockId(), end, grant.holdEnd(), grant.holdEnd())
                    .thenCompose(
                        wasHeld ->
                            wasHeld
                                ? CompletableFuture.failedFuture(error)
                                : CompletableFuture.completedFuture(false)));
  }

  /** Replaces both limits. The result completes when the nodes store what they must of them. */
  synchronized CompletableFuture<Void> extend(long atMostFor, long atMostEvery) {
    require(
        atMostEvery == 0
            || (options.isSingleExclusive() && options.slots == 1 && grant.request() != null),
        "atMostEvery requires an exclusive lock on one name that this client acquired; pass zero");
    requireHeld();
    holdEnd = atMostEvery == 0 ? 0 : LeaseClock.now() + atMostEvery;
    return extend(atMostFor);
  }

  /** Replaces {@code atMostFor}, and keeps the minimum hold. */
  synchronized CompletableFuture<Void> extend(long atMostFor) {
    requireHeld();
    limitHold(atMostFor);
    ring.loop.execute(this::tick);
    if (!options.holdUntilReleased) {
      return CompletableFuture.completedFuture(null);
    }
    long until = Math.max(releaseAt, holdEnd);
    CompletableFuture<Void> stored =
        extension.thenComposeAsync(_ -> storeUntil(until), ring.loop);
    extension = stored.exceptionally(error -> null);
    return stored;
  }

  /** Makes the nodes store the lock until the given time, with a renewal if that is enough. */
  private synchronized CompletableFuture<Void> storeUntil(long until) {
    requireHeld();
    if (expiry >= until) {
      return CompletableFuture.completedFuture(null);
    }
    RenewRequest plain = renewRequest();
    long ttl = Acquisition.firstTtl(optionsUntil(until));
    return ring.renew(plain.toBuilder().setTtl(Durations.proto(ttl)).build())
        // A plain renewal proves that the lease is neither lost nor revoked before it is replaced.
        .exceptionallyCompose(
            error ->
                error instanceof InvalidException
                    ? ring.renew(plain)
                    : CompletableFuture.failedFuture(error))
        .thenCompose(reply -> onExtensionReply(reply, until));
  }

  private LockOptions optionsUntil(long until) {
    Duration rest = Duration.ofNanos(Math.max(MILLISECOND, until - LeaseClock.now()));
    return options.waitFor(Duration.ZERO).atMostEvery(Duration.ZERO).atMostFor(rest);
  }

  private synchronized CompletableFuture<Void> onExtensionReply(
      Reply<RenewResponse> reply, long until) {
    onRenewalReply(reply, LeaseClock.now());
    requireHeld();
    return expiry >= until ? CompletableFuture.completedFuture(null) : replaceWithHold(until);
  }

  /**
   * Stores the lock beyond the proxy's maximum TTL. Only an Acquire call can do that: a higher
   * attempt replaces the lease, with its lock ID and fencing token, without freeing the lock.
   */
  private CompletableFuture<Void> replaceWithHold(long until) {
    Acquisition acquisition = new Acquisition(ring, lastAcquire, optionsUntil(until));
    replacedAt = FOREVER;
    return acquisition
        .startReplacing()
        .whenComplete((next, error) -> onReplacementEnded(acquisition, next))
        .thenAccept(next -> {});
  }

  /** Continues with the new grant, or with the old one if {@code next} is null. */
  private synchronized void onReplacementEnded(Acquisition acquisition, Grant next) {
    lastAcquire = acquisition.lastRequest();
    replacedAt = LeaseClock.now();
    if (next != null) {
      grant = next;
      renewRequest = null;
      expiry = Math.max(expiry, next.expiry());
      planRenewal(next.proxy(), replacedAt);
      tick(replacedAt);
    }
  }

  synchronized CompletableFuture<Void> downgrade() {
    require(
        !options.holdUntilReleased,
        "downgrade cannot be combined with holdUntilReleased; omit one");
    require(holdEnd == 0, "downgrade cannot be combined with atMostEvery; omit one");
    require(handles == 1, "downgrade requires the only open lease; close the nested leases first");
    requireHeld();
    RenewRequest request = renewRequest().toBuilder().setDowngrade(true).build();
    // Even a request that fails may take effect, so the lock no longer counts as exclusive.
    options = options.shared(true);
    return ring.loop.submit(() -> ring.renew(request).thenAccept(this::onDowngradeReply));
  }

  private synchronized void onDowngradeReply(Reply<RenewResponse> reply) {
    onRenewalReply(reply, LeaseClock.now());
    requireHeld();
  }

  synchronized String detach() {
    require(
        !options.holdUntilReleased, "detach cannot be combined with holdUntilReleased; omit one");
    require(holdEnd == 0, "detach cannot be combined with atMostEvery; omit one");
    require(handles <= 1, "detach requires the only open lease; close the nested leases first");
    requireHeld();
    isDetached = true;
    handles = 0;
    if (worker == Thread.currentThread()) {
      worker = null;
    }
    signalLoss("it was detached", FOREVER);
    unreferenced.complete(null);
    return grant.lockId();
  }
}
