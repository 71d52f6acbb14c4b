package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowableOfType;
import static redlockd.Await.LONG;

import java.time.Duration;
import java.util.List;
import java.util.function.Supplier;
import org.assertj.core.api.ThrowableAssert.ThrowingCallable;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Nested;
import org.junit.jupiter.api.Test;

/** The same scenarios on real servers and on the test double, which must behave alike. */
class LockTypesTest {
  private static final LockOptions WAITING = LONG.waitFor(Await.TIMEOUT);

  @Nested
  class OnRealServers extends Scenarios {
    OnRealServers() {
      super(TestCluster::client);
    }
  }

  @Nested
  class InMemory extends Scenarios {
    InMemory() {
      super(new InMemoryLocks()::client);
    }
  }

  abstract static class Scenarios {
    private final String name = TestCluster.uniqueName();
    private final Supplier<LockClient> clients;
    private LockClient client;
    private LockClient other;

    Scenarios(Supplier<LockClient> clients) {
      this.clients = clients;
    }

    @BeforeEach
    void connect() {
      client = clients.get();
      other = clients.get();
    }

    @AfterEach
    void disconnect() {
      if (other != null) {
        client.close();
        other.close();
      }
    }

    @Test
    void forceReleaseEndsLeasesAndPeriods() throws Exception {
      assertThat(other.forceRelease(name)).isFalse();

      Lease lease = client.lock(name, WAITING);
      assertThat(other.forceRelease(name)).isTrue();
      assertThatThrownBy(lease::close).isInstanceOf(LostException.class);

      client.lock(name, WAITING.shared(true)).detach();
      client.lock(name, WAITING.shared(true)).detach();
      assertThat(other.forceRelease(name)).isTrue();

      client.lock(name, WAITING.atMostEvery(Duration.ofHours(1))).release();
      assertThat(other.forceRelease(name)).isTrue();
      other.lock(name, WAITING).release();
    }

    @Test
    void asyncReleasePassesTheLockOnWithoutSignallingLoss() throws Exception {
      Lease lease = client.lock(name, LONG);
      var waiter = other.lockAsync(name, WAITING);
      Await.result(lease.releaseAsync());
      Await.result(waiter);
      assertThat(lease.lost().toCompletableFuture()).isNotDone();
    }

    @Test
    void sharedLeaseCannotBeDowngraded() throws Exception {
      try (Lease reader = client.lock(name, WAITING.shared(true))) {
        assertThatThrownBy(reader::downgrade).isInstanceOf(InvalidException.class);
      }
    }

    @Test
    void reservedLeaderNameDeepPathAndMalformedLockIdAreInvalid() {
      List<ThrowingCallable> calls =
          List.of(
              () -> client.leader("redlockd:" + name),
              () -> client.lock("/" + "/a".repeat(200)),
              () -> client.attach(name, LONG));
      assertThat(calls)
          .allSatisfy(call -> assertThatThrownBy(call).isInstanceOf(InvalidException.class));
    }

    @Test
    void subtreeIsNamedInRefusalsAndCoversOnlyPaths() throws Exception {
      String root = "//" + name;
      client.lock(root + "/a", LONG.subtree(true));
      assertThat(
              catchThrowableOfType(ContendedException.class, () -> other.lock(root + "/a/b"))
                  .name())
          .isEqualTo(root + "/a");
      assertThat(other.tryLock(root + "/a//b")).isPresent();
    }

    @Test
    void waiterGetsDetachedLockWhenItExpires() throws Exception {
      String lockId = client.lock(name, WAITING.ttl(Duration.ofSeconds(3))).detach();
      other.lock(name, WAITING);
      assertThatThrownBy(() -> client.attach(lockId, LONG)).isInstanceOf(LostException.class);
    }

    @Test
    void detachedLeaseCanBeAttachedUntilItIsReleased() throws Exception {
      Lease original = client.lock(name, LONG);
      final String lockId = original.detach();
      assertThat(Await.result(original.lost())).hasMessageContaining("detached");
      original.close();
      client.close();
      try (Lease attached = other.attach(lockId, LONG)) {
        assertThat(attached.name()).isEqualTo(name);
        assertThat(attached.token()).isEqualTo(original.token());
      }
      assertThatThrownBy(() -> other.attach(lockId, LONG)).isInstanceOf(LostException.class);
    }

    @Test
    void longHoldRemainsUnlessTheWorkFails() throws Exception {
      LockOptions daily = WAITING.atMostEvery(Duration.ofHours(23)).reason("daily report");
      assertThatThrownBy(() -> client.withLock(name, daily, lease -> Integer.parseInt("x")))
          .isInstanceOf(NumberFormatException.class);
      try (Lease lease = client.lock(name, daily)) {
        assertThatThrownBy(lease::detach).isInstanceOf(InvalidException.class);
      }
      ContendedException refusal =
          catchThrowableOfType(ContendedException.class, () -> other.lock(name));
      assertThat(refusal.holdLeft().orElseThrow())
          .isBetween(Duration.ofHours(22), Duration.ofHours(24));
      assertThat(refusal.reason()).isEqualTo("daily report");
      assertThat(refusal).hasMessageContainingAll("until", "daily report");
    }

    @Test
    void extendedMinimumHoldIsStoredByTheRelease() throws Exception {
      try (Lease lease = client.lock(name, LONG.atMostEvery(Duration.ofSeconds(1)))) {
        // A waiter must not get the lock while the release replaces the lease.
        other.lockAsync(name, WAITING);
        assertThat(other.tryLock(name, LONG.waitFor(Duration.ofMillis(500)))).isEmpty();
        lease.extend(Duration.ofHours(4), Duration.ofHours(3));
      }
      ContendedException refusal =
          catchThrowableOfType(ContendedException.class, () -> other.lock(name));
      assertThat(refusal.holdLeft().orElseThrow()).isGreaterThan(Duration.ofHours(2));
    }
  }
}
