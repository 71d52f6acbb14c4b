package redlockd.shedlock;

import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import redlockd.InvalidException;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;
import redlockd.LostException;
import redlockd.RedlockdException;

/**
 * A ShedLock provider that stores its locks in redlockd.
 *
 * <p>{@code lockAtLeastFor} maps to {@link LockOptions#atMostEvery}, and {@code lockAtMostFor} to
 * {@link LockOptions#atMostFor} with {@link LockOptions#holdUntilReleased}. No other instance
 * therefore starts a job until it has ended or {@code lockAtMostFor} has passed.
 *
 * <p>ShedLock passes no fencing token to a job, so the provider always sets {@link
 * LockOptions#bestEffortToken}.
 *
 * <p>A job is skipped only if its lock is held. Every other failure is an exception. That includes
 * a grant that arrives so late that another instance may have run the same firing.
 */
public final class RedlockdLockProvider implements ExtensibleLockProvider {
  private static final Logger LOG = LoggerFactory.getLogger(RedlockdLockProvider.class);

  /** The delay of a grant that is accepted even if {@code lockAtLeastFor} is shorter. */
  private static final Duration MIN_DELAY_LIMIT = Duration.ofSeconds(1);

  /** The longest delay of a grant without {@code lockAtLeastFor}, which allows for a failover. */
  private static final Duration DEFAULT_DELAY_LIMIT = Duration.ofSeconds(5);

  private final LockClient client;
  private final String prefix;
  private final LockOptions options;
  private final boolean recoversFast;

  /** Creates a provider whose lock names start with {@code shedlock/}. */
  public RedlockdLockProvider(LockClient client) {
    this(client, "shedlock/", LockOptions.defaults());
  }

  /**
   * Creates a provider.
   *
   * @param prefix the start of every lock name, which separates applications and environments
   * @param options the base options, such as {@code ttl}, {@code owner} and {@code interruptOnLoss}
   */
  public RedlockdLockProvider(LockClient client, String prefix, LockOptions options) {
    this(client, prefix, options, false);
  }

  private RedlockdLockProvider(
      LockClient client, String prefix, LockOptions options, boolean recoversFast) {
    this.client = Objects.requireNonNull(client, "client");
    this.prefix = Objects.requireNonNull(prefix, "prefix");
    this.options = Objects.requireNonNull(options, "options").bestEffortToken(true);
    this.recoversFast = recoversFast;
  }

  /**
   * Returns a provider whose locks become free one TTL after a crash, instead of at the end of
   * {@code lockAtMostFor}. In exchange, another instance can start a job that is still running,
   * after a pause or an outage longer than the TTL, or after the client is closed.
   */
  public RedlockdLockProvider withFastCrashRecovery() {
    return new RedlockdLockProvider(client, prefix, options, true);
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration job) {
    long firedAt = System.nanoTime();
    try {
      Optional<Lease> lease = tryLock(job);
      Duration delay = Duration.ofNanos(System.nanoTime() - firedAt);
      lease.ifPresent(granted -> rejectLateGrant(job, granted, delay));
      return lease.map(granted -> new JobLock(job, granted));
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw new CancellationException("interrupted while locking the job " + job.getName());
    }
  }

  private Optional<Lease> tryLock(LockConfiguration job) throws InterruptedException {
    String name = prefix + job.getName();
    LockOptions limits =
        options.atMostFor(job.getLockAtMostFor()).atMostEvery(job.getLockAtLeastFor());
    try {
      return client.tryLock(name, limits.holdUntilReleased(!recoversFast));
    } catch (InvalidException e) {
      if (recoversFast) {
        throw e;
      }
      // The proxy may forbid a hold of this length. Any other error recurs here.
      Optional<Lease> lease = client.tryLock(name, limits.holdUntilReleased(false));
      lease.ifPresent(granted -> warnNotStored(job, e));
      return lease;
    }
  }

  private static void warnNotStored(LockConfiguration job, InvalidException cause) {
    LOG.warn(
        "Failed to store lockAtMostFor of the job {}, so an outage can free its lock early: {}",
        job.getName(),
        cause.getMessage());
  }

  /** Frees the lock and throws if it arrived after another run's lockAtLeastFor may have ended. */
  private void rejectLateGrant(LockConfiguration job, Lease lease, Duration delay) {
    Duration period = job.getLockAtLeastFor();
    Duration floor = period.isZero() ? DEFAULT_DELAY_LIMIT : MIN_DELAY_LIMIT;
    Duration limit = period.compareTo(floor) > 0 ? period : floor;
    if (delay.minus(options.waitTimeout()).compareTo(limit) < 0) {
      return;
    }
    LockException error =
        new LockException(
            "skipped the job "
                + job.getName()
                + ": its lock arrived after "
                + delay.toMillis()
                + " ms, so another instance may have run this firing; raise lockAtLeastFor to"
                + " allow a longer delay");
    try {
      lease.releaseAtOnce();
    } catch (RedlockdException e) {
      error.addSuppressed(e);
    }
    throw error;
  }

  private static final class JobLock extends AbstractSimpleLock {
    private final Lease lease;

    JobLock(LockConfiguration job, Lease lease) {
      super(job);
      this.lease = lease;
    }

    @Override
    protected void doUnlock() {
      try {
        lease.release();
      } catch (RedlockdException e) {
        // ShedLock unlocks in a finally block, where an exception would hide the job's own.
        LOG.warn("Failed to unlock the job {}: {}", lockConfiguration.getName(), e.getMessage());
      }
    }

    @Override
    protected Optional<SimpleLock> doExtend(LockConfiguration job) {
      try {
        lease.extend(job.getLockAtMostFor(), job.getLockAtLeastFor());
      } catch (InvalidException e) {
        warnNotStored(job, e);
      } catch (LostException e) {
        // The job may still be running, so the lease is left to end at its announced time.
        return Optional.empty();
      }
      return Optional.of(new JobLock(job, lease));
    }
  }
}
