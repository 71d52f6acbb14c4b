package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Ownership, loss, re-entrancy and leader election, on the test double. */
class LeaseTest {
  private final InMemoryLocks locks = new InMemoryLocks();
  private final LockClient client = locks.client();

  @AfterEach
  void closeClients() {
    locks.close();
  }

  @Test
  void doubleSimulatesContention() throws Exception {
    locks.hold("a", "other");
    assertThat(client.tryLock("a")).isEmpty();
    assertThatThrownBy(() -> client.lock("a")).hasMessage("a is held by other");
    locks.lose("a");
    assertThat(client.tryLock("a")).isPresent();
  }

  @Test
  void lossInterruptsTheWorkerAndFailsTheBlock() {
    assertThatThrownBy(
            () -> {
              try (Lease lease = client.lock("a", LONG.interruptOnLoss(true))) {
                locks.lose("a");
                assertThat(Thread.interrupted()).isTrue();
                assertThat(lease.isValid()).isFalse();
                throw Await.result(lease.lost());
              }
            })
        .isInstanceOf(LostException.class)
        .satisfies(error -> assertThat(error.getSuppressed()).hasSize(1));
  }

  @Test
  void outageIsSignalledNoEarlierThanTheNotice() throws Exception {
    Duration notice = Duration.ofSeconds(2);
    Lease lease = client.lock("a", LONG.ttl(notice.multipliedBy(2)).notice(notice));
    locks.setAvailable(false);
    LostException loss = Await.result(lease.lost());
    assertThat(loss).hasMessageContaining("no proxy renewed it in time");
    assertThat(loss.timeLeft()).isLessThanOrEqualTo(notice);
    assertThatThrownBy(lease::close).isInstanceOf(LostException.class);
  }

  @Test
  void closeSignalsTheHolderAndWaitsForItsRelease() throws Exception {
    Lease lease = client.lock("a", LONG.notice(Duration.ofMinutes(2)));
    Await.Background<Void> closing =
        Await.background(
            () -> {
              client.close();
              return null;
            });
    assertThat(Await.result(lease.lost())).hasMessageContaining("closed");
    assertThat(locks.isLocked("a")).isTrue();
    assertThat(closing.result()).isNotDone();
    assertThatThrownBy(lease::close).isInstanceOf(LostException.class);
    Await.result(closing.result());
    assertThat(locks.isLocked("a")).isFalse();
    assertThatThrownBy(() -> client.lock("a")).isInstanceOf(UnavailableException.class);
  }

  @Test
  void closeReleasesAfterTheNoticeAndKeepsTheMinimumHold() throws Exception {
    client.lock("plain", LONG);
    client.lock("periodic", LONG.atMostEvery(Duration.ofHours(1)));
    client.close();
    assertThat(locks.isLocked("plain")).isFalse();
    assertThat(locks.isLocked("periodic")).isTrue();
  }

  @Test
  void atMostForSignalsAndThenReleases() throws Exception {
    Lease lease = client.lock("a", LONG.atMostFor(Duration.ofMillis(300)));
    Await.until("the release", () -> !locks.isLocked("a"));
    assertThat(lease.isValid()).isFalse();
    assertThat(Await.result(lease.lost())).hasMessageContaining("atMostFor");
  }

  @Test
  void onlyTheLastReentrantLeaseReleases() throws Exception {
    LockOptions reentrant = LONG.reentrant(true);
    Lease outer = client.lock("a", reentrant);
    Lease inner = client.lock("a", reentrant);
    assertThat(inner.token()).isEqualTo(outer.token());
    assertThat(client.tryLock("a", LONG)).isEmpty();
    assertThat(Await.result(Await.background(() -> client.tryLock("a", reentrant)).result()))
        .isEmpty();
    inner.close();
    inner.close();
    assertThat(outer.isValid()).isTrue();
    outer.close();
    assertThat(client.lock("a", reentrant).token()).isGreaterThan(outer.token());
  }

  @Test
  void reentryRequiresValidLeaseThatCoversTheRequest() throws Exception {
    LockOptions reentrant = LONG.reentrant(true);
    Lease lease = client.lock("a", reentrant);
    assertThatThrownBy(() -> client.lock("a", reentrant.and("b")))
        .isInstanceOf(InvalidException.class);
    lease.downgrade();
    assertThatThrownBy(() -> client.lock("a", reentrant)).isInstanceOf(InvalidException.class);
    locks.lose("a");
    assertThatThrownBy(() -> client.lock("a", reentrant.shared(true)))
        .isInstanceOf(LostException.class);
  }

  @Test
  void interruptedLeaderKeepsTheLockUntilItsWorkHasStopped() throws Exception {
    CompletableFuture<Void> started = new CompletableFuture<>();
    CompletableFuture<Boolean> wasLockedWhileStopping = new CompletableFuture<>();
    Await.Background<Void> leader =
        Await.background(
            () -> {
              client.lead(
                  "a",
                  LONG,
                  lease -> {
                    started.complete(null);
                    try {
                      new CountDownLatch(1).await();
                    } finally {
                      wasLockedWhileStopping.complete(locks.isLocked("a"));
                    }
                  });
              return null;
            });
    Await.result(started);
    leader.thread().interrupt();
    assertThat(leader.failure()).isInstanceOf(InterruptedException.class);
    assertThat(wasLockedWhileStopping).isCompletedWithValue(true);
    assertThat(locks.isLocked("a")).isFalse();
  }

  @Test
  void leadEndsWithItsWorkUnlessItRepeats() throws Exception {
    AtomicInteger runs = new AtomicInteger();
    client.lead("a", LONG, lease -> runs.incrementAndGet());
    assertThat(runs).hasValue(1);
    assertThatThrownBy(
            () ->
                client.lead(
                    "a",
                    LONG.repeat(true),
                    lease -> {
                      if (runs.incrementAndGet() == 3) {
                        throw new IOException();
                      }
                    }))
        .isInstanceOf(IOException.class);
  }

  @Test
  void closeEndsLead() {
    assertThatThrownBy(() -> client.lead("a", LONG, lease -> client.close()))
        .isInstanceOf(UnavailableException.class);
    assertThat(locks.isLocked("a")).isFalse();
  }

  @Test
  void nestedLeaseDoesNotChangeTheOuterOne() throws Exception {
    LockOptions reentrant = LONG.reentrant(true);
    Lease outer = client.lock("a", reentrant);
    Duration instant = Duration.ofMillis(1);
    try (Lease inner = client.lock("a", reentrant.interruptOnLoss(true).atMostFor(instant))) {
      assertThatThrownBy(() -> inner.extend(instant)).isInstanceOf(InvalidException.class);
      for (Lease handle : List.of(inner, outer)) {
        assertThatThrownBy(handle::downgrade).isInstanceOf(InvalidException.class);
        assertThatThrownBy(handle::detach).isInstanceOf(InvalidException.class);
      }
    }
    assertThat(outer.validFor()).isGreaterThan(Duration.ofMinutes(1));
    locks.lose("a");
    assertThat(Thread.interrupted()).isFalse();
  }

  @Test
  void doubleAcceptsAnotherMaximumTtl() throws Exception {
    try (InMemoryLocks generous = new InMemoryLocks(Duration.ofHours(1))) {
      Lease lease = generous.client().lock("a", LONG.ttl(Duration.ofHours(1)));
      assertThat(lease.validFor()).isGreaterThan(Duration.ofMinutes(30));
    }
  }
}
