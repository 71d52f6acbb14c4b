package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowableOfType;
import static redlockd.Await.LONG;

import java.time.Duration;
import java.util.List;
import java.util.function.Supplier;
import java.util.stream.IntStream;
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
    void exclusiveLockPassesToItsWaiter() throws Exception {
      Lease lease = client.lock(name, LONG.owner("first"));
      assertThat(catchThrowableOfType(ContendedException.class, () -> other.lock(name)).owner())
          .isEqualTo("first");
      assertThat(other.leader(name)).contains("first");
      var waiter = other.lockAsync(name, WAITING);
      Await.result(lease.releaseAsync());
      assertThat(Await.result(waiter).token()).isGreaterThan(lease.token());
      assertThat(lease.lost().toCompletableFuture()).isNotDone();
    }

    @Test
    void downgradeAdmitsReadersButNoWriter() throws Exception {
      try (Lease lease = client.lock(name, LONG)) {
        assertThat(other.tryLock(name, LONG.shared(true))).isEmpty();
        lease.downgrade();
        try (Lease reader = other.lock(name, WAITING.shared(true))) {
          assertThatThrownBy(reader::downgrade).isInstanceOf(InvalidException.class);
        }
        assertThat(other.tryLock(name)).isEmpty();
      }
      assertThat(other.tryLock(name, WAITING)).isPresent();
    }

    @Test
    void multiNameAndSubtreeLocksCoverAllNames() throws Exception {
      client.lock(name, LONG.and(name + "2"));
      client.lock("//" + name, LONG.subtree(true));
      assertThat(
              catchThrowableOfType(
                      ContendedException.class, () -> other.lock(name + "3", LONG.and(name + "2")))
                  .name())
          .isEqualTo(name + "2");
      assertThat(other.tryLock("//" + name + "/child")).isEmpty();
    }

    @Test
    void requestsBeyondTheDefaultLimitsAreInvalid() {
      String[] names = IntStream.range(0, 64).mapToObj(i -> name + i).toArray(String[]::new);
      List<ThrowingCallable> calls =
          List.of(
              () -> client.lock(name, LONG.ttl(Duration.ofHours(1))),
              () -> client.lock(name, LONG.atMostEvery(Duration.ofDays(36))),
              () -> client.lock(name, LONG.and(names)),
              () -> client.lock("redlockd:" + name),
              () -> client.leader("redlockd:" + name),
              () -> client.lock("x".repeat(509), LONG.slots(2)),
              () -> client.lock("//a//" + name, LONG.subtree(true)),
              () -> client.lock("/" + "/a".repeat(200)),
              () -> client.attach(name, LONG));
      assertThat(calls)
          .allSatisfy(call -> assertThatThrownBy(call).isInstanceOf(InvalidException.class));
    }

    @Test
    void subtreeConflictsWithExclusiveButNotSharedAncestors() throws Exception {
      String root = "//" + name;
      client.lock(root + "/a", LONG.subtree(true));
      assertThat(
              catchThrowableOfType(ContendedException.class, () -> other.lock(root + "/a/b"))
                  .name())
          .isEqualTo(root + "/a");
      assertThat(other.leader(root + "/a/b")).isEmpty();
      assertThat(other.tryLock(root + "/a//b")).isPresent();
      assertThat(other.tryLock(root)).isEmpty();
      assertThat(other.tryLock(root, WAITING.shared(true))).isPresent();
    }

    @Test
    void waiterGetsDetachedLockWhenItExpires() throws Exception {
      String lockId = client.lock(name, WAITING.ttl(Duration.ofSeconds(3))).detach();
      other.lock(name, WAITING);
      assertThatThrownBy(() -> client.attach(lockId, LONG)).isInstanceOf(LostException.class);
    }

    @Test
    void slotsLimitTheHolders() throws Exception {
      LockOptions two = LONG.slots(2);
      assertThat(client.lock(name, two).slot() + other.lock(name, two).slot()).isEqualTo(1);
      assertThat(other.tryLock(name, two)).isEmpty();
    }

    @Test
    void detachedLeaseCanBeAttachedUntilItIsReleased() throws Exception {
      Lease original = client.lock(name, LONG);
      String lockId = original.detach();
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
