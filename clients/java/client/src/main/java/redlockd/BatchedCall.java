package redlockd;

import com.google.protobuf.Message;
import io.grpc.MethodDescriptor;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.AcquireResponse;
import redlock.v1.Lock.Call;
import redlock.v1.Lock.CallBatchResponse;
import redlock.v1.Lock.CallResult;
import redlock.v1.Lock.ReleaseRequest;
import redlock.v1.Lock.ReleaseResponse;
import redlock.v1.LockServiceGrpc;
import redlockd.Proxy.Reply;

/** The future reply to a call that may be sent in a batch. Methods run on the event loop. */
final class BatchedCall<Q extends Message, R> extends CompletableFuture<Reply<R>> {
  /** The request in the form that a batch contains. */
  final Call entry;

  private final MethodDescriptor<Q, R> method;
  private final Q request;
  private final Function<CallResult, R> responseOf;
  private boolean isInBatch;
  private boolean isUnwanted;

  private BatchedCall(
      MethodDescriptor<Q, R> method, Q request, Call entry, Function<CallResult, R> responseOf) {
    this.method = method;
    this.request = request;
    this.entry = entry;
    this.responseOf = responseOf;
  }

  static BatchedCall<AcquireRequest, AcquireResponse> of(AcquireRequest request) {
    Call entry = Call.newBuilder().setAcquire(request).build();
    return new BatchedCall<>(
        LockServiceGrpc.getAcquireMethod(), request, entry, CallResult::getAcquire);
  }

  static BatchedCall<ReleaseRequest, ReleaseResponse> of(ReleaseRequest request) {
    Call entry = Call.newBuilder().setRelease(request).build();
    return new BatchedCall<>(
        LockServiceGrpc.getReleaseMethod(), request, entry, CallResult::getRelease);
  }

  /**
   * Cancels the call, unless its batch has been sent. Other calls need that batch's response, so
   * this call then still completes, and the caller must release a lock that it grants.
   */
  @Override
  public boolean cancel(boolean mayInterrupt) {
    isUnwanted = true;
    return !isInBatch && super.cancel(mayInterrupt);
  }

  void enterBatch() {
    isInBatch = true;
  }

  /** Sends the call by itself, unless it was cancelled. No batch may have run it. */
  void sendSingly(Proxy proxy) {
    isInBatch = false;
    if (isUnwanted) {
      cancel(false);
    } else {
      proxy.send(method, request, this);
    }
  }

  /** Completes the call with its result from a batch's response. */
  void completeWith(CallResult result, Reply<CallBatchResponse> batch) {
    complete(new Reply<>(responseOf.apply(result), batch.proxy(), batch.sentAt()));
  }
}
