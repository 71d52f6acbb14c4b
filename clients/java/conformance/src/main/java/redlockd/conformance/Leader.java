package redlockd.conformance;

import static redlockd.conformance.Events.emit;

import java.io.IOException;
import java.util.concurrent.CountDownLatch;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;
import redlockd.LostException;

/** The {@code lead} command. */
record Leader(LockClient client, Command command) {
  void run() throws InterruptedException {
    try {
      client.lead(command.name(), command.options(), this::work);
    } catch (IOException | LostException e) {
      emit(command.id(), "failed", "detail", e.getMessage());
    }
  }

  private void work(Lease lease) throws IOException, InterruptedException {
    try {
      if (command.has("inner")) {
        LockOptions options = LockOptions.defaults().ttl(command.duration("ttl"));
        client.withLock(command.text("inner"), options, inner -> leadUntilLoss(lease, inner));
      } else {
        leadUntilLoss(lease, lease);
      }
    } catch (InterruptedException e) {
      if (lease.isValid() || !command.has("on_loss")) {
        throw e;
      }
    } finally {
      emit(command.id(), "follows");
    }
    if (command.text("on_loss").equals("error")) {
      throw new IOException("the work failed after its loss signal");
    }
  }

  private Void leadUntilLoss(Lease lease, Lease watched) throws InterruptedException {
    emit(command.id(), "leads", "token", Events.tokenOf(lease));
    CountDownLatch loss = new CountDownLatch(1);
    // The loss of the leader's own lease arrives as an interrupt.
    if (watched != lease) {
      watched.lost().thenRun(loss::countDown);
    }
    loss.await();
    return null;
  }
}
