package redlockd;

import com.google.protobuf.Any;
import com.google.rpc.BadRequest;
import com.google.rpc.Code;
import com.google.rpc.RetryInfo;
import com.google.rpc.Status;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.StatusProto;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.BiFunction;
import java.util.function.Function;
import java.util.function.Predicate;

/** A proxy that records its requests, and lets a test replace or drop responses. */
final class ScriptedProxy implements Transport {
  /** Returns the error for a request, or null to process the request. */
  volatile Function<Object, Throwable> reject = request -> null;

  /** Returns the response to a request that must not take effect, or null to process it. */
  volatile Function<Object, Object> respond = request -> null;

  /** Selects the requests that take effect but get no response. */
  volatile Predicate<Object> dropResponse = request -> false;

  /** Returns the response that the client gets for a request and the real response. */
  volatile BiFunction<Object, Object, CompletableFuture<?>> rewrite =
      (request, response) -> CompletableFuture.completedFuture(response);

  private final Transport locks;
  private final List<Object> requests = new CopyOnWriteArrayList<>();

  ScriptedProxy(Transport locks) {
    this.locks = locks;
  }

  @Override
  public <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, long timeout) {
    Object canned = respond.apply(request);
    if (canned != null) {
      requests.add(request);
      return rewritten(request, canned);
    }
    Throwable error = reject.apply(request);
    CompletableFuture<R> response =
        error == null
            ? locks.call(method, request, timeout).thenCompose(real -> rewritten(request, real))
            : CompletableFuture.failedFuture(error);
    requests.add(request);
    return dropResponse.test(request) ? new CompletableFuture<>() : response;
  }

  @Override
  public void close() {
    locks.close();
  }

  @SuppressWarnings("unchecked") // Tests replace a response with one of the same type.
  private <R> CompletableFuture<R> rewritten(Object request, Object response) {
    return (CompletableFuture<R>) rewrite.apply(request, response);
  }

  <T> List<T> requests(Class<T> type) {
    return requests.stream().filter(type::isInstance).map(type::cast).toList();
  }

  static Throwable noQuorum() {
    return error(Code.UNAVAILABLE, "no quorum", Any.pack(RetryInfo.getDefaultInstance()));
  }

  static Throwable brokenConnection() {
    return io.grpc.Status.UNAVAILABLE.withDescription("connection reset").asRuntimeException();
  }

  static Throwable invalid(String field) {
    BadRequest.Builder detail = BadRequest.newBuilder();
    detail.addFieldViolationsBuilder().setField(field);
    return error(Code.INVALID_ARGUMENT, field + ": out of range", Any.pack(detail.build()));
  }

  private static Throwable error(Code code, String message, Any detail) {
    return StatusProto.toStatusRuntimeException(
        Status.newBuilder()
            .setCode(code.getNumber())
            .setMessage(message)
            .addDetails(detail)
            .build());
  }
}
