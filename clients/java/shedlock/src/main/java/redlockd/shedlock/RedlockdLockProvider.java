package redlockd.shedlock;

import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;
import redlockd.LostException;
import redlockd.RedlockdException;

/**
 * A ShedLock provider that stores its locks in redlockd.
 *
 * <p>{@code lockAtLeastFor} maps to {@link LockOptions#atMostEvery}, and {@code lockAtMostFor} to
 * {@link LockOptions#atMostFor}. A job is skipped only if its lock is held. Every other failure is
 * an exception.
 */
public final class RedlockdLockProvider implements ExtensibleLockProvider {
  private static final Logger LOG = LoggerFactory.getLogger(RedlockdLockProvider.class);

  private final LockClient client;
  private final String prefix;
  private final LockOptions options;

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
    this.client = Objects.requireNonNull(client, "client");
    this.prefix = Objects.requireNonNull(prefix, "prefix");
    this.options = Objects.requireNonNull(options, "options");
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration job) {
    LockOptions jobOptions =
        options.atMostFor(job.getLockAtMostFor()).atMostEvery(job.getLockAtLeastFor());
    try {
      return client
          .tryLock(prefix + job.getName(), jobOptions)
          .map(lease -> new JobLock(job, lease));
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw new CancellationException("interrupted while locking the job " + job.getName());
    }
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
        return Optional.of(new JobLock(job, lease));
      } catch (LostException e) {
        // The job may still be running, so the lease is left to end at its announced time.
        return Optional.empty();
      }
    }
  }
}
