package redlockd.conformance;

import static redlockd.conformance.Events.emit;

import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.security.Security;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Consumer;
import redlockd.InMemoryLocks;
import redlockd.InvalidException;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.RedlockdException;

/** The driver for the conformance suite. See tests/clients/README.md for its protocol. */
public final class Main {
  /** A lease, its client, and a future that completes when its loss has been reported. */
  private record Held(Lease lease, LockClient client, CompletableFuture<Void> lossReported) {}

  /** The test double, or null if the driver uses real proxies. */
  private final InMemoryLocks memory =
      "1".equals(System.getenv("CONFORMANCE_DOUBLE")) ? new InMemoryLocks() : null;

  private final LockClient client = newClient();
  private final Map<Long, Thread> cancellable = new ConcurrentHashMap<>();
  private final Map<Long, Held> leases = new ConcurrentHashMap<>();

  /** The commands that the work of each open block has yet to run. */
  private final Map<Long, BlockingQueue<Command>> blocks = new ConcurrentHashMap<>();

  private LockClient rival;

  private Main() {}

  /** Runs commands until standard input closes. */
  public static void main(String[] arguments) throws IOException, InterruptedException {
    // The README recommends these settings.
    Security.setProperty("networkaddress.cache.ttl", "1");
    Security.setProperty("networkaddress.cache.negative.ttl", "1");
    loadClasses();

    Main driver;
    try {
      driver = new Main();
    } catch (InvalidException settings) {
      readCommands(command -> Events.emitError(command.id(), settings));
      return;
    }
    readCommands(driver::start);
    driver.finish();
  }

  private static void readCommands(Consumer<Command> start) throws IOException {
    BufferedReader input =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      start.accept(new Command(JsonParser.parseString(line).getAsJsonObject()));
    }
  }

  /**
   * Makes one call with a temporary client. On a busy machine, loading gRPC can take longer than a
   * call's timeout, and the first command would then fail or move to the second proxy.
   */
  private static void loadClasses() throws InterruptedException {
    if (System.getenv("CONFORMANCE_DOUBLE") != null) {
      return;
    }
    try (LockClient temporary = LockClient.fromEnv()) {
      temporary.leader("first call");
    } catch (RedlockdException e) {
      // A call that timed out has loaded the classes too.
    }
  }

  private LockClient newClient() {
    return memory == null ? LockClient.fromEnv() : memory.client();
  }

  private synchronized LockClient clientFor(Command command) {
    if (command.flag("rival") && rival == null) {
      rival = newClient();
    }
    return command.flag("rival") ? rival : client;
  }

  /** Runs a command in its block, or on its own thread, which a later cancel command interrupts. */
  private void start(Command command) {
    long id = command.id();
    if (command.action().equals("cancel")) {
      Optional.ofNullable(cancellable.get(id)).ifPresent(Thread::interrupt);
      return;
    }
    BlockingQueue<Command> block =
        blocks.get(command.has("within") ? command.number("within") : id);
    if (block != null) {
      block.add(command);
      return;
    }
    Thread thread =
        new Thread(
            () -> {
              try {
                runAndReport(command);
              } catch (InterruptedException e) {
                emit(id, "cancelled");
              } finally {
                cancellable.remove(id, Thread.currentThread());
              }
            });
    if (command.action().equals("lock") || command.action().equals("lead")) {
      cancellable.put(id, thread);
    }
    thread.setDaemon(true);
    thread.start();
  }

  private void runAndReport(Command command) throws InterruptedException {
    try {
      run(command);
    } catch (RedlockdException e) {
      Events.emitError(command.id(), e);
    }
  }

  private void run(Command command) throws InterruptedException {
    long id = command.id();
    switch (command.action()) {
      case "lock" -> lock(command);
      case "attach" ->
          hold(command, clientFor(command).attach(command.text("lock_id"), command.options()));
      case "lead" -> new Leader(clientFor(command), command).run();
      case "leader" ->
          emit(id, "leader", "owner", clientFor(command).leader(command.name()).orElse(null));
      case "force_release" ->
          emit(id, "forced", "was_held", clientFor(command).forceRelease(command.name()));
      case "block" -> {
        Thread.sleep(command.number("for"));
        emit(id, "done");
      }
      case "lose" -> {
        memory.lose(command.name());
        emit(id, "done");
      }
      case "outage" -> {
        if (command.flag("counter")) {
          memory.setCounterAvailable(!command.flag("on"));
        } else {
          memory.setAvailable(!command.flag("on"));
        }
        emit(id, "done");
      }
      case "close" -> {
        List<Held> open =
            leases.values().stream()
                .filter(held -> held.client() == client && held.lease().isValid())
                .toList();
        client.close();
        open.forEach(held -> held.lossReported().join());
        emit(id, "closed");
      }
      default -> runOnLease(command);
    }
  }

  private void runOnLease(Command command) throws InterruptedException {
    long id = command.id();
    Held held = leases.get(id);
    if (command.action().equals("valid")) {
      emit(id, "valid", "valid_for", held == null ? 0 : held.lease().validFor().toMillis());
      return;
    }
    if (held == null) {
      emit(id, "not_held");
      return;
    }
    Lease lease = held.lease();
    awaitLossReport(held);
    switch (command.action()) {
      case "release" -> {
        leases.remove(id);
        if (command.flag("failed")) {
          lease.releaseAtOnce();
        } else {
          lease.release();
        }
        emit(id, "released");
      }
      case "downgrade" -> {
        lease.downgrade();
        emit(id, "downgraded");
      }
      case "detach" -> {
        // The monitor delays the loss callback until it can see that the lease was detached.
        synchronized (lease) {
          String lockId = lease.detach();
          held.lossReported().complete(null);
          leases.remove(id);
          emit(id, "detached", "lock_id", lockId);
        }
      }
      default -> emit(id, "invalid", "detail", "unknown command " + command.action());
    }
  }

  private static void awaitLossReport(Held held) {
    if (!held.lease().isValid()) {
      held.lossReported().join();
    }
  }

  private void lock(Command command) throws InterruptedException {
    LockClient locker = clientFor(command);
    if (command.flag("block")) {
      runBlock(locker, command);
    } else if (command.flag("try")) {
      locker
          .tryLock(command.name(), command.options())
          .ifPresentOrElse(lease -> hold(command, lease), () -> emit(command.id(), "busy"));
    } else {
      hold(command, locker.lock(command.name(), command.options()));
    }
  }

  private void runBlock(LockClient locker, Command command) throws InterruptedException {
    try {
      locker.withLock(command.name(), command.options(), lease -> serveBlock(command, lease));
    } catch (IOException expected) {
      // The release command has asked for this failure.
    }
    emit(command.id(), "released");
  }

  private Void serveBlock(Command lock, Lease lease) throws IOException, InterruptedException {
    BlockingQueue<Command> commands = new LinkedBlockingQueue<>();
    blocks.put(lock.id(), commands);
    try {
      Held held = hold(lock, lease);
      Command next = commands.take();
      for (; !next.action().equals("release"); next = commands.take()) {
        runAndReport(next);
      }
      awaitLossReport(held);
      if (next.flag("failed")) {
        throw new IOException("the work failed");
      }
      return null;
    } finally {
      blocks.remove(lock.id());
      leases.remove(lock.id());
    }
  }

  private Held hold(Command command, Lease lease) {
    long id = command.id();
    Held held = new Held(lease, clientFor(command), new CompletableFuture<>());
    leases.put(id, held);
    emit(id, "held", "token", Events.tokenOf(lease), "slot", lease.slot());
    lease
        .lost()
        .thenAccept(
            loss -> {
              synchronized (lease) {
                if (!held.lossReported().isDone()) {
                  emit(
                      id,
                      "lost",
                      "detail",
                      loss.getMessage(),
                      "valid_for",
                      loss.timeLeft().toMillis());
                  held.lossReported().complete(null);
                }
              }
            });
    return held;
  }

  private void finish() throws InterruptedException {
    List<Thread> threads = List.copyOf(cancellable.values());
    threads.forEach(Thread::interrupt);
    for (Thread thread : threads) {
      thread.join();
    }
    leases.values().forEach(held -> held.lease().releaseAsync());
    client.close();
    if (rival != null) {
      rival.close();
    }
  }
}
