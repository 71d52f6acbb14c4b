package redlockd;

import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.util.concurrent.CompletableFuture;

/** A connection to one proxy, or a substitute for one. */
interface Transport {
  /** The failure of a call whose request never left the client, or reached another cluster. */
  final class NotSentException extends StatusRuntimeException {
    private static final long serialVersionUID = 1;

    NotSentException(Status status) {
      super(status);
    }
  }

  /**
   * Starts a unary call with a timeout in nanoseconds. The future fails with a gRPC status
   * exception. Cancelling the future cancels the call.
   */
  <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request, long timeout);

  /** Makes later calls try a new connection, because the proxy is unavailable or slow. */
  default void markSuspect() {}

  /** Resets the connection, so that no request on it can arrive later. Later calls reconnect. */
  default void reset() {}

  /** Closes the connection. Later calls fail. */
  default void close() {}

  /** Removes the connection's own secrets from an error message. */
  default String redact(String message) {
    return message;
  }
}
