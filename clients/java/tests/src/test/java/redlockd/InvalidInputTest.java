package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static redlockd.Await.LONG;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import org.assertj.core.api.ThrowableAssert.ThrowingCallable;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Invalid options and settings fail before any request, with the option's name. */
class InvalidInputTest {
  private static final Credentials NONE = new Credentials(null, null, null, null, null);

  private static void assertInvalid(String option, ThrowingCallable call) {
    assertThatThrownBy(call)
        .isInstanceOf(InvalidException.class)
        .hasMessageContaining(option)
        .hasMessageNotContaining("secret");
  }

  @Test
  void rejectsOptionValues() {
    Duration negative = Duration.ofMillis(-1);
    assertInvalid("ttl", () -> LONG.ttl(Duration.ZERO));
    assertInvalid("ttl", () -> LONG.ttl(null));
    assertInvalid("waitFor", () -> LONG.waitFor(negative));
    assertInvalid("notice", () -> LONG.notice(negative));
    assertInvalid("atMostEvery", () -> LONG.atMostEvery(negative));
    assertInvalid("atMostFor", () -> LONG.atMostFor(Duration.ZERO));
    assertInvalid("slots", () -> LONG.slots(0));
    assertInvalid("owner", () -> LONG.owner("a;b"));
    assertInvalid("reason", () -> LONG.reason("a\nb"));
    assertInvalid("and", () -> LONG.and(""));
    assertThat(LONG.waitFor(Duration.ofSeconds(Long.MAX_VALUE)).waitFor)
        .isEqualTo(Durations.FOREVER);
  }

  @Test
  void rejectsNamesAndCombinations() {
    ScriptedProxy proxy = new ScriptedProxy(new InMemoryProxy(InMemoryLimits.DEFAULT_MAX_TTL));
    try (LockClient client = LockClient.builder().buildWith(proxy)) {
      assertInvalid("name", () -> client.lock(null));
      assertInvalid("name", () -> client.lock(String.valueOf(Character.MIN_SURROGATE)));
      assertInvalid("slots", () -> client.lock("a", LONG.slots(2).shared(true)));
      assertInvalid(
          "atMostEvery", () -> client.lock("a", LONG.atMostEvery(Duration.ofHours(1)).and("b")));
      assertInvalid("subtree", () -> client.lock("a", LONG.subtree(true)));
      assertInvalid("twice", () -> client.lock("a", LONG.and("a")));
      assertInvalid("reentrant", () -> client.lockAsync("a", LONG.reentrant(true)));
      assertInvalid("lockId", () -> client.attach("", LONG));
    }
    assertThat(proxy.requests(Object.class)).isEmpty();
  }

  @Test
  void parsesAddresses() {
    assertThat(Address.parseList("my_proxy:1, https://[::1]/ ,unix:///run/socket", NONE))
        .extracting(Address::target)
        .containsExactly("dns:///my_proxy:1", "dns:///%5B::1%5D:443", "unix:///run/socket");
    for (String list :
        List.of("", "redis://a", "http://a/b", "a:99999", "unix:a", "http://a:secret,b@c")) {
      assertInvalid("servers", () -> Address.parseList(list, NONE));
    }
  }

  @Test
  void bareAddressNeverSendsTokenToAnotherHostInPlaintext() {
    Path file = Path.of("file");
    for (Credentials tls :
        List.of(
            new Credentials(file, null, null, file, null),
            new Credentials(null, file, file, null, null))) {
      assertThat(Address.parseList("a.invalid:1,localhost,http://a.invalid:1,unix:/socket", tls))
          .extracting(Address::isTls)
          .containsExactly(true, true, false, false);
    }

    Credentials token = new Credentials(null, null, null, file, null);
    assertThat(Address.parseList("LocalHost:1,127.0.0.2:1,[::1]:1,http://a.invalid,unix:/a", token))
        .noneMatch(Address::isTls);
    for (String list :
        List.of("a.invalid:1", "my_proxy", "192.0.2.1:1", "127.0.0.1.invalid", "localhost,[::2]")) {
      assertInvalid("write https://", () -> Address.parseList(list, token));
    }
  }

  @Test
  void rejectsCredentialFiles(@TempDir Path directory) throws Exception {
    Path text = Files.writeString(directory.resolve("text"), "two secret words");
    assertInvalid("tokenFile", () -> LockClient.builder().tokenFile(text).build());
    assertInvalid(
        "tokenFile", () -> LockClient.builder().tokenFile(directory.resolve("missing")).build());
    assertInvalid("caFile", () -> LockClient.builder().caFile(text).build());
    assertInvalid("keyFile", () -> LockClient.builder().certFile(text).build());
    assertInvalid("keyFile", () -> LockClient.builder().certFile(text).keyFile(text).build());
  }
}
