package redlockd;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Await.LONG;
import static redlockd.Durations.SECOND;

import io.grpc.Status;
import io.grpc.internal.GrpcUtil;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiFunction;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.AcquireResponse;
import redlock.v1.Lock.Granted;
import redlock.v1.Lock.RenewBatchRequest;
import redlock.v1.Lock.RenewBatchResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.Lock.Renewed;
import redlockd.Proxy.Reply;

/** The shared renewal tick, batch calls and the fallback to single calls. */
class BatchRenewalTest {
  private static final LockOptions SHORT = LONG.ttl(Duration.ofSeconds(9));

  private final List<Fixture> fixtures = new ArrayList<>();

  /** A client of two scripted proxies. */
  private final class Fixture {
    final InMemoryProxy locks = new InMemoryProxy(Duration.ofHours(1));
    final ScriptedProxy first = new ScriptedProxy(locks);
    final ScriptedProxy second = new ScriptedProxy(locks);
    final Map<String, RedlockdException> hookErrors = new ConcurrentHashMap<>();
    final LockClient client =
        LockClient.builder().onRenewalFailure(hookErrors::put).buildWith(first, second);

    Fixture() {
      fixtures.add(this);
    }

    /**
     * Acquires a lease that joins the next regular renewal, however slow the machine is. Its short
     * first grant makes it due in 4 minutes, which is within a twelfth of its TTL.
     */
    Lease follower(String name, int lockIdPadding) throws InterruptedException {
      final BiFunction<Object, Object, CompletableFuture<?>> previous = first.rewrite;
      first.rewrite =
          (request, response) -> {
            Granted.Builder granted = ((AcquireResponse) response).getGranted().toBuilder();
            granted.setValidity(Durations.proto(480 * SECOND));
            granted.setLockId(granted.getLockId() + "x".repeat(lockIdPadding));
            return completedFuture(AcquireResponse.newBuilder().setGranted(granted).build());
          };
      Lease lease = client.lock(name, LONG.ttl(Duration.ofHours(1)));
      first.rewrite = previous;
      return lease;
    }

    /** Acquires a lease whose regular renewal is due in 3 s. */
    Lease trigger() throws InterruptedException {
      return client.lock("trigger", SHORT);
    }

    void onBatch(BiFunction<List<String>, RenewBatchResponse.Builder, CompletableFuture<?>> edit) {
      first.rewrite =
          (request, response) ->
              request instanceof RenewBatchRequest batch
                  ? edit.apply(ids(batch), ((RenewBatchResponse) response).toBuilder())
                  : completedFuture(response);
    }
  }

  @AfterEach
  void closeClients() {
    fixtures.forEach(fixture -> fixture.client.close());
  }

  private static String id(Lease lease) {
    return lease.held.grant.lockId();
  }

  private static List<String> ids(RenewBatchRequest batch) {
    return batch.getRenewalsList().stream().map(RenewRequest::getLockId).toList();
  }

  private static List<RenewBatchRequest> batches(ScriptedProxy proxy) {
    return proxy.requests(RenewBatchRequest.class);
  }

  private static List<String> singles(ScriptedProxy proxy) {
    return proxy.requests(RenewRequest.class).stream().map(RenewRequest::getLockId).toList();
  }

  private static void awaitRenewal(Lease follower) {
    Await.until("a renewal", () -> follower.validFor().toMinutes() > 30);
  }

  @Test
  void lateLeaseReturnsToItsRhythm() throws Exception {
    EventLoop loop = new EventLoop();
    Proxy proxy = new Proxy("unused", loop, () -> new InMemoryProxy(Duration.ofHours(1)));
    long minute = 60 * SECOND;
    Renewed.Builder renewed = Renewed.newBuilder().setValidity(Durations.proto(60 * minute));
    RenewResponse response = RenewResponse.newBuilder().setRenewed(renewed).build();
    Supplier<CompletableFuture<List<Boolean>>> outage =
        () -> {
          HeldLock held =
              new HeldLock(
                  new ProxyRing(loop, List.of(proxy)),
                  new RenewalScheduler(loop),
                  new Grant("a", "id", 1, 0, proxy, LeaseClock.now() + 60 * minute, 0, null),
                  LONG.ttl(Duration.ofHours(1)),
                  (name, error) -> {});
          long due = LeaseClock.now() + 20 * minute;
          Reply<RenewResponse> reply = new Reply<>(response, held.beginRegularRenewal(due), due);
          // The responses to the first attempt and to a retry arrive when the outage ends.
          held.onRenewalReply(reply, due + 5 * minute);
          held.onRenewalReply(reply, due + 5 * minute);
          List<Boolean> isDue = List.of(held.tick(due + 15 * minute), held.tick(due + 20 * minute));
          held.lose("the test has ended");
          return completedFuture(isDue);
        };

    assertThat(EventLoop.get(loop.submit(outage))).containsExactly(false, true);
  }

  @Test
  void nearlyDueLeasesJoinAndOthersDoNot() throws Exception {
    Fixture f = new Fixture();
    f.client.lock("distant", LONG.ttl(Duration.ofHours(1)));
    Lease follower = f.follower("follower", 0);
    Lease trigger = f.trigger();
    awaitRenewal(follower);
    Await.until("the next renewal", () -> singles(f.first).contains(id(trigger)));
    assertThat(batches(f.first)).hasSize(1);
    assertThat(ids(batches(f.first).get(0))).containsExactlyInAnyOrder(id(follower), id(trigger));
    assertThat(singles(f.first)).containsOnly(id(trigger));
  }

  @Test
  void resultsApplyPerLease() throws Exception {
    Fixture f = new Fixture();
    final Lease renewed = f.follower("renewed", 0);
    final Lease lost = f.follower("lost", 0);
    Lease failed = f.follower("failed", 0);
    Lease empty = f.follower("empty", 0);
    f.locks.remove("lost");
    f.onBatch(
        (ids, response) -> {
          response.getResultsBuilder(ids.indexOf(id(empty))).clear();
          response
              .getResultsBuilder(ids.indexOf(id(failed)))
              .getFailedBuilder()
              .setCode(Status.Code.PERMISSION_DENIED.value())
              .setMessage("no access to " + id(failed));
          return completedFuture(response.build());
        });
    f.trigger();
    Stream.of(renewed, failed, empty).forEach(BatchRenewalTest::awaitRenewal);
    assertThat(Await.result(lost.held.signal())).hasMessageContaining("no longer stores it");
    Await.until("both hook calls", () -> f.hookErrors.size() == 2);
    assertThat(singles(f.second)).contains(id(failed), id(empty)).doesNotContain(id(renewed));
    assertThat(f.hookErrors.get("empty")).hasMessageContaining("no outcome");
    assertThat(f.hookErrors.get("failed"))
        .isInstanceOf(NotAllowedException.class)
        .hasMessage("no access to ***");
  }

  @Test
  void failedBatchIsRetriedSinglyAtTheNextProxy() throws Exception {
    Fixture broken = new Fixture();
    Fixture truncated = new Fixture();
    final List<Lease> leases = List.of(broken.follower("a", 0), truncated.follower("a", 0));
    broken.onBatch(
        (ids, response) ->
            CompletableFuture.failedFuture(
                Status.UNAVAILABLE.withDescription("failed: " + ids).asRuntimeException()));
    truncated.onBatch((ids, response) -> completedFuture(response.removeResults(1).build()));
    broken.trigger();
    truncated.trigger();
    leases.forEach(BatchRenewalTest::awaitRenewal);
    for (Fixture f : fixtures) {
      Await.until("both hook calls", () -> f.hookErrors.size() == 2);
      Await.until("both retries", () -> singles(f.second).size() >= 2);
      assertThat(singles(f.second)).containsAll(ids(batches(f.first).get(0)));
    }
    assertThat(broken.hookErrors.get("a")).hasMessageEndingWith("failed: [***, ***]");
    assertThat(truncated.hookErrors.get("a")).hasMessageContaining("1 results for 2 renewals");
  }

  @Test
  void leasesLeaveHungProxyAndRejoinTheTick() throws Exception {
    Fixture f = new Fixture();
    f.first.dropResponse =
        request -> request instanceof RenewBatchRequest || request instanceof RenewRequest;
    List<Lease> leases = new ArrayList<>();
    for (int i = 0; i < 20; i++) {
      leases.add(f.client.lock("lock" + i, SHORT));
    }
    Await.until("a batch at the second proxy", () -> !batches(f.second).isEmpty());
    List<String> stuck = ids(batches(f.first).get(0));
    Await.until("the retries", () -> singles(f.second).containsAll(stuck));
    assertThat(leases).allMatch(Lease::isValid);
  }

  @Test
  void rejectedBatchFallsBackToSingleCalls() throws Exception {
    List<Status> rejections = new ArrayList<>(List.of(Status.UNIMPLEMENTED));
    Stream.of(400, 403, 404, 405, 413, 501)
        .forEach(code -> rejections.add(GrpcUtil.httpStatusToGrpcStatus(code)));
    List<Lease> followers = new ArrayList<>();
    for (Status status : rejections) {
      Fixture f = new Fixture();
      followers.add(f.follower("a", 0));
      f.onBatch((ids, response) -> CompletableFuture.failedFuture(status.asRuntimeException()));
      f.trigger();
    }
    followers.forEach(BatchRenewalTest::awaitRenewal);
    for (Fixture f : fixtures) {
      // A new lock also shows that the client has not passed over the first proxy.
      Proxy proxy = f.client.lock("b", LONG).held.grant.proxy();
      assertThat(proxy.renewalBatches.isAllowed(LeaseClock.now())).isFalse();
      assertThat(singles(f.first)).containsAll(ids(batches(f.first).get(0)));
      assertThat(f.hookErrors).isEmpty();
    }
  }

  @Test
  void batchesResumeOneMinuteAfterTheRejection() throws Exception {
    Fixture f = new Fixture();
    Lease early = f.follower("early", 0);
    Proxy proxy = early.held.grant.proxy();
    long now = LeaseClock.now();
    proxy.renewalBatches.suspend(now);
    assertThat(proxy.renewalBatches.isAllowed(now + 59 * SECOND)).isFalse();
    assertThat(proxy.renewalBatches.isAllowed(now + 60 * SECOND)).isTrue();
    Lease trigger = f.trigger();
    awaitRenewal(early);
    trigger.close();
    assertThat(batches(f.first)).isEmpty();

    proxy.renewalBatches.suspend(now - 60 * SECOND);
    Lease late = f.follower("late", 0);
    f.trigger();
    awaitRenewal(late);
    Await.until("a batch", () -> !batches(f.first).isEmpty());
    assertThat(ids(batches(f.first).get(0))).contains(id(late));
  }

  @Test
  void leasesThatEndDuringTheBatchStayEnded() throws Exception {
    Fixture f = new Fixture();
    final Lease released = f.follower("released", 0);
    final Lease detached = f.follower("detached", 0);
    final Lease held = f.follower("held", 0);
    CompletableFuture<Void> gate = new CompletableFuture<>();
    f.onBatch((ids, response) -> gate.thenApply(_ -> response.build()));
    f.trigger();
    Await.until("the batch", () -> !batches(f.first).isEmpty());
    released.close();
    detached.detach();
    gate.complete(null);
    awaitRenewal(held);
    assertThat(List.of(released.held.validFor(), detached.held.validFor())).containsOnly(0L);
    assertThat(f.locks.isLocked("released")).isFalse();
    assertThat(f.hookErrors).isEmpty();
  }

  @Test
  void batchesAreSplitByCountAndSize() throws Exception {
    Fixture many = new Fixture();
    Fixture large = new Fixture();
    for (int i = 0; i < 299; i++) {
      many.follower("lock" + i, 0);
    }
    for (int i = 0; i < 5; i++) {
      large.follower("lock" + i, 25_000);
    }
    many.trigger();
    large.trigger();
    Await.until("the batches", () -> batches(many.first).size() + batches(large.first).size() == 5);
    assertThat(batches(many.first).stream().map(RenewBatchRequest::getRenewalsCount))
        .containsExactly(256, 44);
    assertThat(batches(large.first))
        .allMatch(batch -> batch.getSerializedSize() <= 60_000 && batch.getRenewalsCount() == 2);
  }

  @Test
  void realProxyRenewsManyLeasesInBatches() throws Exception {
    ScriptedProxy proxy = new ScriptedProxy(TestCluster.transport());
    Set<String> renewed = ConcurrentHashMap.newKeySet();
    proxy.rewrite =
        (request, response) -> {
          if (request instanceof RenewBatchRequest batch) {
            for (int i = 0; i < batch.getRenewalsCount(); i++) {
              if (((RenewBatchResponse) response).getResults(i).hasRenewed()) {
                renewed.add(batch.getRenewals(i).getLockId());
              }
            }
          }
          return completedFuture(response);
        };
    try (LockClient client = LockClient.builder().buildWith(proxy)) {
      List<Lease> leases = new ArrayList<>();
      for (int i = 0; i < 300; i++) {
        leases.add(client.lock(TestCluster.uniqueName(), LONG.ttl(Duration.ofSeconds(15))));
      }
      Await.until("batch renewals of most leases", () -> renewed.size() > 250);
      assertThat(leases).allMatch(Lease::isValid);
      leases.forEach(Lease::close);
    }
  }
}
