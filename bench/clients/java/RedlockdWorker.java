import java.time.Duration;
import java.util.Optional;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;

/** The side of the Java worker that uses the redlockd client. */
final class RedlockdWorker {
  private RedlockdWorker() {}

  public static void main(String[] arguments) {
    LockClient client = LockClient.builder().servers(arguments[0]).build();
    LockOptions options = LockOptions.defaults().ttl(Duration.ofSeconds(Worker.TTL_SECONDS));
    Worker.serve(
        (name, work) -> {
          Optional<Lease> lease = client.tryLock(name, options);
          if (lease.isPresent()) {
            work.accept(lease.get().token());
            lease.get().release();
          }
          return lease.isPresent();
        });
  }
}
