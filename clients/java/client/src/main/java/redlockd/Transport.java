package redlockd;

import io.grpc.MethodDescriptor;
import java.util.concurrent.CompletableFuture;

/** A connection to one proxy, or a substitute for one. */
interface Transport {
  /**
   * Starts a unary call with a timeout in nanoseconds. The future fails with a gRPC status
   * exception. Cancelling the future cancels the call.
   */
  <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, long timeout);

  /** Closes the connection. Later calls fail. */
  default void close() {}

  /** Removes the connection's own secrets from an error message. */
  default String redact(String message) {
    return message;
  }
}
