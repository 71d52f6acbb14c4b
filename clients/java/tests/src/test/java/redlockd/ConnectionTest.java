package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import redlock.v1.Lock.GetRequest;
import redlock.v1.LockServiceGrpc;
import redlockd.TestCluster.Server;

/** Failover, TLS and Unix sockets, on real servers. */
class ConnectionTest {
  private static final LockOptions WAITING = LONG.waitFor(LockOptions.FOREVER);

  private final String name = TestCluster.uniqueName();

  private void awaitWaiters(String address, int count) {
    ManagedChannel channel =
        Grpc.newChannelBuilder(address, InsecureChannelCredentials.create()).build();
    GetRequest request = GetRequest.newBuilder().setName(name).build();
    try {
      Await.until(
          count + " waiters",
          () -> LockServiceGrpc.newBlockingStub(channel).get(request).getWaiters() == count);
    } finally {
      channel.shutdownNow();
    }
  }

  @Test
  void refusedConnectionDoesNotHideLoss() throws Exception {
    try (Server doomed = TestCluster.addProxy();
        LockClient client =
            LockClient.builder().servers(doomed.address(), TestCluster.address()).build();
        LockClient other = TestCluster.client()) {
      // A waiting acquire has its own connection, so the release has to open one.
      Lease lease = client.lock(name, WAITING);
      other.attach(lease.held.grant.lockId(), LONG).release();
      doomed.process().destroyForcibly().waitFor();
      assertThatThrownBy(lease::release).isInstanceOf(LostException.class);
    }
  }

  @Test
  void waiterLeavesSuspendedProxy() throws Exception {
    try (Server hung = TestCluster.addProxy();
        LockClient client =
            LockClient.builder().servers(hung.address(), TestCluster.address()).build();
        LockClient holder = TestCluster.client()) {
      final Lease held = holder.lock(name, WAITING);
      final CompletableFuture<Lease> waiter = client.lockAsync(name, WAITING);
      awaitWaiters(hung.address(), 1);
      hung.signal("STOP");
      awaitWaiters(TestCluster.address(), 1);
      held.close();
      Await.result(waiter).release();
    }
  }

  @Test
  void connectsToUnixSocketOnceTheProxyStarts(@TempDir Path directory) throws Exception {
    Path socket = directory.resolve("socket");
    TestCluster.address();
    try (LockClient client = LockClient.builder().servers("unix:" + socket).build()) {
      CompletableFuture<Lease> pending = client.lockAsync(name, WAITING);
      try (Server late = TestCluster.addProxy("--socket", socket.toString())) {
        Await.result(pending).release();
      }
    }
  }

  @Test
  void passesOverProxyThatDoesNotTrustTheNewCa(@TempDir Path directory) throws Exception {
    TestCluster.address();
    TestCluster.run(
        directory,
        """
        for name in proxy old new; do
          openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=$name \\
            -addext subjectAltName=DNS:$name.test -addext basicConstraints=critical,CA:FALSE \\
            -keyout $name.key -out $name.crt
        done
        cat new.crt new.key > new.pem
        printf '[app]\\ncertificates = ["dns:new.test"]\\nlock = ["*"]\\n' > access.toml
        echo secret > token
        hash=$(printf secret | openssl sha256 -r | cut -c1-64)
        printf 'tokens = ["sha256:%s"]\\n' "$hash" >> access.toml
        """);
    LockClient.Builder builder =
        LockClient.builder()
            .serverName("proxy.test")
            .caFile(directory.resolve("proxy.crt"))
            .certFile(directory.resolve("new.pem"))
            .keyFile(directory.resolve("new.pem"));
    try (Server late = addTlsProxy(directory, "old.crt");
        Server updated = addTlsProxy(directory, "new.crt")) {
      builder.servers("https://" + late.address(), "https://" + updated.address());
      try (LockClient client = builder.build()) {
        client.lock(name, LONG.waitFor(Await.TIMEOUT.dividedBy(2))).release();
      }

      // With a token, the first proxy suffices.
      builder.servers("https://" + late.address()).tokenFile(directory.resolve("token"));
      try (LockClient client = builder.build()) {
        client.lock(name, LONG.waitFor(Await.TIMEOUT.dividedBy(2))).release();
      }
    }
  }

  @Test
  void presentsEd25519CertificateBesideToken(@TempDir Path directory) throws Exception {
    TestCluster.address();
    TestCluster.run(
        directory,
        """
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=proxy -keyout tls.key -out tls.crt \\
          -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE
        echo secret > token
        """);
    Path cert = directory.resolve("tls.crt");
    Path key = directory.resolve("tls.key");
    LockClient.Builder builder = LockClient.builder().caFile(cert).certFile(cert).keyFile(key);
    builder.tokenFile(directory.resolve("token"));

    // Without an access file, the proxy requires the certificate.
    try (Server proxy =
            TestCluster.addProxy(
                "--tls-cert-file=" + cert, "--tls-key-file=" + key, "--tls-client-ca-file=" + cert);
        LockClient client = builder.servers("https://" + proxy.address()).build()) {
      assertThat(client.withLock(name, LONG, Lease::isValid)).isTrue();
    }
  }

  private static Server addTlsProxy(Path directory, String clientCa) {
    return TestCluster.addProxy(
        "--tls-cert-file",
        directory + "/proxy.crt",
        "--tls-key-file",
        directory + "/proxy.key",
        "--tls-client-ca-file",
        directory + "/" + clientCa,
        "--access-file",
        directory + "/access.toml");
  }

  @Test
  void usesMutualTlsAndRereadsTheToken(@TempDir Path directory) throws Exception {
    TestCluster.address();
    TestCluster.run(
        directory,
        """
        for name in proxy client; do
          openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$name \\
            -addext subjectAltName=DNS:$name.test -addext basicConstraints=critical,CA:FALSE \\
            -keyout $name.key -out $name.crt
        done
        "$REDLOCKD" token app > valid.token 2> instructions
        printf '[app]\\ntokens = [%s]\\nlock = ["*"]\\n' "$(grep -o '"sha256:[^"]*"' instructions)" \\
          > access.toml
        echo unknown-token > current.token
        """);
    try (Server proxy = addTlsProxy(directory, "client.crt")) {
      Map<String, String> environment =
          Map.of(
              "REDLOCKD_SERVER", "https://" + proxy.address(),
              "REDLOCKD_SERVER_NAME", "proxy.test",
              "REDLOCKD_CA_FILE", directory + "/proxy.crt",
              "REDLOCKD_CERT_FILE", directory + "/client.crt",
              "REDLOCKD_KEY_FILE", directory + "/client.key",
              "REDLOCKD_TOKEN_FILE", directory + "/current.token");
      try (LockClient client = LockClient.builder().environment(environment).build()) {
        assertThatThrownBy(() -> client.lock(name))
            .isInstanceOf(NotAllowedException.class)
            .hasMessageNotContaining("unknown-token");
        Files.write(
            directory.resolve("current.token"),
            Files.readAllBytes(directory.resolve("valid.token")));
        client.lock(name, WAITING).release();
      }
      try (LockClient client =
          LockClient.builder().environment(environment).serverName("other.test").build()) {
        assertThatThrownBy(() -> client.lock(name))
            .isInstanceOf(UnavailableException.class)
            .hasMessageContaining("other.test");
      }
    }
  }
}
