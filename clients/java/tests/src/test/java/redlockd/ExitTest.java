package redlockd;

import java.nio.file.Path;
import java.time.Duration;
import org.junit.jupiter.api.Test;

/** A job that ends its own JVM. */
class ExitTest {
  /** A program that exits with 1 if its shutdown hook waits for the job until the timeout. */
  static final class ExitingJob {
    public static void main(String[] arguments) throws InterruptedException {
      LockClient client = new InMemoryLocks().client();
      Runnable close =
          () -> {
            long timeout = LeaseClock.now() + ProxyRing.RETRY_TIMEOUT;
            client.close();
            Runtime.getRuntime().halt(LeaseClock.now() < timeout ? 0 : 1);
          };
      Runtime.getRuntime().addShutdownHook(new Thread(close));

      client.withLock(
          "report",
          LockOptions.defaults().atMostEvery(Duration.ofHours(22)),
          lease -> {
            System.exit(2);
            return null;
          });
    }
  }

  @Test
  void shutdownHookDoesNotWaitForWorkThatCalledExit() throws Exception {
    TestCluster.run(
        Path.of("."),
        "java -XX:TieredStopAtLevel=1 -cp '%s' '%s'"
            .formatted(System.getProperty("java.class.path"), ExitingJob.class.getName()));
  }
}
