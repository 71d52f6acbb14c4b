package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.junit.jupiter.api.Assertions.fail;
import static redlockd.Await.LONG;

import example.BothLocks;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The example {@link BothLocks} beside workers that take only one lock, on real servers. */
class RedissonMigrationTest {
  private static final LockOptions WAITING = LONG.waitFor(Await.TIMEOUT);
  private static final Runnable OVERLAP = () -> fail("two workers ran at once");

  private final String name = TestCluster.uniqueName();
  private RedissonClient redisson;
  private LockClient client;
  private RLock old;

  @BeforeEach
  void connect() {
    Config config = new Config().setNettyThreads(1);
    config
        .useSingleServer()
        .setAddress(TestCluster.redisUrl())
        .setConnectionMinimumIdleSize(1)
        .setTimeout((int) Await.TIMEOUT.toMillis());
    redisson = Redisson.create(config);
    old = redisson.getLock(name);
    client = TestCluster.client();
  }

  @AfterEach
  void disconnect() {
    if (client != null) {
      client.close();
      redisson.shutdown();
    }
  }

  private Await.Background<Boolean> startWorker(Duration wait, Runnable work) {
    return Await.background(() -> BothLocks.tryRun(old, client, wait, work));
  }

  @Test
  void excludesEveryStageAndLeavesNoLock() throws Exception {
    CompletableFuture<Void> finish = new CompletableFuture<>();
    final Await.Background<Boolean> worker = startWorker(Await.TIMEOUT, finish::join);
    Await.until("the second lock", () -> client.leader(name).isPresent());

    assertThat(old.tryLock()).isFalse();
    assertThat(client.tryLock(name)).isEmpty();
    assertThat(BothLocks.tryRun(old, client, Duration.ZERO, OVERLAP)).isFalse();
    finish.complete(null);
    assertThat(Await.result(worker.result())).isTrue();

    try (Lease lease = client.lock(name, WAITING)) {
      assertThat(Await.result(startWorker(Duration.ZERO, OVERLAP).result())).isFalse();
    }
    assertThat(old.tryLock()).isTrue();
    assertThat(Await.result(startWorker(Duration.ZERO, OVERLAP).result())).isFalse();
  }

  @Test
  void workDoesNotStartIfTheFirstLockEndedDuringTheWait() throws Exception {
    Await.Background<Boolean> worker;
    try (Lease lease = client.lock(name, WAITING)) {
      worker = startWorker(Await.TIMEOUT, OVERLAP);
      Await.until("the waiter's first lock", old::forceUnlock);
      assertThat(old.tryLock()).isTrue();
    }

    assertThat(Await.result(worker.result())).isFalse();
    assertThat(old.isHeldByCurrentThread()).isTrue();
  }
}
