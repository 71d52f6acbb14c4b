package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Durations.MILLISECOND;

import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.net.InetSocketAddress;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import redlock.v1.CallBatchServiceGrpc;
import redlock.v1.Lock.CallBatchRequest;
import redlock.v1.Lock.CallBatchResponse;

/** CallBatch requests on real connections. */
class CallBatchTransportTest {
  private static final long TIMEOUT = Await.TIMEOUT.toNanos();

  private static CompletableFuture<CallBatchResponse> acquire(
      Transport transport, String... names) {
    CallBatchRequest.Builder batch = CallBatchRequest.newBuilder();
    for (String name : names) {
      batch.addCallsBuilder().getAcquireBuilder().setName(name);
    }
    return transport.call(CallBatchServiceGrpc.getCallBatchMethod(), batch.build(), TIMEOUT);
  }

  @Test
  void batchNamesOneGroupAndAnEarlierDeadline() throws Exception {
    CompletableFuture<Metadata> received = new CompletableFuture<>();
    ServerServiceDefinition service =
        ServerServiceDefinition.builder(CallBatchServiceGrpc.SERVICE_NAME)
            .addMethod(
                CallBatchServiceGrpc.getCallBatchMethod(),
                (_, headers) -> {
                  received.complete(headers);
                  return new ServerCall.Listener<>() {};
                })
            .build();
    Server server =
        NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(service)
            .build()
            .start();
    Transport transport = TestCluster.transport("127.0.0.1:" + server.getPort());
    try {
      acquire(transport, "a");

      Metadata headers = Await.result(received);
      assertThat(header(headers, "redlock-single-group")).isEqualTo("1");
      assertThat(header(headers, "grpc-timeout")).isEqualTo(TIMEOUT / MILLISECOND - 200 + "m");
    } finally {
      transport.close();
      server.shutdownNow();
    }
  }

  private static String header(Metadata headers, String name) {
    return headers.get(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER));
  }

  @Test
  void proxyAnswersEachCall() throws Exception {
    Transport transport = TestCluster.transport();
    try {
      CallBatchResponse response = Await.result(acquire(transport, TestCluster.uniqueName(), ""));

      assertThat(response.getResults(0).getAcquire().hasGranted()).isTrue();
      assertThat(response.getResults(1).getFailed().getField()).isEqualTo("name");
    } finally {
      transport.close();
    }
  }
}
