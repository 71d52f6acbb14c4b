package redlockd;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.stream.Stream;
import redlock.v1.Operator.RevokeRequest;
import redlock.v1.Operator.RevokeResponse;
import redlock.v1.Operator.RevokedHolder;
import redlock.v1.OperatorServiceGrpc;
import redlockd.Proxy.Reply;

/**
 * The Revoke calls that free a lock by its name. Any request can arrive late, so only one that
 * names its lease may free the lock. Methods run on the event loop.
 */
record ForcedRelease(ProxyRing ring, String name) {
  /** A lease ID that matches no lease. */
  static final String NO_LEASE = "0000000000000000";

  /** Frees the lock. The result is false if it was not held. */
  CompletableFuture<Boolean> start() {
    return deleteGuards()
        .thenCompose(_ -> sendOnce(request().build()))
        .thenCompose(reply -> deleteAll(revokedLeases(reply.response())))
        .whenComplete(
            (wasHeld, error) -> {
              if (cause(error) instanceof UnavailableException) {
                // A later call must not go to the same faulty proxy.
                ring.skip(ring.preferred());
              }
            });
  }

  /**
   * Deletes the guards of a long hold, which block a name without being a lease. The proxy does
   * that even if it then reports no quorum.
   */
  private CompletableFuture<Void> deleteGuards() {
    return ignoreOtherHolder(sendOnce(deletion(NO_LEASE)))
        .exceptionallyCompose(
            error ->
                cause(error) instanceof UnavailableException failure && failure.isFromProxy
                    ? CompletableFuture.completedFuture(null)
                    : CompletableFuture.failedFuture(error));
  }

  private CompletableFuture<Boolean> deleteAll(List<String> leases) {
    CompletableFuture<Void> deleted = CompletableFuture.completedFuture(null);
    for (String lease : leases) {
      deleted = deleted.thenCompose(_ -> ignoreOtherHolder(send(deletion(lease))));
    }
    return deleted.thenApply(_ -> !leases.isEmpty());
  }

  /** Ignores the rejection of a deletion because another lease holds the lock. */
  private static CompletableFuture<Void> ignoreOtherHolder(CompletableFuture<?> deletion) {
    return deletion
        .thenAccept(response -> {})
        .exceptionallyCompose(
            error ->
                cause(error) instanceof InvalidException
                    ? CompletableFuture.completedFuture(null)
                    : CompletableFuture.failedFuture(error));
  }

  private RevokeRequest.Builder request() {
    return RevokeRequest.newBuilder().setName(name).setReason("released by name");
  }

  private RevokeRequest deletion(String lease) {
    return request().setIfLease(lease).setNow(true).build();
  }

  private CompletableFuture<Reply<RevokeResponse>> send(RevokeRequest request) {
    return ring.call(OperatorServiceGrpc.getRevokeMethod(), request, ForcedRelease::hasOutcome);
  }

  /** Sends a request that names no lease, so that a copy could act on the next holder. */
  private CompletableFuture<Reply<RevokeResponse>> sendOnce(RevokeRequest request) {
    return ring.callAtMostOnce(
        OperatorServiceGrpc.getRevokeMethod(), request, ForcedRelease::hasOutcome);
  }

  /** Returns whether the response is complete. An empty lease ID would match any lease. */
  private static boolean hasOutcome(RevokeResponse response) {
    return response.getOutcomeCase() != RevokeResponse.OutcomeCase.OUTCOME_NOT_SET
        && !revokedLeases(response).contains("");
  }

  private static List<String> revokedLeases(RevokeResponse response) {
    if (!response.hasEnding()) {
      return List.of();
    }
    Stream<String> others = response.getOthersList().stream().map(RevokedHolder::getLease);
    return Stream.concat(others, Stream.of(response.getEnding().getLease())).toList();
  }

  private static Throwable cause(Throwable error) {
    return error instanceof CompletionException ? error.getCause() : error;
  }
}
