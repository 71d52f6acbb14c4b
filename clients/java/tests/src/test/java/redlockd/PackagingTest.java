package redlockd;

import static java.util.stream.Collectors.toMap;
import static org.assertj.core.api.Assertions.assertThat;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.File;
import java.lang.module.ModuleDescriptor;
import java.lang.module.ModuleDescriptor.Provides;
import java.lang.module.ModuleFinder;
import java.nio.file.FileSystem;
import java.nio.file.FileSystems;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import java.util.zip.ZipEntry;
import java.util.zip.ZipFile;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** The jar that applications get, which must not depend on or collide with their libraries. */
class PackagingTest {
  private static final String CLASS_PATH = System.getenv().getOrDefault("PACKAGED_CLASS_PATH", "");

  private static Path packaged(String prefix) {
    assumeTrue(!CLASS_PATH.isEmpty(), "set PACKAGED_CLASS_PATH to the output of build-conformance");
    return Stream.of(CLASS_PATH.split(File.pathSeparator))
        .map(Path::of)
        .filter(path -> path.getFileName().toString().startsWith(prefix))
        .findAny()
        .orElseThrow();
  }

  @Test
  void containsOnlyClassesAndServicesWithOwnNames() throws Exception {
    try (ZipFile jar = new ZipFile(packaged("client.jar").toFile())) {
      assertThat(jar.stream().filter(entry -> !entry.isDirectory()).map(ZipEntry::getName))
          .contains("redlockd/LockClient.class")
          .filteredOn(name -> !name.equals("module-info.class"))
          .filteredOn(name -> !name.matches("redlockd/.*|META-INF/(services|maven)/redlockd.*"))
          .allMatch(name -> name.matches("META-INF/(MANIFEST|LICENSE|NOTICE|license/).*"));
    }
  }

  @Test
  void applicationsInheritOnlySlf4j() {
    packaged("slf4j-api");
    assertThat(CLASS_PATH).doesNotContain("/io/grpc/", "/protobuf-java", "/guava");
  }

  @Test
  void locksWithoutOtherLibrariesAndLeavesNoThreads(@TempDir Path directory) throws Exception {
    Files.writeString(
        directory.resolve("Probe.java"),
        """
        import redlockd.LockClient;
        import redlockd.shaded.redlock.v1.CallBatchServiceGrpc;

        class Probe {
          public static void main(String[] arguments) throws Exception {
            // A proxy would reject a relocated name, and the client would quietly stop batching.
            String method = CallBatchServiceGrpc.getCallBatchMethod().getFullMethodName();
            if (!method.equals("redlock.v1.CallBatchService/CallBatch")) {
              throw new AssertionError(method);
            }
            var before = Thread.getAllStackTraces().keySet();
            try (LockClient client = LockClient.builder().servers(arguments[0]).build()) {
              client.lock("packaging").downgrade();
              client.forceRelease("packaging/free");
            }
            var left = Thread.getAllStackTraces().keySet();
            left.removeAll(before);
            // The JDK owns the timer of CompletableFuture.
            left.removeIf(thread -> thread.getName().matches("CompletableFuture.*|ForkJoin.*"));
            if (!left.isEmpty()) {
              throw new AssertionError("threads after close: " + left);
            }
          }
        }
        """);
    runProbe(directory, TestCluster.address());
  }

  @Test
  void tlsCausesNoJvmWarning(@TempDir Path directory) throws Exception {
    TestCluster.address();
    TestCluster.run(
        directory,
        """
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=proxy -keyout tls.key -out tls.crt \\
          -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE
        """);
    Files.writeString(
        directory.resolve("Probe.java"),
        """
        void main(String[] arguments) throws Exception {
          var builder = redlockd.LockClient.builder().caFile(Path.of("tls.crt"));
          try (var client = builder.servers(arguments[0]).build()) {
            client.lock("packaging/quiet").close();
          }
        }
        """);

    try (TestCluster.Server proxy =
        TestCluster.addProxy(
            "--tls-cert-file", directory + "/tls.crt", "--tls-key-file", directory + "/tls.key")) {
      assertThat(runProbe(directory, "https://" + proxy.address())).doesNotContain("WARNING");
    }
  }

  @Test
  void moduleProvidesTheSameServicesAsTheClassPath() throws Exception {
    Path path = packaged("client.jar");
    Map<String, List<String>> services = new HashMap<>();
    try (FileSystem jar = FileSystems.newFileSystem(path);
        Stream<Path> files = Files.list(jar.getPath("META-INF/services"))) {
      for (Path file : files.toList()) {
        services.put(file.getFileName().toString(), Files.readAllLines(file));
      }
    }

    ModuleDescriptor module = ModuleFinder.of(path).findAll().iterator().next().descriptor();
    assertThat(module.provides().stream().collect(toMap(Provides::service, Provides::providers)))
        .isEqualTo(services);
    assertThat(module.uses()).containsAll(services.keySet());
  }

  @Test
  void modularApplicationRequiresOnlyTheClient(@TempDir Path directory) throws Exception {
    Files.writeString(
        directory.resolve("module-info.java"), "module app { requires redlockd.client; }");
    Files.writeString(
        Files.createDirectory(directory.resolve("app")).resolve("Probe.java"),
        """
        package app;

        class Probe {
          void main(String[] arguments) throws Exception {
            try (var client = redlockd.LockClient.builder().servers(arguments[0]).build()) {
              client.lock("packaging/module").close();
            }
          }
        }
        """);
    String modulePath = packaged("client.jar") + File.pathSeparator + packaged("slf4j-api");
    TestCluster.run(
        directory,
        "java -XX:TieredStopAtLevel=1 -p '%s' app/Probe.java %s"
            .formatted(modulePath, TestCluster.address()));
  }

  /** Runs Probe.java with only the client's jar and SLF4J, and returns its output. */
  private static String runProbe(Path directory, String address) throws Exception {
    String classPath = packaged("client.jar") + File.pathSeparator + packaged("slf4j-api");
    return TestCluster.run(
        directory,
        "java -XX:TieredStopAtLevel=1 -cp '%s' Probe.java %s".formatted(classPath, address));
  }
}
