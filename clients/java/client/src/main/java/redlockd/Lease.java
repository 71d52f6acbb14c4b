package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A lock that this program holds. The client renews it until it is released or lost, even if the
 * program drops its reference. Any thread may call these methods.
 */
public final class Lease implements AutoCloseable {
  final HeldLock held;

  private final EventLoop loop;
  private final AtomicBoolean isClosed = new AtomicBoolean();

  /** Whether a re-entrant call has created this handle for a lock that was already held. */
  private final boolean isNested;

  private volatile boolean interruptsOnLoss;

  Lease(HeldLock held, EventLoop loop, boolean isNested) {
    this.held = held;
    this.loop = loop;
    this.isNested = isNested;
  }

  /** Makes a loss interrupt the current thread, until this handle is closed. */
  void interruptOnLoss() {
    interruptsOnLoss = true;
    held.interruptOnLoss(Thread.currentThread());
  }

  /** Returns the lock name, or the first name if the lease covers several. */
  public String name() {
    return held.grant.name();
  }

  /**
   * Returns the fencing token. Send it with every access to the protected resource, which should
   * reject tokens below the highest that it has seen.
   *
   * @throws InvalidException if the lease has no token; see {@link #hasToken}
   */
  public long token() {
    Grant grant = held.grant;
    if (!grant.hasToken()) {
      throw new InvalidException(
          "the lease of "
              + Text.sanitize(name())
              + " has no fencing token; check hasToken, or acquire it without bestEffortToken");
    }
    return grant.token();
  }

  /**
   * Returns whether the lease has a fencing token. Only a lease that was acquired with {@link
   * LockOptions#bestEffortToken} can lack one, also after {@link LockClient#attach}.
   */
  public boolean hasToken() {
    return held.grant.hasToken();
  }

  /** Returns the zero-based index of the slot that the lease holds. */
  public int slot() {
    return held.grant.slot();
  }

  /** Returns the time until the lease ends unless it is renewed, or zero if it has ended. */
  public Duration validFor() {
    return Duration.ofNanos(isClosed.get() ? 0 : held.validFor());
  }

  /** Returns whether the lock is still held. Once false, the result never becomes true again. */
  public boolean isValid() {
    return !validFor().isZero();
  }

  /**
   * Checks for a loss, without a request and without releasing the lock.
   *
   * @throws LostException if the lease was lost
   */
  public void throwIfLost() {
    LostException loss = held.loss();
    if (loss != null) {
      throw loss;
    }
  }

  /**
   * Returns the loss signal. The stage completes normally, with a description of the loss, when the
   * work must stop. It never completes if the lease is released first. Callbacks may block.
   */
  public CompletionStage<LostException> lost() {
    return held.signal();
  }

  /**
   * Releases the lock and waits up to 10 s for a confirmation, even if the thread is interrupted.
   * Later calls do nothing.
   *
   * @throws LostException if the lease was lost before this call
   * @throws UnavailableException if no proxy confirms the release; the client keeps retrying
   */
  public void release() {
    EventLoop.join(startRelease(true));
  }

  /** Releases like {@link #release}, but ignores {@code atMostEvery}. Use it after failed work. */
  public void releaseAtOnce() {
    EventLoop.join(startRelease(false));
  }

  /** Releases like {@link #release}, but without blocking. */
  public CompletionStage<Void> releaseAsync() {
    return startRelease(true).whenCompleteAsync((result, error) -> {}, loop.callbacks);
  }

  /**
   * Releases like {@link #release}, but only logs an unconfirmed release, because the work itself
   * has succeeded.
   *
   * @throws LostException if the lease was lost before this call
   */
  @Override
  public void close() {
    try {
      release();
    } catch (UnavailableException e) {
      EventLoop.LOG.warn("Failed to release the {}: {}", this, e.getMessage());
    }
  }

  /** Releases after failed work, without hiding that failure. */
  void releaseAfter(Throwable failure) {
    try {
      releaseAtOnce();
    } catch (RedlockdException e) {
      failure.addSuppressed(e);
    }
  }

  CompletableFuture<Void> startRelease(boolean keepHold) {
    if (isClosed.getAndSet(true)) {
      return CompletableFuture.completedFuture(null);
    }
    return held.closeHandle(keepHold, interruptsOnLoss)
        .orTimeout(ProxyRing.RETRY_TIMEOUT, NANOSECONDS)
        .exceptionallyCompose(
            error ->
                CompletableFuture.failedFuture(
                    error instanceof TimeoutException
                        ? new UnavailableException(
                            "no proxy has confirmed the release yet; the lock is freed when its TTL"
                                + " or hold expires")
                        : error));
  }

  /**
   * Turns an exclusive lock into a shared one, without letting a writer in between. Stop writing
   * before this call: it may take effect even if it fails.
   *
   * @throws LostException if the lease is lost
   */
  public void downgrade() throws InterruptedException {
    requireOpen();
    EventLoop.get(held.downgrade());
  }

  /**
   * Replaces the options {@code atMostFor} and {@code atMostEvery}, both counted from now. A longer
   * {@code atMostEvery} is stored by the release, so it does not survive a crash before then.
   *
   * <p>With {@link LockOptions#holdUntilReleased}, the call waits until the nodes store both
   * limits, and fails if they cannot. Beyond the proxy's maximum TTL, it replaces the lease and its
   * fencing token, and a failure of the proxy or the nodes during the call can end the lease.
   *
   * @throws LostException if the lease is lost
   */
  public void extend(Duration atMostFor, Duration atMostEvery) {
    requireExtendable();
    EventLoop.join(
        held.extend(
            LockOptions.checkDuration("atMostFor", atMostFor, 1),
            LockOptions.checkDuration("atMostEvery", atMostEvery, 0)));
  }

  /** Replaces only {@code atMostFor}. See {@link #extend(Duration, Duration)}. */
  public void extend(Duration atMostFor) {
    requireExtendable();
    EventLoop.join(held.extend(LockOptions.checkDuration("atMostFor", atMostFor, 1)));
  }

  private void requireExtendable() {
    requireOpen();
    LockOptions.require(
        !isNested || held.hasOneHandle(),
        "extend on a nested lease would change the outer one; extend the outermost lease");
  }

  /**
   * Stops renewing without releasing, and fires the loss signal. Another process can pass the
   * result to {@link LockClient#attach} before the lease expires.
   *
   * @return the lock ID, which is secret: anyone who has it can release the lock
   * @throws LostException if the lease is lost
   */
  public String detach() {
    requireOpen();
    return held.detach();
  }

  private void requireOpen() {
    LockOptions.require(!isClosed.get(), "the lease was released; acquire the lock again");
  }

  @Override
  public String toString() {
    return held.grant.toString();
  }
}
