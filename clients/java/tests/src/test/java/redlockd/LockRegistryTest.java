package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.Lock;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import redlockd.spring.RedlockdLockRegistry;

class LockRegistryTest {
  private final InMemoryLocks locks = new InMemoryLocks();
  private final RedlockdLockRegistry registry =
      new RedlockdLockRegistry(locks.client(), "app", Await.LONG);
  private final Lock lock = registry.obtain("a");

  @AfterEach
  void closeClients() {
    locks.close();
  }

  @Test
  void isReentrantAndOwnedByOneThread() throws Exception {
    lock.lock();
    assertThat(registry.obtain("a").tryLock(-1, TimeUnit.SECONDS)).isTrue();
    assertThat(Await.result(Await.background(lock::tryLock).result())).isFalse();
    assertThat(Await.background(() -> registry.lease("a")).failure())
        .isInstanceOf(IllegalMonitorStateException.class);
    lock.unlock();
    assertThat(locks.isLocked("app:a")).isTrue();
    lock.unlock();
    assertThat(locks.isLocked("app:a")).isFalse();
    assertThatThrownBy(lock::unlock).isInstanceOf(IllegalMonitorStateException.class);
  }

  @Test
  void onlyInterruptibleMethodsReactToInterrupts() {
    Thread.currentThread().interrupt();
    lock.lock();
    lock.unlock();
    assertThat(lock.tryLock()).isTrue();
    assertThatThrownBy(lock::lockInterruptibly).isInstanceOf(InterruptedException.class);
  }

  @Test
  void reportsLossAndCanBeLockedAgain() {
    lock.lock();
    locks.lose("app:a");
    assertThatThrownBy(lock::tryLock).isInstanceOf(LostException.class);
    assertThatThrownBy(() -> registry.renewLock("a")).isInstanceOf(LostException.class);
    assertThatThrownBy(lock::unlock).isInstanceOf(LostException.class);
    assertThat(lock.tryLock()).isTrue();
  }

  @Test
  void ttlLimitsTheHold() {
    registry.obtain("a").lock(Duration.ofMillis(100));
    registry.obtain("b").lock(Duration.ofHours(1));
    registry.renewLock("b", Duration.ofMillis(100));
    Await.until("both releases", () -> !locks.isLocked("app:a") && !locks.isLocked("app:b"));
  }

  @Test
  void outageIsAnException() {
    locks.setAvailable(false);
    assertThatThrownBy(lock::lock).isInstanceOf(UnavailableException.class);
  }

  @Test
  void excludesThreadsOfTwoRegistriesOnRealServers() throws Exception {
    String key = TestCluster.uniqueName();
    AtomicBoolean isBusy = new AtomicBoolean();
    List<Long> tokens = new ArrayList<>();
    try (LockClient one = TestCluster.client();
        LockClient two = TestCluster.client()) {
      List<Await.Background<Void>> workers = new ArrayList<>();
      for (LockClient client : List.of(one, one, two)) {
        RedlockdLockRegistry real = new RedlockdLockRegistry(client, "app", Await.LONG);
        workers.add(
            Await.background(
                () -> {
                  for (int i = 0; i < 5; i++) {
                    real.executeLocked(
                        key,
                        () -> {
                          assertThat(isBusy.getAndSet(true)).isFalse();
                          tokens.add(real.lease(key).token());
                          Thread.sleep(5);
                          isBusy.set(false);
                        });
                  }
                  return null;
                }));
      }
      for (Await.Background<Void> worker : workers) {
        Await.result(worker.result());
      }
    }
    assertThat(tokens).hasSize(15).isSorted().doesNotHaveDuplicates();
  }
}
