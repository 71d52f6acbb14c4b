package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import java.time.Duration;
import java.time.Instant;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import redlockd.shedlock.RedlockdLockProvider;

/** Locks during an outage of the counter server. */
class BestEffortTokenTest {
  private static final LockOptions REQUIRED = LONG.reentrant(true);
  private static final LockOptions BEST_EFFORT = REQUIRED.bestEffortToken(true);

  private final InMemoryLocks locks = new InMemoryLocks();
  private final LockClient client = locks.client();

  @AfterEach
  void closeClients() {
    locks.close();
  }

  @Test
  void errorNamesTheOption() {
    locks.setCounterAvailable(false);
    assertThatThrownBy(() -> client.lock("a", REQUIRED))
        .isInstanceOf(UnavailableException.class)
        .hasMessageContaining("Use bestEffortToken");
    assertThat(locks.isLocked("a")).isFalse();
  }

  @Test
  void missingTokenIsNeitherReadNorJoinedByRequestThatRequiresOne() throws Exception {
    locks.setCounterAvailable(false);
    Lease lease = client.lock("a", BEST_EFFORT);
    assertThat(lease.hasToken()).isFalse();
    assertThatThrownBy(lease::token).isInstanceOf(InvalidException.class);
    assertThatThrownBy(() -> client.lock("a", REQUIRED)).isInstanceOf(InvalidException.class);
    client.lock("a", BEST_EFFORT).close();

    try (Lease attached = locks.client().attach(lease.detach(), LONG)) {
      assertThat(attached.hasToken()).isFalse();
    }
  }

  @Test
  void extensionKeepsTokenOnceNestedCallRequiresOne() throws Exception {
    Lease lease =
        client.lock("a", BEST_EFFORT.atMostFor(Duration.ofMinutes(4)).holdUntilReleased(true));
    final Lease nested = client.lock("a", REQUIRED);
    locks.setCounterAvailable(false);
    assertThatThrownBy(() -> lease.extend(Duration.ofHours(1)))
        .isInstanceOf(UnavailableException.class);
    assertThat(nested.token()).isPositive();
  }

  @Test
  void shedLockRunsAndExtendsJobs() {
    locks.setCounterAvailable(false);
    Duration hour = Duration.ofHours(1);
    LockConfiguration job = new LockConfiguration(Instant.now(), "a", hour, Duration.ofMinutes(1));
    RedlockdLockProvider provider = new RedlockdLockProvider(client, "", LONG);
    for (RedlockdLockProvider variant :
        new RedlockdLockProvider[] {provider, provider.withFastCrashRecovery()}) {
      SimpleLock lock = variant.lock(job).orElseThrow();
      lock.extend(hour.multipliedBy(2), hour).orElseThrow().unlock();
      assertThatThrownBy(() -> client.lock("a", BEST_EFFORT))
          .isInstanceOfSatisfying(
              ContendedException.class,
              held -> assertThat(held.holdLeft().orElseThrow().toMinutes()).isGreaterThan(30));
      locks.lose("a");
    }
  }
}
