package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ProxySelector;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.SocketAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import redlockd.TestCluster.Server;

/** Name servers that fail or are slow. */
class DnsTest {
  private static final HostResolver.Dns WORKING = host -> InetAddress.getAllByName("127.0.0.1");
  private static final HostResolver.Dns FAILING =
      host -> {
        throw new UnknownHostException("no such name");
      };

  private final CompletableFuture<Void> testEnd = new CompletableFuture<>();
  private final HostResolver.Dns hanging =
      host -> {
        testEnd.join();
        return FAILING.lookUp(host);
      };

  private final Set<String> answered = ConcurrentHashMap.newKeySet();
  private volatile HostResolver.Dns dns = WORKING;

  @AfterEach
  void endLookups() {
    testEnd.complete(null);
  }

  private LockClient client(String... servers) {
    return LockClient.builder()
        .servers(servers)
        .buildWith(
            (String host) -> {
              InetAddress[] answer = dns.lookUp(host);
              answered.add(host);
              return answer;
            });
  }

  @Test
  void failsOverWhileLookupsFail() throws Exception {
    assertFailsOverWith(FAILING);
  }

  @Test
  void failsOverWhileLookupsHang() throws Exception {
    assertFailsOverWith(hanging);
  }

  private void assertFailsOverWith(HostResolver.Dns outage) throws Exception {
    try (Server doomed = TestCluster.addProxy();
        LockClient client =
            client(
                doomed.address().replace("127.0.0.1", "first_proxy.invalid"),
                TestCluster.address().replace("127.0.0.1", "second.invalid"))) {
      final Lease lease = client.lock(TestCluster.uniqueName(), LONG.waitFor(Await.TIMEOUT));
      Await.until("the lookup of both proxies", () -> answered.size() == 2);

      dns = outage;
      doomed.process().destroyForcibly().waitFor();
      lease.release();
    }
  }

  @Test
  void errorNamesDnsForEachProxy() {
    dns = host -> (host.equals("slow.invalid") ? hanging : FAILING).lookUp(host);
    try (LockClient client = client("slow.invalid", "unknown.invalid")) {
      assertThatThrownBy(() -> client.leader("a"))
          .isInstanceOf(UnavailableException.class)
          .hasMessageContainingAll(
              "slow.invalid: the DNS lookup timed out",
              "unknown.invalid: the DNS lookup failed: no such name");
    }
  }

  @Test
  void httpProxyReceivesTheUnresolvedName() throws Exception {
    dns = FAILING;
    ProxySelector original = ProxySelector.getDefault();
    try (ServerSocket httpProxy = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"));
        LockClient client = client("tunnelled.invalid:1")) {
      ProxySelector.setDefault(selectorFor("tunnelled.invalid", httpProxy));
      client.lockAsync("a", LONG.waitFor(Await.TIMEOUT));

      try (Socket tunnel = httpProxy.accept()) {
        String expected = "CONNECT tunnelled.invalid:1 ";
        assertThat(tunnel.getInputStream().readNBytes(expected.length()))
            .asString()
            .isEqualTo(expected);
      }
    } finally {
      ProxySelector.setDefault(original);
    }
  }

  /** Returns a selector that leaves the hosts of concurrent tests alone. */
  private static ProxySelector selectorFor(String host, ServerSocket httpProxy) {
    InetSocketAddress address = new InetSocketAddress("127.0.0.1", httpProxy.getLocalPort());
    return new ProxySelector() {
      @Override
      public List<java.net.Proxy> select(URI uri) {
        return ProxySelector.of(host.equals(uri.getHost()) ? address : null).select(uri);
      }

      @Override
      public void connectFailed(URI uri, SocketAddress failed, IOException error) {}
    };
  }
}
