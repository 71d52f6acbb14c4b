package redlockd;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static redlockd.Durations.FOREVER;

import com.google.protobuf.Int32Value;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.CallBatchRequest;
import redlock.v1.Lock.CheckRequest;
import redlock.v1.Lock.GetRequest;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.RenewBatchRequest;
import redlock.v1.Lock.RenewBatchResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.Operator.RevokeRequest;

/** The proxy behind {@link InMemoryLocks}, which passes each request to its table or its queue. */
final class InMemoryProxy implements Transport {
  private final InMemoryLimits limits;
  private final InMemoryTable table;
  private final InMemoryQueue queue;
  private boolean isAvailable = true;

  /** The pending call of {@link #serveWaiters}. */
  private CompletableFuture<Void> timer = new CompletableFuture<>();

  InMemoryProxy(Duration maxTtl) {
    limits = new InMemoryLimits(Durations.nanos(maxTtl));
    table = new InMemoryTable(limits.maxTtl());
    queue = new InMemoryQueue(table);
  }

  @Override
  @SuppressWarnings("unchecked") // Each request type has one response type.
  public synchronized <Q, R> CompletableFuture<R> call(
      MethodDescriptor<Q, R> method, Q request, long timeout) {
    if (!isAvailable) {
      return CompletableFuture.failedFuture(outage());
    }
    table.removeExpired();
    try {
      if (request instanceof AcquireRequest acquire) {
        limits.check(acquire);
        return (CompletableFuture<R>) queue.add(acquire);
      }
      return CompletableFuture.completedFuture((R) respond(request));
    } catch (StatusRuntimeException e) {
      return CompletableFuture.failedFuture(e);
    } finally {
      serveWaiters();
    }
  }

  private static StatusRuntimeException outage() {
    return new NotSentException(Status.UNAVAILABLE.withDescription("the test simulates an outage"));
  }

  private Object respond(Object request) {
    return switch (request) {
      case RenewRequest renew -> table.renew(renew);
      case RenewBatchRequest batch -> renewBatch(batch);
      case ReleaseRequest release -> table.release(release);
      // The client then sends single calls, which cost no more here.
      case CallBatchRequest _ -> throw Status.UNIMPLEMENTED.asRuntimeException();
      case CheckRequest check -> table.check(check.getLockId());
      case GetRequest get -> table.get(get.getName());
      case RevokeRequest revoke -> table.revoke(revoke);
      default -> Int32Value.getDefaultInstance();
    };
  }

  private RenewBatchResponse renewBatch(RenewBatchRequest request) {
    RenewBatchResponse.Builder batch = RenewBatchResponse.newBuilder();
    for (RenewRequest renewal : request.getRenewalsList()) {
      RenewResponse response = table.renew(renewal);
      if (response.hasRenewed()) {
        batch.addResultsBuilder().setRenewed(response.getRenewed());
      } else {
        batch.addResultsBuilder().setLost(response.getLost());
      }
    }
    return batch.build();
  }

  /** Responds to the waiters that can get their lock or have timed out. */
  synchronized void serveWaiters() {
    table.removeExpired();
    long next = queue.serve();
    timer.cancel(false);
    if (next < FOREVER) {
      timer = new CompletableFuture<>();
      timer.thenRun(this::serveWaiters);
      timer.completeOnTimeout(null, next - LeaseClock.now(), NANOSECONDS);
    }
  }

  /** Removes like {@link #remove}, and locks the name for another owner in the same step. */
  synchronized List<String> hold(String name, String owner) {
    List<String> lockIds = table.remove(name);
    table.hold(name, owner);
    return lockIds;
  }

  /** Removes the entries that cover a name, without serving waiters. Returns their lock IDs. */
  synchronized List<String> remove(String name) {
    return table.remove(name);
  }

  synchronized boolean isLocked(String name) {
    table.removeExpired();
    return table.covers(name);
  }

  synchronized int waiters() {
    return queue.size();
  }

  synchronized void setCounterAvailable(boolean value) {
    table.isCounterAvailable = value;
  }

  synchronized void setAvailable(boolean value) {
    isAvailable = value;
    if (!isAvailable) {
      queue.failAll(outage());
      serveWaiters();
    }
  }
}
