package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.Lock;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.springframework.integration.leader.Context;
import org.springframework.integration.leader.DefaultCandidate;
import org.springframework.integration.support.leader.LockRegistryLeaderInitiator;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import redlock.v1.Lock.ReleaseRequest;
import redlockd.spring.RedlockdLockRegistry;

class LockRegistryTest {
  private final InMemoryLocks locks = new InMemoryLocks();
  private final RedlockdLockRegistry registry =
      new RedlockdLockRegistry(locks.client(), "app", Await.LONG);
  private final Lock lock = registry.obtain("a");

  @AfterEach
  void closeClients() {
    locks.close();
  }

  @Test
  void isReentrantAndOwnedByOneThread() throws Exception {
    lock.lock();
    assertThat(registry.obtain("a").tryLock(-1, TimeUnit.SECONDS)).isTrue();
    assertThat(Await.result(Await.background(lock::tryLock).result())).isFalse();
    assertThat(Await.background(() -> registry.lease("a")).failure())
        .isInstanceOf(IllegalMonitorStateException.class);
    lock.unlock();
    assertThat(locks.isLocked("app:a")).isTrue();
    lock.unlock();
    assertThat(locks.isLocked("app:a")).isFalse();
    assertThatThrownBy(lock::unlock).isInstanceOf(IllegalMonitorStateException.class);
  }

  @Test
  void onlyInterruptibleMethodsReactToInterrupts() {
    Thread.currentThread().interrupt();
    lock.lock();
    lock.unlock();
    assertThat(lock.tryLock()).isTrue();
    assertThatThrownBy(lock::lockInterruptibly).isInstanceOf(InterruptedException.class);
  }

  @Test
  void reportsLossAndCanBeLockedAgain() {
    lock.lock();
    locks.lose("app:a");
    assertThatThrownBy(lock::tryLock).isInstanceOf(LostException.class);
    assertThatThrownBy(() -> registry.renewLock("a")).isInstanceOf(LostException.class);
    assertThatThrownBy(lock::unlock).isInstanceOf(LostException.class);
    assertThat(lock.tryLock()).isTrue();
  }

  @Test
  void ttlLimitsTheHold() {
    registry.obtain("a").lock(Duration.ofMillis(100));
    registry.obtain("b").lock(Duration.ofHours(1));
    registry.renewLock("b", Duration.ofMillis(100));
    Await.until("both releases", () -> !locks.isLocked("app:a") && !locks.isLocked("app:b"));
  }

  @Test
  void outageIsAnException() {
    locks.setAvailable(false);
    assertThatThrownBy(lock::lock).isInstanceOf(UnavailableException.class);
  }

  @Test
  void excludesThreadsOfTwoRegistriesOnRealServers() throws Exception {
    String key = TestCluster.uniqueName();
    AtomicBoolean isBusy = new AtomicBoolean();
    List<Long> tokens = new ArrayList<>();
    try (LockClient one = TestCluster.client();
        LockClient two = TestCluster.client()) {
      List<Await.Background<Void>> workers = new ArrayList<>();
      for (LockClient client : List.of(one, one, two)) {
        RedlockdLockRegistry real = new RedlockdLockRegistry(client, "app", Await.LONG);
        workers.add(
            Await.background(
                () -> {
                  for (int i = 0; i < 5; i++) {
                    real.executeLocked(
                        key,
                        () -> {
                          assertThat(isBusy.getAndSet(true)).isFalse();
                          tokens.add(real.lease(key).token());
                          Thread.sleep(5);
                          isBusy.set(false);
                        });
                  }
                  return null;
                }));
      }
      for (Await.Background<Void> worker : workers) {
        Await.result(worker.result());
      }
    }
    assertThat(tokens).hasSize(15).isSorted().doesNotHaveDuplicates();
  }

  /** Returns whether the current thread's lock lasts longer than the duration. */
  private static boolean outlasts(RedlockdLockRegistry registry, String key, long seconds) {
    return registry.lease(key).validFor().toSeconds() >= seconds;
  }

  @Test
  void renewLockExtendsToTheDefaultTtlAndNeverShortens() {
    registry.obtain("brief").lock(Duration.ofSeconds(20));
    registry.obtain("lengthy").lock(Duration.ofMinutes(3));
    registry.obtain("unlimited").lock();
    List.of("brief", "lengthy", "unlimited").forEach(registry::renewLock);
    assertThat(outlasts(registry, "brief", 21)).isTrue();
    assertThat(outlasts(registry, "brief", 61)).isFalse();
    assertThat(outlasts(registry, "lengthy", 61)).isTrue();
    assertThat(outlasts(registry, "unlimited", 61)).isTrue();
  }

  @Test
  void nestedCallLengthensTheTtlAndNeverShortensIt() {
    registry.obtain("a").lock(Duration.ofSeconds(20));
    registry.obtain("a").lock(Duration.ofMinutes(2));
    registry.obtain("a").lock(Duration.ofSeconds(20));
    assertThat(outlasts(registry, "a", 61)).isTrue();
    assertThat(outlasts(registry, "a", 121)).isFalse();
    registry.obtain("a").lock();
    assertThat(outlasts(registry, "a", 121)).isTrue();
  }

  @Test
  void renewLockUsesTheBaseLimitAndKeepsTheMinimumHold() {
    LockOptions base = Await.LONG.atMostFor(Duration.ofMinutes(3)).atMostEvery(Duration.ofHours(1));
    RedlockdLockRegistry limited = new RedlockdLockRegistry(locks.client(), "app", base);
    limited.obtain("a").lock(Duration.ofSeconds(20));
    limited.renewLock("a", Duration.ofSeconds(30));
    limited.renewLock("a");
    assertThat(outlasts(limited, "a", 61)).isTrue();
    limited.obtain("a").unlock();
    assertThat(locks.isLocked("app:a")).isTrue();
  }

  @Test
  void renewalSchedulerKeepsLocksBeyondTheirTtl() {
    registry.setRenewalTaskScheduler(new ThreadPoolTaskScheduler());
    registry.obtain("a").lock(Duration.ofSeconds(20));
    assertThat(outlasts(registry, "a", 61)).isTrue();
  }

  @Test
  void renewalSchedulerLiftsTheBaseLimitOnEveryPath() throws Exception {
    Duration ttl = Duration.ofSeconds(20);
    LockOptions base = Await.LONG.atMostFor(ttl);
    RedlockdLockRegistry renewing = new RedlockdLockRegistry(locks.client(), "app", base);
    renewing.obtain("earlier").lock();
    renewing.obtain("earlier, with TTL").lock();
    renewing.setRenewalTaskScheduler(new ThreadPoolTaskScheduler());

    renewing.renewLock("earlier");
    renewing.renewLock("earlier, with TTL", ttl);
    renewing.obtain("a").lock();
    renewing.obtain("b").lock(ttl);
    renewing.obtain("c").lockInterruptibly();
    renewing.obtain("d").tryLock();
    renewing.obtain("e").tryLock(1, TimeUnit.SECONDS);
    renewing.obtain("f").tryLock(Duration.ZERO, ttl);

    assertThat(List.of("earlier", "earlier, with TTL", "a", "b", "c", "d", "e", "f"))
        .allMatch(key -> outlasts(renewing, key, 61));
  }

  @Test
  void renewalSchedulerLiftsTheLimitOfHoldUntilReleased() {
    LockOptions base = Await.LONG.atMostFor(Duration.ofSeconds(20)).holdUntilReleased(true);
    RedlockdLockRegistry renewing = new RedlockdLockRegistry(locks.client(), "app", base);
    renewing.setRenewalTaskScheduler(new ThreadPoolTaskScheduler());
    renewing.obtain("a").lock();
    assertThat(outlasts(renewing, "a", 61)).isTrue();
  }

  @Test
  void leaderIsRevokedBeforeItsLostLeaseIsReleased() throws Exception {
    ScriptedProxy proxy = new ScriptedProxy(new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL));
    CompletableFuture<Void> granted = new CompletableFuture<>();
    CompletableFuture<List<ReleaseRequest>> releasesAtRevocation = new CompletableFuture<>();
    try (LockClient client = LockClient.builder().buildWith(proxy)) {
      LockRegistryLeaderInitiator initiator =
          new LockRegistryLeaderInitiator(
              new RedlockdLockRegistry(client, "app", Await.LONG),
              new DefaultCandidate("first", "role") {
                @Override
                public void onGranted(Context context) {
                  granted.complete(null);
                }

                @Override
                public void onRevoked(Context context) {
                  releasesAtRevocation.complete(proxy.requests(ReleaseRequest.class));
                }
              });
      initiator.start();
      try {
        Await.result(granted);
        client.heldLocks().forEach(held -> held.lose("the test simulated a loss"));
        assertThat(Await.result(releasesAtRevocation)).isEmpty();
      } finally {
        initiator.destroy();
      }
    }
  }

  @Test
  void lostLockIsReleasedAfterUnlock() {
    LockClient client = locks.client();
    Lock own = new RedlockdLockRegistry(client, "app", Await.LONG).obtain("a");
    own.lock();
    client.heldLocks().forEach(held -> held.lose("the test simulated a loss"));
    assertThatThrownBy(own::unlock).isInstanceOf(LostException.class);
    Await.until("the release", () -> !locks.isLocked("app:a"));
  }
}
