package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Durations.MILLISECOND;

import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.SocketException;
import java.net.URI;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import redlock.v1.CallBatchServiceGrpc;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.CallBatchRequest;
import redlock.v1.Lock.GetRequest;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.LockServiceGrpc;
import redlock.v1.Operator.RevokeRequest;
import redlock.v1.OperatorServiceGrpc;

/** The end of a connection whose requests get no response, as seen by a relay. */
class ResetTest {
  private static final long TIMEOUT = Await.TIMEOUT.toNanos();
  private static final long SHORT_TIMEOUT = 200 * MILLISECOND;

  private final String name = TestCluster.uniqueName();
  private final AcquireRequest acquire =
      AcquireRequest.newBuilder().setName(name).setWait(Durations.proto(TIMEOUT)).build();
  private final CompletableFuture<Void> firstDrop = new CompletableFuture<>();

  private ServerSocket relay;
  private Transport transport;
  private CompletableFuture<Boolean> wasReset;
  private volatile boolean isLinkDown;

  @BeforeEach
  void connect() throws Exception {
    URI proxy = URI.create("http://" + TestCluster.address());
    relay = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"));
    wasReset = Await.background(() -> relayOneConnection(proxy)).result();
    transport = TestCluster.transport("127.0.0.1:" + relay.getLocalPort());

    GetRequest get = GetRequest.newBuilder().setName(name).build();
    Await.result(transport.call(LockServiceGrpc.getGetMethod(), get, TIMEOUT));
  }

  @AfterEach
  void disconnect() throws IOException {
    if (transport != null) {
      transport.close();
      relay.close();
    }
  }

  /** Returns whether the client has ended the connection with a reset. */
  private boolean relayOneConnection(URI proxy) throws IOException {
    try (Socket client = relay.accept();
        Socket server = new Socket(proxy.getHost(), proxy.getPort())) {
      Await.background(() -> copy(server.getInputStream(), client.getOutputStream()));
      try {
        copy(client.getInputStream(), server.getOutputStream());
        return false;
      } catch (SocketException e) {
        return true;
      }
    }
  }

  private Void copy(InputStream from, OutputStream to) throws IOException {
    byte[] buffer = new byte[8192];
    for (int size = from.read(buffer); size >= 0; size = from.read(buffer)) {
      if (!isLinkDown) {
        to.write(buffer, 0, size);
      } else if (new String(buffer, 0, size).contains(name)) {
        firstDrop.complete(null);
      }
    }
    return null;
  }

  private <Q> void timeOut(MethodDescriptor<Q, ?> method, Q request) throws Exception {
    CompletableFuture<?> call = transport.call(method, request, SHORT_TIMEOUT);
    Throwable failure = Await.result(call.handle((response, error) -> error));
    assertThat(Status.fromThrowable(failure).getCode()).isEqualTo(Status.Code.DEADLINE_EXCEEDED);
  }

  @Test
  void timeoutResetsSilentConnection() throws Exception {
    isLinkDown = true;
    timeOut(LockServiceGrpc.getAcquireMethod(), acquire);
    assertThat(Await.result(wasReset)).isTrue();
  }

  @Test
  void cancellationResetsSilentConnection() throws Exception {
    isLinkDown = true;
    CompletableFuture<?> call =
        transport.call(LockServiceGrpc.getAcquireMethod(), acquire, TIMEOUT);
    Await.result(firstDrop);
    call.cancel(false);
    assertThat(Await.result(wasReset)).isTrue();
  }

  @Test
  void closeBeforeTheHealthCheckEndsIsReset() throws Exception {
    isLinkDown = true;
    timeOut(LockServiceGrpc.getAcquireMethod(), acquire);
    transport.close();
    assertThat(Await.result(wasReset)).isTrue();
  }

  @Test
  void closeDuringRequestIsReset() throws Exception {
    isLinkDown = true;
    transport.call(LockServiceGrpc.getAcquireMethod(), acquire, TIMEOUT);
    Await.result(firstDrop);
    transport.close();
    assertThat(Await.result(wasReset)).isTrue();
  }

  @Test
  void revokeFailsOnlyAfterTheHealthCheck() throws Exception {
    isLinkDown = true;
    long start = LeaseClock.now();
    RevokeRequest revoke = RevokeRequest.newBuilder().setName(name).setNow(true).build();
    timeOut(OperatorServiceGrpc.getRevokeMethod(), revoke);
    assertThat(LeaseClock.now() - start).isGreaterThan(Proxy.CALL_TIMEOUT);
    assertThat(Await.result(wasReset)).isTrue();
  }

  @Test
  void acquireFailsOnlyAfterTheHealthCheck() throws Exception {
    isLinkDown = true;
    long start = LeaseClock.now();
    timeOut(LockServiceGrpc.getAcquireMethod(), acquire);
    assertThat(LeaseClock.now() - start).isGreaterThan(Proxy.CALL_TIMEOUT);
  }

  @Test
  void batchOfAcquiresFailsOnlyAfterTheReset() throws Exception {
    isLinkDown = true;
    CallBatchRequest.Builder batch = CallBatchRequest.newBuilder();
    batch.addCallsBuilder().setAcquire(acquire);

    long start = LeaseClock.now();
    timeOut(CallBatchServiceGrpc.getCallBatchMethod(), batch.build());

    assertThat(LeaseClock.now() - start).isGreaterThan(Proxy.CALL_TIMEOUT);
    assertThat(Await.result(wasReset)).isTrue();
  }

  @Test
  void unansweredBatchOfReleasesStaysDeliverable() throws Exception {
    isLinkDown = true;
    CallBatchRequest.Builder batch = CallBatchRequest.newBuilder();
    batch.addCallsBuilder().setRelease(ReleaseRequest.getDefaultInstance());

    timeOut(CallBatchServiceGrpc.getCallBatchMethod(), batch.build());
    transport.close();

    assertThat(Await.result(wasReset)).isFalse();
  }

  @Test
  void failedHealthCheckResetsConnectionBeforeItsWaitersMove() throws Exception {
    List<String> events = new CopyOnWriteArrayList<>();
    EventLoop loop = new EventLoop();
    Proxy proxy = new Proxy("proxy", loop, () -> new UnhealthyTransport(events));

    CompletableFuture<?> waiter =
        loop.submit(() -> proxy.acquire(acquire).handle((reply, error) -> events.add("failure")));
    Await.result(waiter);

    assertThat(events).containsExactly("reset", "failure");
    assertThat(Await.result(wasReset)).isTrue();
  }

  @Test
  void unansweredReleaseStaysDeliverable() throws Exception {
    isLinkDown = true;
    timeOut(LockServiceGrpc.getReleaseMethod(), ReleaseRequest.getDefaultInstance());
    transport.close();
    assertThat(Await.result(wasReset)).isFalse();
  }

  @Test
  void cancellationKeepsOtherCallsOnHealthyConnection() throws Exception {
    try (LockClient holder = TestCluster.client()) {
      final Lease held = holder.lock(name, Await.LONG.waitFor(Await.TIMEOUT));
      final CompletableFuture<?> waiter =
          transport.call(LockServiceGrpc.getAcquireMethod(), acquire, TIMEOUT);
      CompletableFuture<?> cancelled =
          transport.call(LockServiceGrpc.getAcquireMethod(), acquire, TIMEOUT);
      awaitWaiters(2);
      cancelled.cancel(false);
      awaitWaiters(1);

      held.close();
      Await.result(waiter);
      assertThat(wasReset).isNotDone();
    }
  }

  private void awaitWaiters(int count) {
    GetRequest get = GetRequest.newBuilder().setName(name).build();
    Await.until(
        count + " waiters",
        () ->
            transport.call(LockServiceGrpc.getGetMethod(), get, TIMEOUT).get().getWaiters()
                == count);
  }

  /** A connection that fails health checks, never answers an acquire, and records its reset. */
  private final class UnhealthyTransport implements Transport {
    private final List<String> events;
    private boolean hasWaiter;

    UnhealthyTransport(List<String> events) {
      this.events = events;
    }

    @Override
    public <Q, R> CompletableFuture<R> call(
        MethodDescriptor<Q, R> method, Q request, long timeout) {
      if (method == Proxy.HEALTH_CHECK) {
        return CompletableFuture.failedFuture(Status.DEADLINE_EXCEEDED.asRuntimeException());
      }
      hasWaiter = true;
      return new CompletableFuture<>();
    }

    @Override
    public void reset() {
      if (hasWaiter) {
        events.add("reset");
        transport.reset();
      }
    }
  }
}
