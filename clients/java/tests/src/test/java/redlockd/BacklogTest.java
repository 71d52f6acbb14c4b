package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Await.LONG;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import redlock.v1.Lock.AcquireRequest;
import redlock.v1.Lock.AcquireResponse;
import redlock.v1.Lock.RenewRequest;
import redlock.v1.LockServiceGrpc;

/** A backlog of calls waits in the client, and renewals bypass it. */
class BacklogTest {
  @Test
  void backlogIsSentInTurnUntilTheProxyStopsResponding() throws Exception {
    int limit = CallQueue.MAX_IN_FLIGHT;
    EventLoop loop = new EventLoop();
    ScriptedProxy server = new ScriptedProxy(new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL));
    List<CompletableFuture<Object>> responses = new CopyOnWriteArrayList<>();
    server.respond = request -> AcquireResponse.getDefaultInstance();
    server.rewrite =
        (request, response) -> {
          responses.add(new CompletableFuture<>());
          return responses.getLast();
        };
    Proxy proxy = new Proxy("memory", loop, () -> server);
    List<CompletableFuture<?>> replies = new CopyOnWriteArrayList<>();
    for (int i = 0; i < limit + 4; i++) {
      AcquireRequest request = AcquireRequest.newBuilder().setAttempt(i).build();
      loop.execute(() -> replies.add(proxy.acquire(request)));
    }
    loop.execute(() -> replies.get(limit).cancel(false));
    Await.until("the backlog", () -> replies.size() == limit + 4);
    assertThat(responses).hasSize(limit);

    responses.get(0).complete(AcquireResponse.getDefaultInstance());
    responses.get(1).completeExceptionally(ScriptedProxy.brokenConnection());
    Await.until("two more calls", () -> responses.size() == limit + 2);
    assertThat(server.requests(AcquireRequest.class)).noneMatch(one -> one.getAttempt() == limit);

    // No call has succeeded since this one was sent.
    responses.get(limit).completeExceptionally(ScriptedProxy.brokenConnection());
    Throwable unsent = Await.result(replies.get(limit + 3).handle((reply, error) -> error));
    assertThat(((UnavailableException) unsent).hadNoEffect).isTrue();
    assertThat(responses).hasSize(limit + 2);
  }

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
              return connections.getLast();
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
