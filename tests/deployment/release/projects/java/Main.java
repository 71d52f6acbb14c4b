import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;

class Main {
  public static void main(String[] arguments) throws InterruptedException {
    try (LockClient client = LockClient.fromEnv();
        Lease lease = client.lock("orders/42", LockOptions.defaults())) {
      System.out.println("token " + lease.token());
    }
  }
}
