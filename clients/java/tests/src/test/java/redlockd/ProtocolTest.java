package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import com.google.protobuf.Int32Value;
import com.google.protobuf.StringValue;
import io.grpc.Status;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Semaphore;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.AcquireResponse;
import redlock.v1.Lock.Contended;
import redlock.v1.Lock.LockMode;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.RenewRequest;

/** The requests that the client sends when proxies fail, hang or are older. */
class ProtocolTest {
  private final InMemoryProxy locks = new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL);
  private final ScriptedProxy first = new ScriptedProxy(locks);
  private final ScriptedProxy second = new ScriptedProxy(locks);
  private final LockClient client = LockClient.builder().buildWith(first, second);

  @AfterEach
  void closeClient() {
    client.close();
  }

  private static boolean isPlainAcquire(Object request) {
    return request instanceof AcquireRequest acquire && !acquire.getAbandon();
  }

  @Test
  void retriesAtTheNextProxyWithTheSameRequestId() throws Exception {
    first.reject = request -> ScriptedProxy.noQuorum();
    client.lock("a", LONG).close();
    AcquireRequest rejected = first.requests(AcquireRequest.class).get(0);
    assertThat(rejected.getRequestId().size()).isEqualTo(16);
    assertThat(second.requests(AcquireRequest.class))
        .containsExactly(rejected.toBuilder().setAttempt(2).build());
    assertThat(client.leader("a")).isEmpty();
    assertThat(first.requests(Object.class)).hasSize(1);
  }

  @Test
  void staysWithTheProxyThatResponds() throws Exception {
    first.reject = request -> Status.DEADLINE_EXCEEDED.asRuntimeException();
    try (Lease lease = client.lock("a", LONG.ttl(Duration.ofSeconds(9)))) {
      Await.until("two renewals", () -> second.requests(RenewRequest.class).size() >= 2);
      client.lock("b", LONG).close();
    }
    assertThat(first.requests(AcquireRequest.class)).hasSize(1);
  }

  @Test
  void splitsLongWaitsAtOneProxy() throws Exception {
    locks.hold("a", "other");
    // End the first request early, as its timeout would.
    first.respond =
        request ->
            first.requests(AcquireRequest.class).isEmpty()
                ? AcquireResponse.newBuilder().setContended(Contended.getDefaultInstance()).build()
                : null;
    final CompletableFuture<Lease> waiter =
        client.lockAsync("a", LONG.waitFor(LockOptions.FOREVER));
    Await.until("a second request", () -> first.requests(AcquireRequest.class).size() > 1);
    locks.remove("a");
    locks.serveWaiters();
    Await.result(waiter).close();
    List<AcquireRequest> requests = first.requests(AcquireRequest.class);
    assertThat(requests)
        .extracting(request -> Durations.nanos(request.getWait()) / Durations.MILLISECOND)
        .startsWith(1_500L, 10_000L);
    assertThat(requests.get(0).hasWaited()).isFalse();
    assertThat(Durations.nanos(requests.get(1).getWaited())).isPositive();
    assertThat(second.requests(Object.class)).isEmpty();
  }

  @Test
  void waiterLeavesProxyWithoutQuorum() throws Exception {
    StringValue healthCheck = StringValue.of("redlock.v1.LockService");
    Int32Value notServing = Int32Value.of(2);
    first.respond = request -> request.equals(healthCheck) ? notServing : null;
    locks.hold("a", "other");

    client.lockAsync("a", LONG.waitFor(LockOptions.FOREVER));
    Await.until("the move", () -> !second.requests(AcquireRequest.class).isEmpty());
    assertThat(second.requests(AcquireRequest.class).get(0).hasWaited()).isTrue();
  }

  @Test
  void waitAtOneAddressIsShortUntilContended() {
    locks.hold("a", "other");
    try (LockClient single = LockClient.builder().buildWith(first)) {
      single.lockAsync("a", LONG.waitFor(LockOptions.FOREVER));
      Await.until("a second request", () -> first.requests(AcquireRequest.class).size() > 1);
      assertThat(first.requests(AcquireRequest.class))
          .extracting(request -> Durations.nanos(request.getWait()) / Durations.MILLISECOND)
          .startsWith(1_500L, 10_000L);
    }
  }

  @Test
  void sendsFurtherWaitOnlyIfTheWaitOutlastsTheRequest() throws Exception {
    client.lock("a", LONG).close();
    client.lock("a", LONG.waitFor(Duration.ofSeconds(1))).close();
    client.lock("a", LONG.waitFor(Duration.ofHours(1))).close();
    client.lead("a", LONG, lease -> {});
    locks.hold("a", "other");
    CompletableFuture<Lease> pending = client.lockAsync("a", LONG.waitFor(LockOptions.FOREVER));
    Await.until("the wait", () -> first.requests(AcquireRequest.class).size() == 5);
    pending.cancel(false);
    Await.until("the abandon request", () -> first.requests(AcquireRequest.class).size() == 6);
    List<AcquireRequest> requests = first.requests(AcquireRequest.class);
    assertThat(requests)
        .extracting(AcquireRequest::hasFurtherWait)
        .containsExactly(false, false, true, true, true, false);
    assertThat(requests.get(2).getFurtherWait().getSeconds()).isBetween(3_580L, 3_598L);
    assertThat(requests.get(3).getFurtherWait().getSeconds()).isEqualTo(315_360_000);
  }

  @Test
  void cancellationReleasesGrantWhoseResponseWasLost() throws Exception {
    first.dropResponse = ProtocolTest::isPlainAcquire;
    CompletableFuture<Lease> pending = client.lockAsync("a", LONG.waitFor(Await.TIMEOUT));
    Await.until("the grant", () -> locks.isLocked("a"));
    pending.cancel(false);
    Await.until("the release", () -> !locks.isLocked("a"));
    List<AcquireRequest> requests = first.requests(AcquireRequest.class);
    AcquireRequest.Builder expected = requests.get(0).toBuilder().clearWait().clearFurtherWait();
    assertThat(requests.get(1)).isEqualTo(expected.setAttempt(2).setAbandon(true).build());
  }

  @Test
  void abandonIsRepeatedAtEveryProxy() {
    first.dropResponse = ProtocolTest::isPlainAcquire;
    final CompletableFuture<Lease> pending = client.lockAsync("a", LONG.waitFor(Await.TIMEOUT));
    Await.until("the grant", () -> locks.isLocked("a"));
    first.reject = request -> ScriptedProxy.brokenConnection();
    second.reject = request -> ScriptedProxy.noQuorum();
    pending.cancel(false);
    Await.until("two rounds", () -> second.requests(AcquireRequest.class).size() >= 2);
    second.reject = request -> null;
    Await.until("the release", () -> !locks.isLocked("a"));
  }

  /** Returns a lease that the nodes no longer store, and whose first release attempt fails. */
  private Lease goneLease(LockClient owner, Throwable error) throws InterruptedException {
    first.reject = request -> request instanceof ReleaseRequest ? error : null;
    Lease lease = owner.lock("a", LONG);
    locks.remove("a");
    return lease;
  }

  @Test
  void rateLimitedReleaseDoesNotHideLoss() throws Exception {
    Status gateway = Status.UNAVAILABLE.withDescription("HTTP status code 429");
    for (Status status : List.of(Status.RESOURCE_EXHAUSTED, gateway)) {
      try (LockClient fresh = LockClient.builder().buildWith(first, second)) {
        assertThatThrownBy(goneLease(fresh, status.asRuntimeException())::release)
            .isInstanceOf(LostException.class);
      }
    }
  }

  @Test
  void releaseThatMayHaveRunIsNoLoss() throws Exception {
    goneLease(client, ScriptedProxy.brokenConnection()).release();
    assertThat(second.requests(ReleaseRequest.class)).hasSize(1);
  }

  @Test
  void workThatFailsInAnOutageEndsItsHoldOnceProxiesRespond() throws Exception {
    Lease lease = client.lock("a", LONG.ttl(Duration.ofSeconds(2)).atMostEvery(Duration.ofDays(1)));
    first.reject = request -> ScriptedProxy.noQuorum();
    second.reject = first.reject;
    Await.result(lease.lost());
    assertThatThrownBy(lease::releaseAtOnce).isInstanceOf(LostException.class);
    // The call above has lasted for as long as the release of a plain lease is retried.
    int attempts = second.requests(ReleaseRequest.class).size();
    Await.until("more attempts", () -> second.requests(ReleaseRequest.class).size() > attempts + 2);
    second.reject = request -> null;
    Await.until("the release", () -> !locks.isLocked("a"));
  }

  @Test
  void closeAbandonsPendingAcquires() throws Exception {
    first.dropResponse = ProtocolTest::isPlainAcquire;
    final Await.Background<Lease> pending = Await.background(() -> client.lock("a", LONG));
    Await.until("the grant", () -> locks.isLocked("a"));
    client.close();
    assertThat(locks.isLocked("a")).isFalse();
    assertThat(pending.failure()).isInstanceOf(UnavailableException.class);
  }

  @Test
  void givingUpAbandonsAttemptsWithUnknownResults() {
    locks.hold("a", "other");
    first.reject = request -> isPlainAcquire(request) ? ScriptedProxy.brokenConnection() : null;
    assertThatThrownBy(() -> client.lock("a")).isInstanceOf(ContendedException.class);
    Await.until(
        "the abandon request",
        () -> first.requests(AcquireRequest.class).stream().anyMatch(AcquireRequest::getAbandon));
  }

  @Test
  void unreachableServiceIsNotReportedAsContention() {
    first.reject = request -> ScriptedProxy.noQuorum();
    second.reject = request -> ScriptedProxy.brokenConnection();
    assertThatThrownBy(() -> client.tryLock("a"))
        .isInstanceOf(UnavailableException.class)
        .hasMessageContainingAll("no quorum", "connection reset");
  }

  @Test
  void longHoldFollowsRejectedTtl() throws Exception {
    Duration period = Duration.ofDays(35);
    client.lock("a", LONG.atMostEvery(period)).close();
    AcquireRequest hold = first.requests(AcquireRequest.class).get(1);
    assertThat(hold.getMode()).isEqualTo(LockMode.LOCK_MODE_HOLD);
    assertThat(hold.getHoldFor().getSeconds()).isEqualTo(period.toSeconds());
    assertThat(hold.getTtl().getSeconds()).isEqualTo(240);
    assertThat(first.requests(ReleaseRequest.class).get(0).getKeepFor().getSeconds())
        .isBetween(period.minusHours(1).toSeconds(), period.toSeconds());
  }

  @Test
  void atMostEveryCountsFromTheArrivalOfTheGrant() throws Exception {
    CompletableFuture<Void> gate = new CompletableFuture<>();
    first.rewrite = (request, response) -> gate.thenApply(_ -> response);
    CompletableFuture<Lease> waiter = client.lockAsync("a", LONG.atMostEvery(Await.TIMEOUT));
    Await.until("the request", () -> !first.requests(AcquireRequest.class).isEmpty());
    long beforeGrant = LeaseClock.now();
    gate.complete(null);
    try (Lease lease = Await.result(waiter)) {
      assertThat(lease.held.grant.holdEnd() - beforeGrant)
          .isGreaterThanOrEqualTo(Await.TIMEOUT.toNanos());
    }
  }

  @Test
  void renewalsContinueDespiteHangingProxyAndBlockedHook() throws Exception {
    CountDownLatch hookCalled = new CountDownLatch(1);
    Semaphore hookMayReturn = new Semaphore(0);
    ScriptedProxy third = new ScriptedProxy(locks);
    first.dropResponse = RenewRequest.class::isInstance;
    second.reject = request -> ScriptedProxy.noQuorum();
    LockClient.Builder builder =
        LockClient.builder()
            .onRenewalFailure(
                (name, error) -> {
                  hookCalled.countDown();
                  hookMayReturn.acquireUninterruptibly();
                });
    try (LockClient hooked = builder.buildWith(first, second, third);
        Lease lease = hooked.lock("a", LONG.ttl(Duration.ofSeconds(8)))) {
      hookCalled.await();
      Await.until("two renewals", () -> third.requests(RenewRequest.class).size() >= 2);
      assertThat(lease.isValid()).isTrue();
    } finally {
      hookMayReturn.release();
    }
    assertThat(third.requests(ReleaseRequest.class)).hasSize(1);
  }

  @Test
  void errorsDoNotContainTheLockId() throws Exception {
    Lease lease = client.lock("a", LONG);
    String lockId = lease.held.grant.lockId();
    first.reject =
        request ->
            Status.PERMISSION_DENIED
                .withDescription("no access\nto " + lockId)
                .asRuntimeException();
    assertThatThrownBy(lease::release)
        .isInstanceOf(NotAllowedException.class)
        .hasMessage("no access; to ***");
    assertThat(lease.toString()).doesNotContain(lockId);
  }

  @Test
  void releaseErrorDoesNotHideTheFailureOfTheWork() {
    first.reject =
        request -> request instanceof ReleaseRequest ? ScriptedProxy.invalid("lock_id") : null;
    assertThatThrownBy(() -> client.withLock("a", LONG, lease -> Integer.parseInt("x")))
        .isInstanceOf(NumberFormatException.class)
        .satisfies(
            error ->
                assertThat(error.getSuppressed())
                    .hasOnlyElementsOfType(InvalidException.class)
                    .hasSize(1));
  }

  @Test
  void blockFailsIfItsReleaseFindsTheLockGone() {
    assertThatThrownBy(() -> client.withLock("a", LONG, lease -> locks.remove("a")))
        .isInstanceOf(LostException.class)
        .hasMessageContaining("at the release");
  }

  @Test
  void doubleServesWaitersInOrderAndWritersBeforeLaterReaders() throws Exception {
    LockOptions waiting = LONG.waitFor(Await.TIMEOUT);
    final Lease reader = client.lock("a", LONG.shared(true));
    List<CompletableFuture<Lease>> waiters = new ArrayList<>();
    for (boolean isShared : List.of(false, true, false)) {
      waiters.add(client.lockAsync("a", waiting.shared(isShared)));
      Await.until("the waiter", () -> locks.waiters() == waiters.size());
    }
    assertThat(client.tryLock("a", LONG.shared(true))).isEmpty();
    reader.close();
    for (CompletableFuture<Lease> waiter : waiters) {
      Await.result(waiter).close();
    }
  }
}
