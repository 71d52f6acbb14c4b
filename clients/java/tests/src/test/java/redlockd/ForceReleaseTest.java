package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import io.grpc.Status;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import redlock.v1.Operator.Ending;
import redlock.v1.Operator.RevokeRequest;
import redlock.v1.Operator.RevokeResponse;
import redlock.v1.OperatorServiceGrpc;

/** The steps of forceRelease when proxies fail, or requests arrive late. */
class ForceReleaseTest {
  private final InMemoryProxy locks = new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL);
  private final ScriptedProxy first = new ScriptedProxy(locks);
  private final ScriptedProxy second = new ScriptedProxy(locks);
  private final LockClient client = LockClient.builder().buildWith(first, second);

  @BeforeEach
  void holdLock() {
    locks.hold("a", "dead");
  }

  @AfterEach
  void closeClient() {
    client.close();
  }

  private static String step(Object request) {
    return switch (((RevokeRequest) request).getIfLease()) {
      case ForcedRelease.NO_LEASE -> "guards";
      case "" -> "plain";
      default -> "by ID";
    };
  }

  private static List<String> steps(ScriptedProxy proxy) {
    return proxy.requests(RevokeRequest.class).stream().map(ForceReleaseTest::step).toList();
  }

  private void failAt(String step, Throwable error) {
    first.reject = request -> step(request).equals(step) ? error : null;
  }

  private void assertFailsWithoutRetry(Class<? extends RedlockdException> type, String... steps) {
    assertThatThrownBy(() -> client.forceRelease("a")).isInstanceOf(type);
    assertThat(steps(first)).containsExactly(steps);
    assertThat(steps(second)).isEmpty();
    assertThat(locks.isLocked("a")).isTrue();
  }

  @Test
  void lateRequestsRevokeTheNextHolderButDoNotFreeItsLock() throws Exception {
    assertThat(client.forceRelease("a")).isTrue();
    assertThat(steps(first)).containsExactly("guards", "plain", "by ID");
    final Lease next = client.lock("a", LONG);

    first
        .requests(RevokeRequest.class)
        .forEach(late -> locks.call(OperatorServiceGrpc.getRevokeMethod(), late, 0));

    assertThat(locks.isLocked("a")).isTrue();
    assertThatThrownBy(next::downgrade).hasMessageContaining("revoked");
  }

  @Test
  void denialEndsTheCall() {
    failAt("guards", Status.PERMISSION_DENIED.asRuntimeException());
    assertFailsWithoutRetry(NotAllowedException.class, "guards");
  }

  @Test
  void unansweredDeletionOfGuardsIsNotRepeated() throws Exception {
    failAt("guards", ScriptedProxy.brokenConnection());
    assertFailsWithoutRetry(UnavailableException.class, "guards");
    assertThat(client.forceRelease("a")).as("a later call, at the next proxy").isTrue();
  }

  @Test
  void plainRevocationThatMayHaveRunIsNotRepeated() {
    failAt("plain", ScriptedProxy.noQuorum());
    assertFailsWithoutRetry(UnavailableException.class, "guards", "plain");
  }

  @Test
  void revocationWithoutLeaseIdFreesNothing() {
    RevokeResponse incomplete =
        RevokeResponse.newBuilder().setEnding(Ending.getDefaultInstance()).build();
    first.respond = request -> step(request).equals("plain") ? incomplete : null;
    assertFailsWithoutRetry(UnavailableException.class, "guards", "plain");
  }

  @Test
  void continuesIfGuardsPreventQuorum() throws Exception {
    failAt("guards", ScriptedProxy.noQuorum());
    assertThat(client.forceRelease("a")).isTrue();
    assertThat(steps(first)).containsExactly("guards", "plain", "by ID");
  }

  @Test
  void repeatsRequestThatHadNoEffect() throws Exception {
    failAt("plain", Status.RESOURCE_EXHAUSTED.asRuntimeException());
    assertThat(client.forceRelease("a")).isTrue();
    assertThat(steps(second)).containsExactly("plain", "by ID");
  }

  @Test
  void repeatsDeletionByIdAndSparesTheNextHolder() throws Exception {
    first.rewrite =
        (request, response) -> {
          if (!step(request).equals("by ID")) {
            return CompletableFuture.completedFuture(response);
          }
          locks.hold("a", "next");
          return CompletableFuture.failedFuture(ScriptedProxy.brokenConnection());
        };
    assertThat(client.forceRelease("a")).isTrue();
    assertThat(steps(second)).containsExactly("by ID");
    assertThat(client.leader("a")).contains("next");
  }
}
