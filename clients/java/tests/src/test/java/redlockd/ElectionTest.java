package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.Pipe;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Which endings of a leader's work end {@code lead}, and which make it compete again. */
class ElectionTest {
  private final InMemoryLocks locks = new InMemoryLocks();
  private final LockClient client = locks.client();
  private final AtomicInteger terms = new AtomicInteger();

  @AfterEach
  void closeClients() {
    locks.close();
  }

  /**
   * Leads with work that loses its lease in the first term and then continues with the reaction.
   */
  private void leadAndLose(LeaderWork<IOException> reaction) throws Exception {
    client.lead(
        "a",
        LONG,
        lease -> {
          if (terms.incrementAndGet() == 1) {
            locks.lose("a");
            reaction.run(lease);
          }
        });
  }

  @Test
  void competesAgainIfTheInterruptClosesChannel() throws Exception {
    Pipe pipe = Pipe.open();
    try (Pipe.SinkChannel sink = pipe.sink()) {
      leadAndLose(lease -> pipe.source().read(ByteBuffer.allocate(1)));
    }
    assertThat(terms).hasValue(2);
  }

  @Test
  void errorEndsLeadEvenAfterTheLoss() {
    assertThatThrownBy(
            () ->
                leadAndLose(
                    lease -> {
                      throw new LinkageError();
                    }))
        .isInstanceOf(LinkageError.class);
    assertThat(terms).hasValue(1);
  }

  @Test
  void lossOfAnotherLeaseWithTheSameNameEndsLead() {
    try (InMemoryLocks elsewhere = new InMemoryLocks()) {
      LeaderWork<RuntimeException> work =
          lease -> {
            if (terms.incrementAndGet() == 1) {
              try (Lease other = elsewhere.client().lock("a", LONG)) {
                elsewhere.lose("a");
              }
            }
          };
      assertThatThrownBy(() -> client.lead("a", LONG, work)).isInstanceOf(LostException.class);
    }
    assertThat(locks.isLocked("a")).isFalse();
  }

  @Test
  void cancellationEndsLeadEvenAfterTheLoss() {
    Thread caller = Thread.currentThread();
    assertThatThrownBy(
            () ->
                leadAndLose(
                    lease -> {
                      Thread.interrupted();
                      caller.interrupt();
                      new CountDownLatch(1).await();
                    }))
        .isInstanceOf(InterruptedException.class);
    assertThat(terms).hasValue(1);
  }

  @Test
  void competesAgainIfTheWorksOwnReleaseFindsTheLockGone() throws Exception {
    InMemoryProxy proxy = new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL);
    try (LockClient unaware = LockClient.builder().buildWith(proxy)) {
      unaware.lead(
          "a",
          LONG,
          lease -> {
            if (terms.incrementAndGet() == 1) {
              proxy.remove("a");
              lease.release();
            }
          });
    }
    assertThat(terms).hasValue(2);
  }
}
