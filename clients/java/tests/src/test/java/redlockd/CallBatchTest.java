package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Await.LONG;
import static redlockd.Durations.SECOND;

import com.google.protobuf.Any;
import com.google.rpc.Code;
import com.google.rpc.ErrorInfo;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.StatusProto;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.Call;
import redlock.v1.Lock.CallBatchRequest;
import redlock.v1.Lock.CallBatchResponse;
import redlock.v1.Lock.CallFailed;
import redlock.v1.Lock.CallResult;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.LockServiceGrpc;

/** Acquires and releases that are ready at the same moment share a CallBatch request. */
class CallBatchTest {
  private final EventLoop loop = new EventLoop();
  private final InMemoryProxy locks = new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL);
  private final ScriptedProxy server = new ScriptedProxy(new BatchServer());
  private final Proxy proxy = new Proxy("memory", loop, () -> server);
  private final LockClient client =
      new LockClient(new ProxyRing(loop, List.of(proxy)), LockClient.builder());

  /** The errors that replace the results of batched calls, by lock name or lock ID. */
  private final Map<String, CallFailed> failures = new ConcurrentHashMap<>();

  /** The future that a batch waits for before its calls run. */
  private volatile CompletableFuture<Void> arrival = CompletableFuture.completedFuture(null);

  /** Adds CallBatch to the in-memory proxy. */
  private final class BatchServer implements Transport {
    @Override
    @SuppressWarnings("unchecked") // Each request type has one response type.
    public <Q, R> CompletableFuture<R> call(
        MethodDescriptor<Q, R> method, Q request, long timeout) {
      if (request instanceof CallBatchRequest batch) {
        Stream<CallResult> results = batch.getCallsList().stream().map(this::run);
        return arrival.thenApply(
            _ -> (R) CallBatchResponse.newBuilder().addAllResults(results.toList()).build());
      }
      return locks.call(method, request, timeout);
    }

    private CallResult run(Call call) {
      CallResult.Builder result = CallResult.newBuilder();
      if (failures.containsKey(key(call))) {
        result.setFailed(failures.get(key(call)));
      } else if (call.hasAcquire()) {
        result.setAcquire(call(LockServiceGrpc.getAcquireMethod(), call.getAcquire(), 0).join());
      } else {
        result.setRelease(call(LockServiceGrpc.getReleaseMethod(), call.getRelease(), 0).join());
      }
      return result.build();
    }
  }

  @AfterEach
  void close() {
    client.heldLocks().forEach(held -> held.closeHandle(false, false));
    client.close();
  }

  private static String key(Call call) {
    return call.hasAcquire() ? call.getAcquire().getName() : call.getRelease().getLockId();
  }

  /** Starts calls while the event loop is blocked, so that they are ready at the same moment. */
  private <T> T together(Supplier<T> start) {
    Semaphore gate = new Semaphore(0);
    loop.execute(gate::acquireUninterruptibly);
    try {
      return start.get();
    } finally {
      gate.release();
    }
  }

  private List<CompletableFuture<Lease>> lockTogether(LockOptions options, String... names) {
    return together(() -> Stream.of(names).map(name -> client.lockAsync(name, options)).toList());
  }

  private List<Lease> leases(String... names) {
    return results(lockTogether(LONG, names));
  }

  private List<CompletableFuture<Void>> releaseTogether(List<Lease> leases) {
    return together(() -> leases.stream().map(lease -> lease.startRelease(true)).toList());
  }

  private static <T> List<T> results(List<CompletableFuture<T>> calls) {
    Await.until("all results", () -> calls.stream().allMatch(CompletableFuture::isDone));
    return calls.stream().map(CompletableFuture::join).toList();
  }

  private static Throwable failure(CompletableFuture<?> call) throws Exception {
    Throwable error = Await.result(call.handle((_, thrown) -> thrown));
    return error instanceof CompletionException ? error.getCause() : error;
  }

  /** Returns the lock names or lock IDs of each batch, separated by commas. */
  private List<String> batches() {
    return server.requests(CallBatchRequest.class).stream()
        .map(batch -> batch.getCallsList().stream().map(CallBatchTest::key).toList())
        .map(keys -> String.join(",", keys))
        .toList();
  }

  /** Returns the name and the attempt number of each single acquire. */
  private List<String> singles() {
    return server.requests(AcquireRequest.class).stream()
        .map(request -> request.getName() + request.getAttempt())
        .toList();
  }

  private void rejectBatches(Throwable error) {
    server.reject = request -> request instanceof CallBatchRequest ? error : null;
  }

  /** Starts the calls of a batch that has been sent, but does not run until {@code arrival}. */
  private List<CompletableFuture<Lease>> startSlowBatch(String... names) {
    arrival = new CompletableFuture<>();
    int sent = batches().size();
    List<CompletableFuture<Lease>> calls = lockTogether(LONG, names);
    Await.until("the batch", () -> batches().size() > sent);
    return calls;
  }

  private static CallFailed.Builder failed(Code code) {
    return CallFailed.newBuilder().setCode(code.getNumber());
  }

  @Test
  void loneCallIsSentSingly() throws Exception {
    client.lock("a", LONG).release();

    assertThat(batches()).isEmpty();
    assertThat(singles()).containsExactly("a1");
  }

  @Test
  void simultaneousCallsShareOneBatch() {
    List<Lease> leases = leases("a", "b", "c");
    assertThat(leases).extracting(Lease::name).containsExactly("a", "b", "c");
    results(releaseTogether(leases));

    assertThat(batches()).hasSize(2).startsWith("a,b,c");
    assertThat(server.requests(Object.class)).hasOnlyElementsOfType(CallBatchRequest.class);
    assertThat(List.of("a", "b", "c")).noneMatch(locks::isLocked);
  }

  @Test
  void waitingAcquiresAreSentSingly() {
    results(lockTogether(LONG.waitFor(Await.TIMEOUT), "a", "b"));

    assertThat(singles()).containsExactly("a1", "b1");
  }

  @Test
  void batchesStayWithinTheProxysLimits() {
    leases(IntStream.range(0, 300).mapToObj(i -> "n" + i).toArray(String[]::new));
    assertThat(server.requests(CallBatchRequest.class))
        .extracting(CallBatchRequest::getCallsCount)
        .containsExactly(256, 44);

    leases(IntStream.range(0, 256).mapToObj(i -> i + "n".repeat(400)).toArray(String[]::new));
    assertThat(server.requests(CallBatchRequest.class))
        .hasSizeGreaterThan(3)
        .allMatch(batch -> batch.getSerializedSize() <= 64 << 10);
  }

  @Test
  void eachCallKeepsItsOwnResult() throws Exception {
    locks.hold("held", "rival");
    failures.put("denied", failed(Code.PERMISSION_DENIED).build());
    failures.put("invalid", failed(Code.INVALID_ARGUMENT).setField("name").build());
    failures.put("retried", failed(Code.UNAVAILABLE).build());

    var calls = lockTogether(LONG, "held", "denied", "invalid", "retried", "free");

    assertThat(failure(calls.get(0))).isInstanceOf(ContendedException.class);
    assertThat(failure(calls.get(1))).isInstanceOf(NotAllowedException.class);
    assertThat(((InvalidException) failure(calls.get(2))).field).isEqualTo("name");
    assertThat(results(calls.subList(3, 5))).allMatch(lease -> locks.isLocked(lease.name()));
    assertThat(singles()).containsExactly("retried2");
  }

  @Test
  void errorHidesTheLockIdsOfItsBatch() throws Exception {
    List<Lease> leases = leases("a", "b");
    List<String> ids = leases.stream().map(lease -> lease.held.grant.lockId()).toList();
    String message = String.join(" ", ids);
    failures.put(ids.get(0), failed(Code.PERMISSION_DENIED).setMessage(message).build());

    assertThat(failure(releaseTogether(leases).get(0))).hasMessage("*** ***");
  }

  @Test
  void callThatIsCancelledBeforeItsBatchLeavesIsNotSent() {
    var calls =
        together(
            () -> {
              var started = Stream.of("a", "b", "c").map(n -> client.lockAsync(n, LONG)).toList();
              started.get(0).cancel(false);
              return started;
            });

    results(calls.subList(1, 3));
    assertThat(batches()).containsExactly("b,c");
    Await.until("a free lock", () -> !locks.isLocked("a"));
  }

  @Test
  void cancelledCallKeepsItsBatchAndReleasesItsLateGrant() throws Exception {
    var calls = startSlowBatch("a", "b");
    calls.get(0).cancel(false);
    Await.until("the abandon request", () -> singles().contains("a2"));

    arrival.complete(null);

    assertThat(Await.result(calls.get(1)).name()).isEqualTo("b");
    loop.awaitCleanups(Await.TIMEOUT.toNanos());
    assertThat(server.requests(ReleaseRequest.class)).hasSize(1);
    assertThat(locks.isLocked("a")).isFalse();
  }

  @Test
  void cancelledCallIsAbandonedIfItsBatchGetsNoResponse() {
    server.dropResponse = CallBatchRequest.class::isInstance;
    var calls = lockTogether(LONG, "a", "b");
    Await.until("the grant", () -> locks.isLocked("a"));

    calls.get(0).cancel(false);

    Await.until("a free lock", () -> !locks.isLocked("a"));
  }

  @Test
  void slowBatchDelaysNeitherLaterCallsNorRenewals() throws Exception {
    final Lease renewed = client.lock("renewed", LONG);
    final var calls = startSlowBatch("a", "b");
    final CompletableFuture<Void> slow = arrival;
    arrival = CompletableFuture.completedFuture(null);

    results(releaseTogether(leases("c", "d")));
    renewed.downgrade();

    assertThat(calls).noneMatch(CompletableFuture::isDone);
    slow.complete(null);
    results(calls);
  }

  @Test
  void rejectionSuspendsBatchesForOneMinute() {
    rejectBatches(Status.UNIMPLEMENTED.asRuntimeException());

    results(releaseTogether(leases("a", "b")));

    assertThat(batches()).containsExactly("a,b");
    assertThat(singles()).containsExactly("a1", "b1");
    assertThat(proxy.callBatches.isAllowed(LeaseClock.now() + 60 * SECOND)).isTrue();
    assertThat(proxy.renewalBatches.isAllowed(LeaseClock.now())).isTrue();
  }

  @Test
  void cancelledCallOfRejectedBatchIsNotResent() throws Exception {
    var calls = startSlowBatch("a", "b");
    calls.get(0).cancel(false);
    Await.until("the abandon request", () -> singles().contains("a2"));

    arrival.completeExceptionally(Status.UNIMPLEMENTED.asRuntimeException());

    Await.result(calls.get(1));
    assertThat(singles()).containsExactly("a2", "b1");
  }

  @Test
  void eachRoutingPrefixGetsItsOwnBatches() {
    ErrorInfo mixed =
        ErrorInfo.newBuilder()
            .setReason("MIXED_GROUPS")
            .putMetadata("prefixes", "eu/\neu/x/\n//us/")
            .build();
    rejectBatches(
        StatusProto.toStatusRuntimeException(
            com.google.rpc.Status.newBuilder()
                .setCode(Code.FAILED_PRECONDITION_VALUE)
                .addDetails(Any.pack(mixed))
                .build()));
    leases("eu/a", "b");
    assertThat(singles()).containsExactly("eu/a1", "b1");
    rejectBatches(null);

    List<Lease> leases = leases("eu/c", "d", "eu/x/e", "//us", "eu/f", "g", "eu/x/h", "//us/i");
    assertThat(batches())
        .containsExactly("eu/a,b", "eu/c,eu/f", "d,g", "eu/x/e,eu/x/h", "//us,//us/i");

    results(releaseTogether(leases));
    assertThat(batches()).hasSize(9);
  }

  @Test
  void callsOfFailedBatchAreRetriedAndMayHaveRun() {
    final List<Lease> leases = leases("a", "b");
    AtomicBoolean isFirst = new AtomicBoolean(true);
    server.rewrite =
        (request, response) ->
            request instanceof CallBatchRequest && isFirst.getAndSet(false)
                ? CompletableFuture.failedFuture(ScriptedProxy.noQuorum())
                : CompletableFuture.completedFuture(response);

    // The retries find that the locks are not held, which is no loss.
    results(releaseTogether(leases));

    assertThat(server.requests(Object.class)).hasSizeGreaterThan(2);
  }

  @Test
  void acquireOfFailedBatchIsAbandonedIfItsRetryFails() throws Exception {
    server.rewrite =
        (request, response) ->
            request instanceof CallBatchRequest batch && batch.getCalls(0).hasAcquire()
                ? CompletableFuture.failedFuture(ScriptedProxy.noQuorum())
                : CompletableFuture.completedFuture(response);
    server.reject =
        request ->
            request instanceof AcquireRequest retry && !retry.getAbandon()
                ? Status.PERMISSION_DENIED.asRuntimeException()
                : null;

    for (CompletableFuture<Lease> call : lockTogether(LONG, "a", "b")) {
      assertThat(failure(call)).isInstanceOf(NotAllowedException.class);
    }

    Await.until("free locks", () -> !locks.isLocked("a") && !locks.isLocked("b"));
  }

  @Test
  void responseWithTooFewResultsFailsEveryCall() {
    server.respond =
        request ->
            request instanceof CallBatchRequest ? CallBatchResponse.getDefaultInstance() : null;

    leases("a", "b");

    assertThat(singles()).containsExactlyInAnyOrder("a2", "b2");
  }
}
