package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowableOfType;
import static redlockd.Await.LONG;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlockd.shedlock.RedlockdLockProvider;

/** ShedLock's guarantees on real servers, while the instance that runs a job has failures. */
class ShedLockContractTest {
  private static final Duration TTL = Duration.ofSeconds(2);
  private static final LockOptions SHORT = LockOptions.defaults().ttl(TTL);

  /** Durations on either side of the proxy's maximum TTL. */
  private static final Duration MINUTES = Duration.ofMinutes(4);

  private static final Duration HOURS = Duration.ofHours(2);

  private final String prefix = TestCluster.uniqueName() + "/";
  private ScriptedProxy network;
  private LockClient client;
  private LockClient rival;

  @BeforeEach
  void connect() throws InterruptedException {
    network = new ScriptedProxy(TestCluster.transport());
    client = LockClient.builder().buildWith(network);
    rival = TestCluster.client();
    // A slow first call would count as a late grant.
    client.leader(prefix);
  }

  @AfterEach
  void disconnect() {
    if (rival != null) {
      network.reject = request -> null;
      client.close();
      rival.close();
    }
  }

  private RedlockdLockProvider provider(LockOptions options) {
    return new RedlockdLockProvider(client, prefix, options);
  }

  private static LockConfiguration job(String name, Duration atMostFor) {
    return new LockConfiguration(Instant.now(), name, atMostFor, Duration.ZERO);
  }

  private boolean isLocked(String name) throws InterruptedException {
    return rival.leader(prefix + name).isPresent();
  }

  private void disconnectForLongerThanTheTtl() {
    network.reject = request -> ScriptedProxy.brokenConnection();
    long end = LeaseClock.now() + TTL.toNanos() * 5 / 4;
    Await.until("the end of the TTL", () -> LeaseClock.now() > end);
  }

  @Test
  void runningJobKeepsItsLockThroughAnOutage() throws Exception {
    final SimpleLock brief = provider(SHORT).lock(job("brief", MINUTES)).orElseThrow();
    final SimpleLock lengthy = provider(SHORT).lock(job("lengthy", HOURS)).orElseThrow();
    disconnectForLongerThanTheTtl();
    assertThat(List.of(isLocked("brief"), isLocked("lengthy"))).containsOnly(true);
    network.reject = request -> null;
    brief.unlock();
    lengthy.extend(HOURS, Duration.ZERO).orElseThrow().unlock();
    assertThat(List.of(isLocked("brief"), isLocked("lengthy"))).containsOnly(false);
  }

  @Test
  void fastCrashRecoveryFreesTheLockAfterTheTtl() {
    provider(SHORT).withFastCrashRecovery().lock(job("a", HOURS)).orElseThrow();
    network.reject = request -> ScriptedProxy.brokenConnection();
    Await.until("a free lock", () -> !isLocked("a"));
  }

  @Test
  void runningJobKeepsItsLockAndCanUnlockAfterTheClientIsClosed() throws Exception {
    SimpleLock lock = provider(LONG).lock(job("a", HOURS)).orElseThrow();
    client.close();
    assertThat(isLocked("a")).isTrue();
    lock.unlock();
    assertThat(isLocked("a")).isFalse();
  }

  @Test
  void jobThatTheClosingClientInterruptsKeepsItsLockUntilItEnds() throws Exception {
    CompletableFuture<SimpleLock> lock = new CompletableFuture<>();
    Await.Background<Void> worker =
        Await.background(
            () -> {
              lock.complete(provider(LONG.interruptOnLoss(true)).lock(job("a", HOURS)).get());
              new CountDownLatch(1).await();
              return null;
            });
    Await.result(lock);
    client.close();
    assertThat(worker.failure()).isInstanceOf(InterruptedException.class);
    assertThat(isLocked("a")).isTrue();
    lock.get().unlock();
    assertThat(isLocked("a")).isFalse();
  }

  @Test
  void extensionIsStoredOnTheNodes() throws Exception {
    SimpleLock lock = provider(LONG).lock(job("a", Duration.ofMinutes(1))).orElseThrow();
    lock = lock.extend(MINUTES.plusSeconds(30), Duration.ZERO).orElseThrow();
    assertThat(network.requests(RenewRequest.class))
        .anyMatch(renewal -> renewal.getTtl().getSeconds() > MINUTES.toSeconds() + 30);
    assertThat(network.requests(AcquireRequest.class)).noneMatch(AcquireRequest::hasHoldFor);
    for (Duration limit : List.of(HOURS, HOURS.multipliedBy(2))) {
      lock = lock.extend(limit, Duration.ZERO).orElseThrow();
      ContendedException refusal =
          catchThrowableOfType(ContendedException.class, () -> rival.lock(prefix + "a"));
      assertThat(refusal.holdLeft().orElseThrow()).isGreaterThan(limit.minus(MINUTES));
    }
    lock.unlock();
    assertThat(isLocked("a")).isFalse();
  }

  @Test
  void renewalOfTheReplacedLeaseDoesNotEndAnExtendedLock() throws Exception {
    final SimpleLock lock = provider(SHORT).lock(job("a", MINUTES)).orElseThrow();
    // Delay the new grant until two renewals of the old lease have found it gone.
    CompletableFuture<Void> gate = new CompletableFuture<>();
    CountDownLatch losses = new CountDownLatch(2);
    network.rewrite =
        (request, response) -> {
          if (response instanceof RenewResponse renewal && renewal.hasLost()) {
            losses.countDown();
            if (losses.getCount() == 0) {
              gate.complete(null);
            }
          }
          return request instanceof AcquireRequest
              ? gate.thenApply(_ -> response)
              : CompletableFuture.completedFuture(response);
        };
    SimpleLock extended = lock.extend(HOURS, Duration.ZERO).orElseThrow();
    extended.extend(MINUTES, Duration.ZERO).orElseThrow().unlock();
    assertThat(isLocked("a")).isFalse();
  }

  @Test
  void lockAtMostForBeyondTheLongestHoldStillLocksTheJob() throws Exception {
    Duration tooLong = Duration.ofDays(400);
    SimpleLock lock = provider(LONG).lock(job("a", tooLong)).orElseThrow();
    assertThat(isLocked("a")).isTrue();
    lock.unlock();
    lock = provider(LONG).lock(job("a", HOURS)).orElseThrow();
    lock.extend(tooLong, Duration.ZERO).orElseThrow().unlock();
    assertThat(isLocked("a")).isFalse();
  }

  @Test
  void grantThatArrivesAfterLockAtLeastForDoesNotStartTheJob() throws Exception {
    Duration period = Duration.ofSeconds(1);
    LockConfiguration firing = new LockConfiguration(Instant.now(), "a", HOURS, period);
    network.reject = request -> ScriptedProxy.brokenConnection();
    final Await.Background<?> attempt = Await.background(() -> provider(LONG).lock(firing));
    Await.until("an attempt", () -> !network.requests(AcquireRequest.class).isEmpty());
    long end = LeaseClock.now() + period.toNanos();
    Await.until("the end of the period", () -> LeaseClock.now() > end);
    network.reject = request -> null;
    assertThat(attempt.failure()).isInstanceOf(LockException.class);
    assertThat(isLocked("a")).isFalse();
  }

  @Test
  void holdUntilReleasedRequiresOneExclusiveLockWithLimit() throws Exception {
    LockOptions unlimited = LONG.holdUntilReleased(true);
    LockOptions limited = unlimited.atMostFor(MINUTES);
    for (LockOptions options : List.of(unlimited, limited.shared(true), limited.slots(2))) {
      assertThatThrownBy(() -> client.lock(prefix, options))
          .hasMessageContaining("holdUntilReleased");
    }
    try (Lease lease = client.lock(prefix, limited)) {
      assertThatThrownBy(lease::detach).hasMessageContaining("holdUntilReleased");
      assertThatThrownBy(lease::downgrade).hasMessageContaining("holdUntilReleased");
    }
  }
}
