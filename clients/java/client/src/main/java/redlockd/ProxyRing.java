package redlockd;

import static redlockd.Durations.SECOND;

import com.google.protobuf.Message;
import io.grpc.MethodDescriptor;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.function.Predicate;
import java.util.function.Supplier;
import redlock.v1.Lock.ReleaseOutcome;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.ReleaseResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.LockServiceGrpc;
import redlockd.Proxy.Reply;

/** Calls that fail over between a client's proxies. Methods run on the event loop. */
final class ProxyRing {
  /** How long a call is retried while no proxy can serve it. */
  static final long RETRY_TIMEOUT = 10 * SECOND;

  final EventLoop loop;

  private final List<Proxy> proxies;
  private Proxy preferred;
  private volatile boolean isClosed;

  ProxyRing(EventLoop loop, List<Proxy> proxies) {
    this.loop = loop;
    this.proxies = proxies;
    for (int i = 0; i < proxies.size(); i++) {
      proxies.get(i).next = proxies.get((i + 1) % proxies.size());
    }
    preferred = proxies.get(0);
  }

  /** Returns the proxy that new requests try first. */
  Proxy preferred() {
    return preferred;
  }

  /** Makes new requests skip a proxy that has failed, and returns the proxy after it. */
  Proxy skip(Proxy failed) {
    if (preferred == failed) {
      preferred = failed.next;
    }
    return failed.next;
  }

  /** Sends a request until a response satisfies {@code hasOutcome}, or for the retry timeout. */
  <Q extends Message, R> CompletableFuture<Reply<R>> call(
      MethodDescriptor<Q, R> method, Q request, Predicate<R> hasOutcome) {
    return call(preferred, method, () -> request, hasOutcome);
  }

  /** Works like the other {@code call}, with a first proxy and a new request for each attempt. */
  <Q extends Message, R> CompletableFuture<Reply<R>> call(
      Proxy first, MethodDescriptor<Q, R> method, Supplier<Q> request, Predicate<R> hasOutcome) {
    long deadline = LeaseClock.now() + RETRY_TIMEOUT;
    return new RetriedCall<>(proxy -> proxy.call(method, request.get()), hasOutcome, deadline)
        .send(first);
  }

  /**
   * Works like {@code call}, but fails after the first attempt that may have taken effect. The
   * proxy of that attempt stays the preferred one.
   */
  <Q extends Message, R> CompletableFuture<Reply<R>> callAtMostOnce(
      MethodDescriptor<Q, R> method, Q request, Predicate<R> hasOutcome) {
    long deadline = LeaseClock.now() + RETRY_TIMEOUT;
    RetriedCall<R> call = new RetriedCall<>(to -> to.call(method, request), hasOutcome, deadline);
    call.isRepeatable = false;
    return call.send(preferred);
  }

  CompletableFuture<Reply<RenewResponse>> renew(RenewRequest request) {
    return call(
        LockServiceGrpc.getRenewMethod(),
        request,
        response -> response.hasRenewed() || response.hasLost());
  }

  /** Releases a lease that no caller has received. */
  CompletableFuture<Boolean> discard(Proxy first, String name, String lockId, long expiry) {
    return release(first, name, lockId, expiry, 0, 0);
  }

  /**
   * Releases a lease, and keeps its lock unavailable until the time {@code holdEnd}. Retries until
   * both {@code expiry} and {@code storedUntil} have passed. The result is false if the lease had
   * already ended.
   */
  CompletableFuture<Boolean> release(
      Proxy first, String name, String lockId, long expiry, long storedUntil, long holdEnd) {
    long start = LeaseClock.now();
    Supplier<ReleaseRequest> request =
        () -> {
          ReleaseRequest.Builder builder = ReleaseRequest.newBuilder().setLockId(lockId);
          long keepFor = holdEnd - LeaseClock.now();
          return (keepFor > 0 ? builder.setKeepFor(Durations.proto(keepFor)) : builder).build();
        };
    // Release an expired lease too, because a renewal whose response was lost may have extended it.
    RetriedCall<ReleaseResponse> call =
        new RetriedCall<>(
            proxy -> proxy.release(name, request.get()),
            response ->
                isReleased(response)
                    || response.getOutcome() == ReleaseOutcome.RELEASE_OUTCOME_NOT_HELD,
            Math.max(Math.max(expiry, storedUntil), start + Proxy.CALL_TIMEOUT));
    return call.send(first)
        .thenApply(
            reply -> {
              // The work finished under the lock even if the lease expired during the release, or
              // if an attempt whose response was lost has released it.
              boolean endedLater = LeaseClock.now() >= expiry || call.isInDoubt;
              return isReleased(reply.response()) || (start < expiry && endedLater);
            });
  }

  private static boolean isReleased(ReleaseResponse response) {
    return response.getOutcome() == ReleaseOutcome.RELEASE_OUTCOME_RELEASED;
  }

  boolean isClosed() {
    return isClosed;
  }

  /** Closes all connections, and ends all retries and threads. May be called from any thread. */
  void close() {
    isClosed = true;
    proxies.forEach(Proxy::close);
    loop.stopIdleThreads();
  }

  /** One request that is sent to each proxy in turn until its deadline. */
  private final class RetriedCall<R> {
    private final Function<Proxy, CompletableFuture<Reply<R>>> attempt;
    private final Predicate<R> hasOutcome;
    private final long deadline;
    private final ProxyErrors errors = new ProxyErrors();
    private final CompletableFuture<Reply<R>> result = new CompletableFuture<>();

    /** Whether to retry after an attempt that may have taken effect. */
    private boolean isRepeatable = true;

    /** Whether an attempt that failed may have taken effect. */
    private boolean isInDoubt;

    RetriedCall(
        Function<Proxy, CompletableFuture<Reply<R>>> attempt,
        Predicate<R> hasOutcome,
        long deadline) {
      this.attempt = attempt;
      this.hasOutcome = hasOutcome;
      this.deadline = deadline;
    }

    CompletableFuture<Reply<R>> send(Proxy proxy) {
      attempt
          .apply(proxy)
          .whenComplete(
              (reply, error) -> {
                if (error == null && hasOutcome.test(reply.response())) {
                  result.complete(reply);
                } else if (error == null) {
                  retry(proxy, proxy.unavailable("the response has no outcome"));
                } else if (error instanceof UnavailableException failure) {
                  retry(proxy, failure);
                } else {
                  result.completeExceptionally(error);
                }
              });
      return result;
    }

    private void retry(Proxy failed, UnavailableException error) {
      isInDoubt |= !error.hadNoEffect;
      long delay = errors.add(failed, error);
      if (!error.hadNoEffect && !isRepeatable) {
        result.completeExceptionally(error);
        return;
      }

      Proxy next = skip(failed);
      if (isClosed) {
        result.completeExceptionally(UnavailableException.closed());
      } else if (LeaseClock.now() + delay >= deadline) {
        result.completeExceptionally(new UnavailableException(errors.toString()));
      } else {
        loop.executeAfter(delay, () -> send(next));
      }
    }
  }
}
