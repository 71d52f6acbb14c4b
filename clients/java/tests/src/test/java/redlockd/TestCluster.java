package redlockd;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicReference;

/** Three real nodes and a proxy, which all tests of the JVM share. */
final class TestCluster {
  static final String PROGRAM = System.getenv().getOrDefault("REDLOCKD", "");

  private static final List<String> NODES = new ArrayList<>();
  private static String counter;
  private static Server first;

  /** A proxy process and its {@code host:port}. */
  record Server(Process process, String address) implements AutoCloseable {
    void signal(String name) throws Exception {
      run(Path.of("."), "kill -" + name + " " + process.pid());
    }

    @Override
    public void close() {
      process.destroyForcibly();
    }
  }

  private TestCluster() {}

  /** Returns the shared proxy's address. Skips the test if there is no redlockd binary. */
  static synchronized String address() {
    assumeTrue(Files.isRegularFile(Path.of(PROGRAM)), "set REDLOCKD to the redlockd binary");
    if (first == null) {
      first = start(List.of("dev", "--nodes", "3"));
      // The first grant waits for the nodes' votes and for a block of fencing tokens.
      try (LockClient client = LockClient.builder().servers(first.address()).build()) {
        client.lockAsync(uniqueName(), Await.LONG.waitFor(Await.TIMEOUT)).join().close();
      }
    }
    return first.address();
  }

  static LockClient client() {
    return LockClient.builder().servers(address()).build();
  }

  /** Returns a connection to the shared proxy, for a {@link ScriptedProxy} to wrap. */
  static Transport transport() {
    return transport(address());
  }

  static Transport transport(String address) {
    Credentials none = new Credentials(null, null, null, null, null);
    ClusterGuard cluster = new ClusterGuard(new AtomicReference<>());
    HostResolver resolver = new HostResolver(InetAddress::getAllByName, List.of(), cluster);
    return new GrpcTransport(
        Address.parseList(address, none).get(0), none, resolver, new EventLoop());
  }

  /** Returns the URL of one Redis server. */
  static String redisUrl() {
    address();
    return NODES.get(0);
  }

  static String uniqueName() {
    return UUID.randomUUID().toString();
  }

  /** Starts another proxy for the same nodes. */
  static Server addProxy(String... flags) {
    address();
    List<String> arguments = new ArrayList<>(List.of("serve", "--log-level", "error"));
    arguments.addAll(List.of("--nodes-urls", String.join(",", NODES), "--fencing-url", counter));
    arguments.addAll(List.of(flags));
    return start(arguments);
  }

  /** Runs a shell script in a directory, asserts that it succeeds, and returns its output. */
  static String run(Path directory, String script) throws Exception {
    Process shell =
        new ProcessBuilder("sh", "-ec", script)
            .directory(directory.toFile())
            .redirectErrorStream(true)
            .start();
    String output = new String(shell.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
    assertEquals(0, shell.waitFor(), output);
    return output;
  }

  private static Server start(List<String> arguments) {
    ProcessBuilder builder = new ProcessBuilder(PROGRAM).redirectErrorStream(true);
    builder.command().addAll(arguments);
    builder.command().addAll(List.of("--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"));
    // A proxy on a busy machine can miss the default timeouts by itself.
    builder.command().addAll(List.of("--nodes-timeout", "500ms", "--fencing-timeout", "500ms"));
    builder.environment().keySet().removeIf(name -> name.startsWith("REDLOCK"));
    try {
      Process process = builder.start();
      Runtime.getRuntime().addShutdownHook(new Thread(process.toHandle()::destroy));
      BufferedReader output = process.inputReader();
      StringBuilder log = new StringBuilder();
      for (String line = output.readLine(); line != null; line = output.readLine()) {
        log.append(line).append('\n');
        String[] words = line.split(" ");
        if (line.matches("node \\S+ pid \\d+")) {
          NODES.add("redis://" + words[1]);
        } else if (line.matches("fence \\S+ pid \\d+")) {
          counter = "redis://" + words[1];
        } else if (line.startsWith("listening on 127.")) {
          // Keep reading, so that the proxy does not block on a full pipe.
          Await.background(() -> output.lines().count());
          return new Server(process, words[2]);
        }
      }
      throw new AssertionError("redlockd did not start:\n" + log);
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }
}
