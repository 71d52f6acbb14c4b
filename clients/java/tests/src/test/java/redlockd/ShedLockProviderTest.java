package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowableOfType;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.ExecutionException;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.support.LockException;
import net.javacrumbs.shedlock.test.support.AbstractExtensibleLockProviderIntegrationTest;
import net.javacrumbs.shedlock.test.support.FuzzTester;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import redlockd.shedlock.RedlockdLockProvider;

/** ShedLock's own provider tests on real servers, and holds of several hours. */
class ShedLockProviderTest extends AbstractExtensibleLockProviderIntegrationTest {
  private static LockClient client;

  private final String prefix = TestCluster.uniqueName() + "/";

  @BeforeAll
  static void connect() throws InterruptedException {
    client = TestCluster.client();
    // A slow first call would count as a late grant.
    client.leader("a");
  }

  @AfterAll
  static void disconnect() {
    if (client != null) {
      client.close();
    }
  }

  @Override
  protected ExtensibleLockProvider getLockProvider() {
    return new RedlockdLockProvider(client, prefix, Await.LONG);
  }

  @Override
  protected void assertUnlocked(String name) {
    Await.until("a free lock", () -> client.leader(prefix + name).isEmpty());
  }

  @Override
  protected void assertLocked(String name) {
    try {
      assertThat(client.leader(prefix + name)).isPresent();
    } catch (InterruptedException e) {
      throw new AssertionError(e);
    }
  }

  @Test
  @Override
  public void fuzzTestShouldPass() throws ExecutionException, InterruptedException {
    LockProvider provider = getLockProvider();
    LockProvider skipsLateGrants =
        configuration -> {
          try {
            return provider.lock(configuration);
          } catch (LockException e) {
            // On a busy machine, a grant can arrive too late to start the job.
            assertThat(e).hasMessageContaining("its lock arrived after");
            return Optional.empty();
          }
        };
    new FuzzTester(skipsLateGrants).doFuzzTest();
  }

  @Test
  void lockAtLeastForLastsHours() {
    getLockProvider()
        .lock(lockConfig("daily", Duration.ofHours(24), Duration.ofHours(23)))
        .orElseThrow()
        .unlock();
    assertThat(getLockProvider().lock(lockConfig("daily"))).isEmpty();
    ContendedException refusal =
        catchThrowableOfType(ContendedException.class, () -> client.lock(prefix + "daily"));
    assertThat(refusal.holdLeft().orElseThrow()).isGreaterThan(Duration.ofHours(22));
  }

  @Test
  void configurationErrorDoesNotSkipTheJobSilently() {
    Duration tooLong = Duration.ofDays(400);
    assertThatThrownBy(() -> getLockProvider().lock(lockConfig("yearly", tooLong, tooLong)))
        .isInstanceOf(InvalidException.class);
  }
}
