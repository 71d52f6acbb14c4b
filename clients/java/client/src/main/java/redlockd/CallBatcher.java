package redlockd;

import com.google.protobuf.CodedOutputStream;
import java.util.ArrayList;
import java.util.List;
import redlock.v1.CallBatchServiceGrpc;
import redlock.v1.Lock.CallBatchRequest;
import redlock.v1.Lock.CallBatchResponse;
import redlock.v1.Lock.CallResult;
import redlockd.Proxy.BatchRejectedException;
import redlockd.Proxy.Reply;

/**
 * The calls of one kind and one lane, which share a CallBatch request if they are ready at the same
 * moment. Methods run on the event loop.
 *
 * <p>A batch is sent once the tasks that were in the event loop's backlog at its first call have
 * run. It waits neither for a timer nor for another batch. Acquires and releases never share a
 * batch, because only an unanswered acquire resets the connection.
 */
final class CallBatcher {
  /** The limit on the calls in flight, which also counts those that are never batched. */
  final CallQueue queue = new CallQueue();

  private final Proxy proxy;
  private final EventLoop loop;
  private List<BatchedCall<?, ?>> unsent = new ArrayList<>();
  private int unsentBytes;

  CallBatcher(Proxy proxy, EventLoop loop) {
    this.proxy = proxy;
    this.loop = loop;
  }

  void add(BatchedCall<?, ?> call) {
    queue.add(call, () -> join(call));
  }

  private void join(BatchedCall<?, ?> call) {
    if (!proxy.callBatches.isAllowed(LeaseClock.now())) {
      call.sendSingly(proxy);
      return;
    }

    int bytes =
        CodedOutputStream.computeMessageSize(CallBatchRequest.CALLS_FIELD_NUMBER, call.entry);
    if (!BatchPolicy.fits(unsent.size() + 1, unsentBytes + bytes)) {
      flush();
    }
    if (unsent.isEmpty()) {
      loop.execute(this::flush);
    }
    unsent.add(call);
    unsentBytes += bytes;
  }

  private void flush() {
    List<BatchedCall<?, ?>> calls = unsent;
    unsent = new ArrayList<>();
    unsentBytes = 0;
    calls.removeIf(BatchedCall::isDone);
    if (calls.size() > 1) {
      send(calls);
    } else {
      calls.forEach(call -> call.sendSingly(proxy));
    }
  }

  private void send(List<BatchedCall<?, ?>> calls) {
    CallBatchRequest.Builder builder = CallBatchRequest.newBuilder();
    for (BatchedCall<?, ?> call : calls) {
      call.enterBatch();
      builder.addCalls(call.entry);
    }

    CallBatchRequest request = builder.build();
    proxy
        .call(CallBatchServiceGrpc.getCallBatchMethod(), request)
        .whenComplete(
            (reply, error) -> {
              if (error instanceof BatchRejectedException rejection) {
                onRejected(calls, rejection);
              } else if (error instanceof RedlockdException failure) {
                failAll(calls, failure);
              } else {
                deliver(calls, request, reply);
              }
            });
  }

  private void onRejected(List<BatchedCall<?, ?>> calls, BatchRejectedException rejection) {
    if (rejection.mixedPrefixes.isEmpty()) {
      proxy.callBatches.suspend(LeaseClock.now());
    } else {
      rejection.mixedPrefixes.lines().forEach(proxy.lanes::add);
    }
    calls.forEach(call -> call.sendSingly(proxy));
  }

  private void deliver(
      List<BatchedCall<?, ?>> calls, CallBatchRequest request, Reply<CallBatchResponse> reply) {
    List<CallResult> results = reply.response().getResultsList();
    if (results.size() != calls.size()) {
      String problem = "the response has %d results for %d calls";
      failAll(calls, proxy.unavailable(problem.formatted(results.size(), calls.size())));
      return;
    }

    for (int i = 0; i < calls.size(); i++) {
      CallResult result = results.get(i);
      if (result.hasFailed()) {
        calls.get(i).completeExceptionally(proxy.toError(result.getFailed(), request));
      } else {
        calls.get(i).completeWith(result, reply);
      }
    }
  }

  /** Fails each call with its own exception, because each caller fills in its stack trace. */
  private static void failAll(List<BatchedCall<?, ?>> calls, RedlockdException error) {
    for (BatchedCall<?, ?> call : calls) {
      // Some calls may have finished before the proxy failed the batch as a whole.
      call.completeExceptionally(
          error instanceof UnavailableException failure
              ? new UnavailableException(
                  failure.getMessage(),
                  failure.isFromProxy && failure.hadNoEffect,
                  failure.hadNoEffect,
                  failure.retryAfter)
              : new NotAllowedException(error.getMessage()));
    }
  }
}
