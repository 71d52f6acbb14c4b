package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static redlockd.Durations.MILLISECOND;
import static redlockd.Durations.SECOND;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.concurrent.CompletableFuture;

/**
 * A gRPC channel to one proxy.
 *
 * <p>A channel that has failed or timed out is replaced. That avoids gRPC's reconnect backoff of up
 * to two minutes, drops connections that a network silently discards, and rereads the TLS files.
 */
final class GrpcTransport implements Transport {
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
  private static final long RECONNECT_INTERVAL = 100 * MILLISECOND;

  /** Extra time for the first calls of a JVM, which load and initialize gRPC's classes. */
  private static final long STARTUP_ALLOWANCE = 3 * SECOND;

  private static volatile boolean hasCompletedCall;

  private final Address address;
  private final Credentials credentials;
  private ManagedChannel channel;
  private long openedAt;
  private String token = "";
  private boolean isClosed;
  private volatile ManagedChannel timedOut;

  GrpcTransport(Address address, Credentials credentials) {
    this.address = address;
    this.credentials = credentials;
    channel = open();
  }

  private ManagedChannel open() {
    try {
      openedAt = LeaseClock.now();
      return newBuilder().directExecutor().build();
    } catch (RuntimeException e) {
      throw new InvalidException(
          "cannot use "
              + address.text()
              + ": "
              + e.getMessage()
              + "; check servers and the TLS settings");
    }
  }

  private ManagedChannelBuilder<?> newBuilder() {
    ManagedChannelBuilder<?> builder =
        Grpc.newChannelBuilder(
            address.target(),
            address.isTls() ? credentials.tls() : InsecureChannelCredentials.create());
    if (address.isTls() && credentials.serverName() != null) {
      builder.overrideAuthority(credentials.serverName());
    } else if (address.isSocket()) {
      builder.overrideAuthority("localhost");
    }
    return builder;
  }

  @Override
  public synchronized <Q, R> CompletableFuture<R> call(
      MethodDescriptor<Q, R> method, Q request, long timeout) {
    try {
      reconnectIfFailed();
      token = credentials.token();
    } catch (InvalidException e) {
      // The file may be in the middle of a rotation, so the call can be retried.
      return CompletableFuture.failedFuture(
          Status.UNAVAILABLE.withDescription(e.getMessage()).asRuntimeException());
    }
    Metadata headers = new Metadata();
    if (!token.isEmpty()) {
      headers.put(AUTHORIZATION, "Bearer " + token);
    }
    long allowed = hasCompletedCall ? timeout : timeout + STARTUP_ALLOWANCE;
    ManagedChannel used = channel;
    ClientCall<Q, R> call =
        used.newCall(method, CallOptions.DEFAULT.withDeadlineAfter(allowed, NANOSECONDS));
    CompletableFuture<R> result = new CompletableFuture<>();
    call.start(
        new ClientCall.Listener<R>() {
          private R response;

          @Override
          public void onMessage(R message) {
            response = message;
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            if (status.getCode() == Status.Code.DEADLINE_EXCEEDED) {
              timedOut = used;
            }
            if (status.isOk() && response != null) {
              hasCompletedCall = true;
              result.complete(response);
            } else {
              result.completeExceptionally(status.asRuntimeException(trailers));
            }
          }
        },
        headers);
    call.request(1);
    call.sendMessage(request);
    call.halfClose();
    result.whenComplete(
        (response, error) -> {
          if (result.isCancelled()) {
            call.cancel("cancelled by the client", null);
          }
        });
    return result;
  }

  private void reconnectIfFailed() {
    boolean hasFailed =
        timedOut == channel || channel.getState(false) == ConnectivityState.TRANSIENT_FAILURE;
    if (hasFailed && !isClosed && LeaseClock.now() - openedAt > RECONNECT_INTERVAL) {
      ManagedChannel failed = channel;
      channel = open();
      // Calls in flight continue until their deadlines.
      failed.shutdown();
    }
  }

  @Override
  public synchronized String redact(String message) {
    return token.isEmpty() ? message : message.replace(token, "***");
  }

  @Override
  public synchronized void close() {
    isClosed = true;
    channel.shutdownNow();
  }
}
