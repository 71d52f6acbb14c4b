package redlockd;

import com.google.protobuf.CodedOutputStream;
import java.util.ArrayList;
import java.util.List;
import redlock.v1.BatchServiceGrpc;
import redlock.v1.Lock.RenewBatchRequest;
import redlock.v1.Lock.RenewBatchResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.Lock.RenewResponse;
import redlock.v1.Lock.RenewResult;
import redlockd.Proxy.BatchRejectedException;
import redlockd.Proxy.Reply;

/**
 * One renewal attempt for several leases at one proxy. Leases whose attempt fails continue with
 * single calls. Methods run on the event loop.
 */
final class RenewalBatch {
  private final Proxy proxy;
  private final List<HeldLock> locks = new ArrayList<>();
  private final RenewBatchRequest.Builder request = RenewBatchRequest.newBuilder();
  private int requestBytes;

  private RenewalBatch(Proxy proxy) {
    this.proxy = proxy;
  }

  /** Sends the renewals of one or more leases in as few concurrent calls as possible. */
  static void sendAll(Proxy proxy, List<HeldLock> locks, long now) {
    if (!proxy.renewalBatches.isAllowed(now)) {
      locks.forEach(lock -> lock.renew(proxy));
      return;
    }
    RenewalBatch batch = new RenewalBatch(proxy);
    for (HeldLock lock : locks) {
      while (!batch.tryAdd(lock)) {
        batch.send();
        batch = new RenewalBatch(proxy);
      }
    }
    batch.send();
  }

  /** Adds a lease, or returns false if it does not fit. The first lease always fits. */
  private boolean tryAdd(HeldLock lock) {
    RenewRequest renewal = lock.renewRequest();
    int bytes =
        CodedOutputStream.computeMessageSize(RenewBatchRequest.RENEWALS_FIELD_NUMBER, renewal);
    if (!BatchPolicy.fits(locks.size() + 1, requestBytes + bytes)) {
      return false;
    }
    locks.add(lock);
    request.addRenewals(renewal);
    requestBytes += bytes;
    return true;
  }

  private void send() {
    if (locks.size() == 1) {
      locks.get(0).renew(proxy);
    } else {
      proxy
          .call(BatchServiceGrpc.getRenewBatchMethod(), request.build())
          .whenComplete(this::finish);
    }
  }

  private void finish(Reply<RenewBatchResponse> reply, Throwable error) {
    long now = LeaseClock.now();
    if (error instanceof BatchRejectedException) {
      proxy.renewalBatches.suspend(now);
      locks.forEach(lock -> lock.renew(proxy));
    } else if (error instanceof RedlockdException failure) {
      failAll(failure, now);
    } else if (reply.response().getResultsCount() != locks.size()) {
      int count = reply.response().getResultsCount();
      String problem = "the response has " + count + " results for " + locks.size() + " renewals";
      failAll(proxy.unavailable(problem), now);
    } else {
      for (int i = 0; i < locks.size(); i++) {
        apply(locks.get(i), reply.response().getResults(i), reply.sentAt(), now);
      }
    }
  }

  private void failAll(RedlockdException error, long now) {
    locks.forEach(lock -> lock.onRenewalError(proxy, error, now));
  }

  private void apply(HeldLock lock, RenewResult result, long sentAt, long now) {
    if (result.hasFailed()) {
      lock.onRenewalError(proxy, proxy.toError(result.getFailed(), lock.renewRequest()), now);
      return;
    }
    RenewResponse.Builder response = RenewResponse.newBuilder();
    if (result.hasRenewed()) {
      response.setRenewed(result.getRenewed());
    } else if (result.hasLost()) {
      response.setLost(result.getLost());
    }
    lock.onRenewalReply(new Reply<>(response.build(), proxy, sentAt), now);
  }
}
