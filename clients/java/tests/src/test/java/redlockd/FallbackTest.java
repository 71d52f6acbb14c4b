package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Durations.MILLISECOND;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.GetRequest;
import redlock.v1.LockServiceGrpc;

/** A transport behind a load balancer that serves only its first connection. */
class FallbackTest {
  private static final long TIMEOUT = Await.TIMEOUT.toNanos();

  /** An event that makes a transport try a new connection. */
  private interface Fault {
    void start(Transport transport, ServerSocket balancer) throws Exception;
  }

  @Test
  void returnsIfNewConnectionsTimeOut() throws Exception {
    assertReturnsAfter((transport, balancer) -> transport.markSuspect());
  }

  @Test
  void returnsIfNewConnectionsAreRefused() throws Exception {
    assertReturnsAfter(
        (transport, balancer) -> {
          balancer.close();
          transport.markSuspect();
        });
  }

  @Test
  void returnsToConnectionOnWhichOneCallTimedOut() throws Exception {
    assertReturnsAfter(
        (transport, balancer) -> {
          assertThat(responds(transport, 0)).isFalse();
          transport.markSuspect();
        });
  }

  private static void assertReturnsAfter(Fault fault) throws Exception {
    URI proxy = URI.create("http://" + TestCluster.address());
    try (ServerSocket balancer = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"))) {
      Await.background(() -> relayOneConnection(balancer, proxy));
      Transport transport = TestCluster.transport("127.0.0.1:" + balancer.getLocalPort());
      try {
        Await.until("the first connection", () -> responds(transport, TIMEOUT));

        fault.start(transport, balancer);
        Await.until("a new connection", () -> !responds(transport, 500 * MILLISECOND));

        Await.until(
            "the return to the first connection",
            () -> {
              // A client does this after every timeout.
              transport.markSuspect();
              return responds(transport, Proxy.CALL_TIMEOUT);
            });
      } finally {
        transport.close();
      }
    }
  }

  private static boolean responds(Transport transport, long timeout) throws Exception {
    GetRequest request = GetRequest.newBuilder().setName("fallback").build();
    return Await.result(
        transport
            .call(LockServiceGrpc.getGetMethod(), request, timeout)
            .handle((response, error) -> error == null));
  }

  private static long relayOneConnection(ServerSocket balancer, URI proxy) throws IOException {
    try (Socket client = balancer.accept();
        Socket server = new Socket(proxy.getHost(), proxy.getPort())) {
      Await.background(() -> server.getInputStream().transferTo(client.getOutputStream()));
      return client.getInputStream().transferTo(server.getOutputStream());
    }
  }
}
