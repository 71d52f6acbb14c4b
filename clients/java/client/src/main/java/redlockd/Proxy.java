package redlockd;

import static redlockd.Durations.SECOND;

import com.google.protobuf.Any;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.Int32Value;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.protobuf.StringValue;
import com.google.rpc.BadRequest;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.protobuf.StatusProto;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.AcquireResponse;
import redlock.v1.Lock.Call;
import redlock.v1.Lock.CallBatchRequest;
import redlock.v1.Lock.CallFailed;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.ReleaseResponse;
import redlock.v1.Lock.RenewBatchRequest;
import redlock.v1.Lock.RenewFailed;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.TokenRequirement;
import redlock.v1.LockServiceGrpc;

/** Calls to one proxy, without retries. Methods and their futures run on the event loop. */
final class Proxy {
  /** The timeout of a call that does not wait for a lock, and the interval of health checks. */
  static final long CALL_TIMEOUT = 2 * SECOND;

  /** The description that grpc-java gives to HTTP rejections without a specific gRPC code. */
  private static final Pattern HTTP_REJECTION =
      Pattern.compile("HTTP status code (400|405|413|501)\\b");

  /** The health status of a proxy that has no quorum or is shutting down. */
  private static final int NOT_SERVING = 2;

  /** The standard health check, whose messages have the same encoding as these wrappers. */
  static final MethodDescriptor<StringValue, Int32Value> HEALTH_CHECK =
      MethodDescriptor.newBuilder(
              ProtoUtils.marshaller(StringValue.getDefaultInstance()),
              ProtoUtils.marshaller(Int32Value.getDefaultInstance()))
          .setType(MethodDescriptor.MethodType.UNARY)
          .setFullMethodName("grpc.health.v1.Health/Check")
          .build();

  /** A response, its sender, and the time just before the request was sent. */
  record Reply<R>(R response, Proxy proxy, long sentAt) {
    /** Returns the expiry time that the response's durations describe. */
    long expiry(com.google.protobuf.Duration servedFor, com.google.protobuf.Duration validity) {
      return sentAt + Durations.nanos(servedFor) + Durations.nanos(validity);
    }
  }

  /** The error of a batch that the proxy or a gateway does not accept. None of its calls ran. */
  static final class BatchRejectedException extends RuntimeException {
    private static final long serialVersionUID = 1;

    /** The routing prefixes of a batch that spans node groups, one per line, or else empty. */
    final String mixedPrefixes;

    BatchRejectedException(String mixedPrefixes) {
      this.mixedPrefixes = mixedPrefixes;
    }
  }

  /** The proxy to try if this one fails. The proxies form a ring. */
  Proxy next = this;

  final BatchPolicy renewalBatches = new BatchPolicy();
  final BatchPolicy callBatches = new BatchPolicy();
  final CallLanes lanes;

  private final String address;
  private final EventLoop loop;
  private final Transport calls;

  /** A separate connection for waiters, so that they cannot use up the streams for releases. */
  private final Transport waits;

  /** A separate connection for renewals, so that they never queue behind other calls. */
  private final Transport renewals;

  private final Set<CompletableFuture<?>> waiters = new HashSet<>();
  private Future<?> nextHealthCheck;

  Proxy(String address, EventLoop loop, Supplier<Transport> connect) {
    this.address = address;
    this.loop = loop;
    calls = connect.get();
    waits = connect.get();
    renewals = connect.get();
    lanes = new CallLanes(() -> new CallBatcher(this, loop));
  }

  /**
   * Starts a request that does not wait for a lock. It fails with a {@link RedlockdException}. A
   * batch can also fail with a {@link BatchRejectedException}.
   */
  <Q extends Message, R> CompletableFuture<Reply<R>> call(
      MethodDescriptor<Q, R> method, Q request) {
    CompletableFuture<Reply<R>> reply = new CompletableFuture<>();
    if (request instanceof AcquireRequest acquire) {
      lanes.find(acquire.getName()).acquires().queue.add(reply, () -> send(method, request, reply));
    } else {
      send(method, request, reply);
    }
    return reply;
  }

  /** Starts to release a lease of the named lock, in a batch if possible. */
  CompletableFuture<Reply<ReleaseResponse>> release(String name, ReleaseRequest request) {
    BatchedCall<ReleaseRequest, ReleaseResponse> call = BatchedCall.of(request);
    lanes.find(name).releases().add(call);
    return call;
  }

  private static boolean isRenewal(Message request) {
    return request instanceof RenewRequest || request instanceof RenewBatchRequest;
  }

  /**
   * Starts an Acquire call. A waiting call fails early if the proxy fails a health check. A first
   * attempt without a wait is a {@link BatchedCall}.
   */
  CompletableFuture<Reply<AcquireResponse>> acquire(AcquireRequest request) {
    long wait = Durations.nanos(request.getWait());
    if (wait == 0 && request.getAttempt() == 1) {
      BatchedCall<AcquireRequest, AcquireResponse> call = BatchedCall.of(request);
      lanes.find(request.getName()).acquires().add(call);
      return call;
    }
    if (wait == 0) {
      return call(LockServiceGrpc.getAcquireMethod(), request);
    }
    CompletableFuture<Reply<AcquireResponse>> reply = new CompletableFuture<>();
    send(waits, LockServiceGrpc.getAcquireMethod(), request, wait + CALL_TIMEOUT, reply);
    if (waiters.isEmpty()) {
      nextHealthCheck = loop.schedule(CALL_TIMEOUT, this::checkHealth);
    }
    waiters.add(reply);
    reply.whenComplete(
        (result, error) -> {
          waiters.remove(reply);
          if (waiters.isEmpty()) {
            nextHealthCheck.cancel(false);
          }
        });
    return reply;
  }

  private void checkHealth() {
    nextHealthCheck = loop.schedule(CALL_TIMEOUT, this::checkHealth);
    List<CompletableFuture<?>> affected = List.copyOf(waiters);
    requestHealth()
        .whenComplete(
            (reply, error) -> {
              if (error instanceof UnavailableException failure && !failure.isFromProxy) {
                // The retries start at once, so the old requests must not arrive after an outage.
                waits.reset();
                affected.forEach(waiter -> waiter.completeExceptionally(failure));
              } else if (error == null && !isServing(reply)) {
                failIfAnotherServes(affected);
              }
            });
  }

  private void failIfAnotherServes(List<CompletableFuture<?>> affected) {
    UnavailableException failure = unavailable("the proxy has no quorum or is shutting down");
    for (Proxy other = next; other != this; other = other.next) {
      other
          .requestHealth()
          .thenAccept(
              reply -> {
                if (isServing(reply)) {
                  affected.forEach(waiter -> waiter.completeExceptionally(failure));
                }
              });
    }
  }

  private CompletableFuture<Reply<Int32Value>> requestHealth() {
    return call(HEALTH_CHECK, StringValue.of(LockServiceGrpc.SERVICE_NAME));
  }

  private static boolean isServing(Reply<Int32Value> health) {
    return health.response().getValue() != NOT_SERVING;
  }

  /** Sends a request that does not wait for a lock at once, and completes {@code reply}. */
  <Q extends Message, R> void send(
      MethodDescriptor<Q, R> method, Q request, CompletableFuture<Reply<R>> reply) {
    send(isRenewal(request) ? renewals : calls, method, request, CALL_TIMEOUT, reply);
  }

  private <Q extends Message, R> void send(
      Transport transport,
      MethodDescriptor<Q, R> method,
      Q request,
      long timeout,
      CompletableFuture<Reply<R>> reply) {
    Executor completer = isRenewal(request) ? task -> loop.schedule(0, task) : loop;
    long sentAt = LeaseClock.now();
    try {
      CompletableFuture<R> call = transport.call(method, request, timeout);
      call.whenComplete(
          (response, error) ->
              completer.execute(
                  () -> {
                    if (error == null) {
                      reply.complete(new Reply<>(response, this, sentAt));
                    } else if (isBatch(request) && isRejection(error)) {
                      reply.completeExceptionally(new BatchRejectedException(mixedPrefixes(error)));
                    } else {
                      RedlockdException failure = convert(error, transport, request);
                      markSuspects(Status.fromThrowable(error), failure, transport);
                      reply.completeExceptionally(failure);
                    }
                  }));
      reply.whenComplete((result, error) -> call.cancel(false));
    } catch (RuntimeException e) {
      loop.execute(() -> reply.completeExceptionally(convert(e, transport, request)));
    }
  }

  /** Marks the connections that a failed call on {@code used} makes suspect. */
  private void markSuspects(Status status, RedlockdException failure, Transport used) {
    boolean isFromProxy = failure instanceof UnavailableException cause && cause.isFromProxy;
    if (status.getCode() == Status.Code.DEADLINE_EXCEEDED) {
      calls.markSuspect();
      waits.markSuspect();
      renewals.markSuspect();
    } else if (status.getCode() == Status.Code.UNAVAILABLE && isFromProxy) {
      used.markSuspect();
    }
  }

  /** Makes the next renewal try a new connection. */
  void onRenewalOverdue() {
    renewals.markSuspect();
  }

  private static boolean isBatch(Message request) {
    return request instanceof RenewBatchRequest || request instanceof CallBatchRequest;
  }

  /** Returns whether a batch as such was refused, so that a retry is futile. */
  private static boolean isRejection(Throwable error) {
    Status status = Status.fromThrowable(error);
    return switch (status.getCode()) {
      case UNIMPLEMENTED, PERMISSION_DENIED, INVALID_ARGUMENT, FAILED_PRECONDITION -> true;
      default -> HTTP_REJECTION.matcher(String.valueOf(status.getDescription())).lookingAt();
    };
  }

  private static String mixedPrefixes(Throwable error) {
    List<Any> details = details(Status.fromThrowable(error), Status.trailersFromThrowable(error));
    ErrorInfo info = find(details, ErrorInfo.getDefaultInstance());
    return info.getReason().equals("MIXED_GROUPS") ? info.getMetadataOrDefault("prefixes", "") : "";
  }

  /** Returns the error that a call which failed in a batch would have had by itself. */
  RedlockdException toError(CallFailed failed, CallBatchRequest batch) {
    BadRequest.Builder invalid = BadRequest.newBuilder();
    invalid.addFieldViolationsBuilder().setField(failed.getField());
    RetryInfo retry = RetryInfo.newBuilder().setRetryDelay(failed.getRetryAfter()).build();
    Status status = Status.fromCodeValue(failed.getCode());
    Throwable error =
        StatusProto.toStatusRuntimeException(
            com.google.rpc.Status.newBuilder()
                .setCode(status.getCode().value())
                .setMessage(failed.getMessage())
                .addDetails(Any.pack(invalid.build()))
                .addDetails(Any.pack(retry))
                .build());
    RedlockdException failure = convert(error, calls, batch);
    markSuspects(status, failure, calls);
    return failure;
  }

  /** Returns the error that a Renew call would have had for a renewal that failed in a batch. */
  RedlockdException toError(RenewFailed failed, RenewRequest request) {
    Status status = Status.fromCodeValue(failed.getCode()).withDescription(failed.getMessage());
    if (status.getCode() == Status.Code.UNAVAILABLE) {
      renewals.markSuspect();
    }
    return convert(status.asRuntimeException(), renewals, request);
  }

  /** Converts a gRPC error, and redacts any secret that the server has echoed. */
  private RedlockdException convert(Throwable error, Transport transport, Message request) {
    Status status = Status.fromThrowable(error);
    String text = describe(status);
    FieldDescriptor lockId = request.getDescriptorForType().findFieldByName("lock_id");
    if (lockId != null && request.hasField(lockId)) {
      text = text.replace((String) request.getField(lockId), "***");
    }
    if (request instanceof RenewBatchRequest batch) {
      for (RenewRequest renewal : batch.getRenewalsList()) {
        text = text.replace(renewal.getLockId(), "***");
      }
    }
    if (request instanceof CallBatchRequest batch) {
      for (Call call : batch.getCallsList()) {
        text = call.hasRelease() ? text.replace(call.getRelease().getLockId(), "***") : text;
      }
    }
    text = transport.redact(text);
    text = text.replace(TokenRequirement.TOKEN_REQUIREMENT_BEST_EFFORT.name(), "bestEffortToken");
    List<Any> details = details(status, Status.trailersFromThrowable(error));
    boolean hadNoEffect = hadNoEffect(error, status);
    return switch (status.getCode()) {
      case INVALID_ARGUMENT, FAILED_PRECONDITION -> {
        BadRequest bad = find(details, BadRequest.getDefaultInstance());
        boolean hasField = bad.getFieldViolationsCount() > 0;
        yield new InvalidException(text, hasField ? bad.getFieldViolations(0).getField() : "");
      }
      case UNAUTHENTICATED, PERMISSION_DENIED -> new NotAllowedException(text);
      case DEADLINE_EXCEEDED ->
          new UnavailableException(address + ": the request timed out", false, hadNoEffect, 0);
      default -> {
        // A load balancer that routes only the lock service rejects health checks as unimplemented.
        boolean isFromProxy = !details.isEmpty() || status.getCode() == Status.Code.UNIMPLEMENTED;
        long delay = Durations.nanos(find(details, RetryInfo.getDefaultInstance()).getRetryDelay());
        yield new UnavailableException(address + ": " + text, isFromProxy, hadNoEffect, delay);
      }
    };
  }

  /** Returns whether a request was never sent, or a proxy or a gateway was too busy to run it. */
  private static boolean hadNoEffect(Throwable error, Status status) {
    Throwable cause = error instanceof CompletionException ? error.getCause() : error;
    return cause instanceof Transport.NotSentException
        || status.getCode() == Status.Code.RESOURCE_EXHAUSTED
        || String.valueOf(status.getDescription()).startsWith("HTTP status code 429");
  }

  /** Returns a status's message. For a connection error, only the root cause is informative. */
  private static String describe(Status status) {
    Throwable cause = status.getCause();
    if (cause == null) {
      return Objects.requireNonNullElse(status.getDescription(), status.getCode().name());
    }
    while (cause.getCause() != null) {
      cause = cause.getCause();
    }
    return Objects.requireNonNullElse(cause.getMessage(), cause.toString());
  }

  private static List<Any> details(Status status, Metadata trailers) {
    try {
      return StatusProto.fromStatusAndTrailers(status, trailers).getDetailsList();
    } catch (IllegalArgumentException e) {
      return List.of();
    }
  }

  /** Returns the error detail that has the type of {@code empty}, or else {@code empty}. */
  private static <T extends Message> T find(List<Any> details, T empty) {
    try {
      for (Any detail : details) {
        if (detail.isSameTypeAs(empty)) {
          return detail.unpackSameTypeAs(empty);
        }
      }
      return empty;
    } catch (InvalidProtocolBufferException e) {
      return empty;
    }
  }

  UnavailableException unavailable(String problem) {
    return new UnavailableException(address + ": " + problem);
  }

  void close() {
    calls.close();
    waits.close();
    renewals.close();
  }
}
