package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Await.LONG;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.LockServiceGrpc;

/** Renewals bypass other calls, on the event loop and on the network. */
class BacklogTest {
  @Test
  void renewalCompletesBeforeTheBacklogIsWorkedOff() throws Exception {
    EventLoop loop = new EventLoop();
    InMemoryProxy locks = new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL);
    Proxy proxy = new Proxy("memory", loop, () -> locks);
    Semaphore gate = new Semaphore(0);
    AtomicInteger done = new AtomicInteger();
    CompletableFuture<Integer> doneAtReply = new CompletableFuture<>();
    loop.execute(gate::acquireUninterruptibly);
    for (int i = 0; i < 10_000; i++) {
      loop.execute(done::incrementAndGet);
    }
    RenewRequest request = RenewRequest.newBuilder().setLockId("unknown").build();
    loop.schedule(
        0,
        () ->
            proxy
                .call(LockServiceGrpc.getRenewMethod(), request)
                .whenComplete((reply, error) -> doneAtReply.complete(done.get())));
    gate.release();
    assertThat(Await.result(doneAtReply)).isLessThan(100);
    Await.until("the backlog", () -> done.get() == 10_000);
  }

  @Test
  void renewalsHaveTheirOwnConnection() throws Exception {
    EventLoop loop = new EventLoop();
    InMemoryProxy locks = new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL);
    List<ScriptedProxy> connections = new ArrayList<>();
    Proxy proxy =
        new Proxy(
            "memory",
            loop,
            () -> {
              connections.add(new ScriptedProxy(locks));
              return connections.get(connections.size() - 1);
            });
    try (LockClient client =
        new LockClient(new ProxyRing(loop, List.of(proxy)), LockClient.builder())) {
      client.lock("a", LONG).downgrade();
      client.lock("b", LONG.waitFor(Await.TIMEOUT)).close();
      client.leader("a");
    }
    assertThat(connections)
        .filteredOn(one -> !one.requests(RenewRequest.class).isEmpty())
        .singleElement()
        .satisfies(
            one ->
                assertThat(one.requests(Object.class)).hasOnlyElementsOfType(RenewRequest.class));
  }
}
