package redlockd;

import static org.assertj.core.api.Assertions.assertThat;

import io.grpc.Attributes;
import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.ServerTransportFilter;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.UnknownHostException;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.GetRequest;
import redlock.v1.Lock.GetResponse;
import redlock.v1.LockServiceGrpc;

/** A host name whose address has passed to a proxy of another installation. */
class ClusterIdTest {
  private static final Attributes.Key<String> SOCKET_CLUSTER = Attributes.Key.create("cluster");
  private static final String OWN = "000000000000000a";
  private static final String OTHER = "000000000000000b";
  private static final String REFUSAL = "has another cluster ID";
  private static final HostResolver.Dns FAILING =
      host -> {
        throw new UnknownHostException("no such name");
      };

  /** The cluster of each request that was served. */
  private final List<String> servedBy = new CopyOnWriteArrayList<>();

  private final AtomicInteger lookups = new AtomicInteger();

  /** The cluster to which new connections lead. */
  private volatile String cluster = OWN;

  /** The cluster IDs that the latest request has named, or null. */
  private volatile String lastCondition;

  private volatile HostResolver.Dns dns;
  private Server server;
  private Transport transport;

  @BeforeEach
  void startServer() throws IOException {
    dns = cacheEntry("127.0.0.1");
    server =
        NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addTransportFilter(
                new ServerTransportFilter() {
                  @Override
                  public Attributes transportReady(Attributes socket) {
                    return socket.toBuilder().set(SOCKET_CLUSTER, cluster).build();
                  }
                })
            .addService(
                ServerServiceDefinition.builder(LockServiceGrpc.SERVICE_NAME)
                    .addMethod(LockServiceGrpc.getGetMethod(), this::serve)
                    .build())
            .build()
            .start();
  }

  @AfterEach
  void stop() {
    server.shutdownNow();
    if (transport != null) {
      transport.close();
    }
  }

  private ServerCall.Listener<GetRequest> serve(
      ServerCall<GetRequest, GetResponse> call, Metadata request) {
    String own = call.getAttributes().get(SOCKET_CLUSTER);
    String expected = request.get(GrpcTransport.IF_CLUSTER);
    lastCondition = expected;
    Metadata headers = new Metadata();
    headers.put(GrpcTransport.CLUSTER, own);
    if (expected == null || expected.equals(own)) {
      servedBy.add(own);
      call.sendHeaders(headers);
      call.sendMessage(GetResponse.getDefaultInstance());
      call.close(Status.OK, new Metadata());
    } else {
      headers.put(GrpcTransport.OTHER_CLUSTER, "1");
      call.close(Status.UNAVAILABLE, headers);
    }
    return new ServerCall.Listener<>() {};
  }

  /** Returns lookups that behave like one entry of the JVM's cache. */
  private static HostResolver.Dns cacheEntry(String ip) throws IOException {
    InetAddress[] answer = InetAddress.getAllByName(ip);
    return host -> answer.clone();
  }

  private void connect(String host) {
    HostResolver.Dns counted =
        name -> {
          lookups.incrementAndGet();
          return dns.lookUp(name);
        };
    Credentials none = new Credentials(null, null, null, null, null);
    transport =
        new GrpcTransport(
            Address.parseList(host + ":" + server.getPort(), none).get(0),
            none,
            new HostResolver(counted, List.of(), new ClusterGuard(new AtomicReference<>())),
            new EventLoop());
  }

  /** Makes a call, and returns its error message or "served". */
  private String call() throws Exception {
    return Await.result(
        transport
            .call(
                LockServiceGrpc.getGetMethod(),
                GetRequest.getDefaultInstance(),
                Await.TIMEOUT.toNanos())
            .handle((response, error) -> error == null ? "served" : error.getMessage()));
  }

  private void passAddressOn(String host) throws Exception {
    connect(host);
    assertThat(call()).isEqualTo("served");
    cluster = OTHER;
    transport.reset();
  }

  /** Waits for refusals over several lookups, and asserts that the other cluster serves nothing. */
  private void assertStaysRefused() {
    int enough = lookups.get() + 4;
    Await.until(
        "refusals",
        () -> (call().contains(REFUSAL) && lookups.get() >= enough) || servedBy.contains(OTHER));
    assertThat(servedBy).containsOnly(OWN);
  }

  @Test
  void cachedAnswerDoesNotConfirmAnotherClusterButNewOneDoes() throws Exception {
    passAddressOn("proxy.invalid");
    assertStaysRefused();

    dns = cacheEntry("127.0.0.1");
    Await.until("the new cluster", () -> call().equals("served"));
    assertThat(servedBy).endsWith(OTHER);
  }

  @Test
  void otherClusterStaysRefusedWhileLookupsFail() throws Exception {
    passAddressOn("proxy.invalid");
    dns = FAILING;
    assertStaysRefused();
  }

  @Test
  void onlyTheFirstRequestOnNewSocketNamesTheCluster() throws Exception {
    connect("proxy.invalid");
    assertThat(call()).isEqualTo("served");
    transport.reset();
    Await.until("a new socket", () -> call().equals("served") && OWN.equals(lastCondition));

    assertThat(call()).isEqualTo("served");
    assertThat(lastCondition).isNull();
  }

  @Test
  void localhostMayChangeItsCluster() throws Exception {
    passAddressOn("localhost");
    Await.until("the new cluster", () -> call().equals("served") && servedBy.contains(OTHER));
  }

  @Test
  void newAnswerWithoutTheAddressConfirmsNothing() throws Exception {
    ClusterGuard guard = new ClusterGuard(new AtomicReference<>(OWN));
    guard.onRefused(InetAddress.getByName("127.0.0.1"), OTHER);
    guard.onAnswer(List.of(InetAddress.getByName("127.0.0.1")));
    guard.onAnswer(List.of(InetAddress.getByName("127.0.0.2")));
    assertThat(guard.expectedIds()).isEqualTo(OWN);
  }

  @Test
  void jvmCacheReturnsTheSameObject() {
    // The entry may expire between two lookups.
    Await.until(
        "a cached answer",
        () -> InetAddress.getAllByName("localhost")[0] == InetAddress.getAllByName("localhost")[0]);
  }

  @Test
  void usedAnswerIsNoFallbackBeforeTheFirstResponse() throws Exception {
    connect("proxy.invalid");
    server.shutdownNow().awaitTermination();
    assertThat(call()).isNotEqualTo("served");

    dns = FAILING;
    Await.until("the DNS error", () -> call().contains("the DNS lookup failed"));
  }
}
