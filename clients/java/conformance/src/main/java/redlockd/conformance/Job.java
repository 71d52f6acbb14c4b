package redlockd.conformance;

import static redlockd.conformance.Events.emit;

import com.google.gson.JsonParser;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.CountDownLatch;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;
import redlockd.RedlockdException;

/** The job driver of the fault table. The file tests/clients/README.md describes its protocol. */
public final class Job {
  private final Command command;
  private final LockClient client;
  private final Thread thread = new Thread(this::run);
  private final CountDownLatch mayFinish = new CountDownLatch(1);
  private int starts;

  private Job(Command command) {
    this.command = command;
    client = LockClient.builder().servers(command.text("servers")).build();
  }

  /** Runs commands until standard input closes. */
  public static void main(String[] arguments) {
    Map<Long, Job> jobs = new HashMap<>();
    Scanner input = new Scanner(System.in, StandardCharsets.UTF_8);
    while (input.hasNextLine()) {
      Command command = new Command(JsonParser.parseString(input.nextLine()).getAsJsonObject());
      Job job = jobs.computeIfAbsent(command.id(), id -> new Job(command));
      switch (command.action()) {
        case "open" -> new Thread(job::open).start();
        case "start" -> job.thread.start();
        case "finish" -> job.mayFinish.countDown();
        case "cancel" -> job.thread.interrupt();
        case "shutdown" -> new Thread(job.client::close).start();
        default -> new Thread(jobs.remove(command.id()).client::close).start();
      }
    }
    System.exit(0);
  }

  private void open() {
    try {
      client.leader("first call");
    } catch (InterruptedException | RedlockdException e) {
      // A call that failed has started the client's threads too.
    }
    emit(command.id(), "ready");
  }

  private void run() {
    String name = command.name();
    LockOptions options = command.options();
    try {
      if (command.flag("lead")) {
        client.lead(name, options, this::work);
      } else if (command.flag("reentrant")) {
        client.withLock(name, options, outer -> client.withLock(name, options, this::work));
      } else {
        client.withLock(name, options, this::work);
      }
      emit(command.id(), "done");
    } catch (IOException e) {
      emit(command.id(), "failed");
    } catch (InterruptedException e) {
      emit(command.id(), "cancelled");
    } catch (RedlockdException e) {
      Events.emitError(command.id(), e);
    }
  }

  private Void work(Lease lease) throws IOException, InterruptedException {
    emit(command.id(), "started");
    if (++starts > 1) {
      return null;
    }
    lease.lost().thenRun(() -> emit(command.id(), "lost"));
    if (command.flag("stops")) {
      lease.lost().thenRun(mayFinish::countDown);
      mayFinish.await();
      lease.throwIfLost();
    }
    try {
      mayFinish.await();
    } catch (InterruptedException leaderLoss) {
      mayFinish.await();
    }
    if (command.flag("failed")) {
      throw new IOException("the work failed");
    }
    return null;
  }
}
