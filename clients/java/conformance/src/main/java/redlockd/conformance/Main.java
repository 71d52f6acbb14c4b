package redlockd.conformance;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import redlockd.ContendedException;
import redlockd.InvalidException;
import redlockd.Lease;
import redlockd.LockClient;
import redlockd.LockOptions;
import redlockd.LostException;
import redlockd.NotAllowedException;
import redlockd.RedlockdException;

/** The driver for the conformance suite. The file clients/README.md describes its protocol. */
public final class Main {
  private static final Gson GSON = new GsonBuilder().serializeNulls().create();

  /** A lease, and a future that completes when its loss has been reported. */
  private record Held(Lease lease, CompletableFuture<Void> lossReported) {}

  private final PrintStream output = new PrintStream(System.out, true, StandardCharsets.UTF_8);
  private final LockClient client = LockClient.fromEnv();
  private final Map<Long, Thread> cancellable = new ConcurrentHashMap<>();
  private final Map<Long, Held> leases = new ConcurrentHashMap<>();

  private Main() {}

  /** Runs commands until standard input closes. */
  public static void main(String[] arguments) throws IOException, InterruptedException {
    Main driver = new Main();
    BufferedReader input =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      driver.start(JsonParser.parseString(line).getAsJsonObject());
    }
    driver.finish();
  }

  /** Runs a command on its own thread, which a later cancel command interrupts. */
  private void start(JsonObject command) {
    long id = command.get("id").getAsLong();
    String action = command.get("do").getAsString();
    if (action.equals("cancel")) {
      Optional.ofNullable(cancellable.get(id)).ifPresent(Thread::interrupt);
      return;
    }
    Thread thread =
        new Thread(
            () -> {
              try {
                run(id, action, command);
              } catch (InterruptedException e) {
                emit(id, "cancelled");
              } catch (RedlockdException e) {
                emitError(id, e);
              } finally {
                cancellable.remove(id, Thread.currentThread());
              }
            });
    if (action.equals("lock") || action.equals("lead")) {
      cancellable.put(id, thread);
    }
    thread.setDaemon(true);
    thread.start();
  }

  private void run(long id, String action, JsonObject command) throws InterruptedException {
    switch (action) {
      case "lock" -> lock(id, command);
      case "attach" ->
          hold(id, client.attach(command.get("lock_id").getAsString(), options(command)));
      case "lead" ->
          client.lead(name(command), options(command), lease -> leadUntilInterrupted(id, lease));
      case "leader" -> emit(id, "leader", "owner", client.leader(name(command)).orElse(null));
      case "block" -> {
        Thread.sleep(command.get("for").getAsLong());
        emit(id, "done");
      }
      case "close" -> {
        List<Held> open = leases.values().stream().filter(held -> held.lease().isValid()).toList();
        client.close();
        open.forEach(held -> held.lossReported().join());
        emit(id, "closed");
      }
      default -> runOnLease(id, action, command);
    }
  }

  private void runOnLease(long id, String action, JsonObject command) throws InterruptedException {
    Held held = leases.get(id);
    if (action.equals("valid")) {
      emit(id, "valid", "valid_for", held == null ? 0 : held.lease().validFor().toMillis());
      return;
    }
    if (held == null) {
      emit(id, "not_held");
      return;
    }
    Lease lease = held.lease();
    if (!lease.isValid()) {
      held.lossReported().join();
    }
    switch (action) {
      case "release" -> {
        leases.remove(id);
        if (flag(command, "failed")) {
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
      default -> emit(id, "invalid", "detail", "unknown command " + action);
    }
  }

  private void lock(long id, JsonObject command) throws InterruptedException {
    if (flag(command, "try")) {
      client
          .tryLock(name(command), options(command))
          .ifPresentOrElse(lease -> hold(id, lease), () -> emit(id, "busy"));
    } else {
      hold(id, client.lock(name(command), options(command)));
    }
  }

  private void hold(long id, Lease lease) {
    Held held = new Held(lease, new CompletableFuture<>());
    leases.put(id, held);
    emit(id, "held", "token", lease.token(), "slot", lease.slot());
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
  }

  private void leadUntilInterrupted(long id, Lease lease) throws InterruptedException {
    emit(id, "leads", "token", lease.token());
    try {
      new CountDownLatch(1).await();
    } finally {
      emit(id, "follows");
    }
  }

  private void finish() throws InterruptedException {
    List<Thread> threads = List.copyOf(cancellable.values());
    threads.forEach(Thread::interrupt);
    for (Thread thread : threads) {
      thread.join();
    }
    leases.values().forEach(held -> held.lease().releaseAsync());
    client.close();
  }

  private static String name(JsonObject command) {
    return command.get("name").getAsString();
  }

  private static boolean flag(JsonObject command, String key) {
    return command.has(key) && command.get(key).getAsBoolean();
  }

  private static LockOptions options(JsonObject command) {
    LockOptions options = LockOptions.defaults();
    for (Map.Entry<String, JsonElement> field : command.entrySet()) {
      JsonElement value = field.getValue();
      options =
          switch (value.isJsonNull() ? "" : field.getKey()) {
            case "ttl" -> options.ttl(millis(value));
            case "wait" -> options.waitFor(millis(value));
            case "notice" -> options.notice(millis(value));
            case "at_most_every" -> options.atMostEvery(millis(value));
            case "at_most_for" -> options.atMostFor(millis(value));
            case "owner" -> options.owner(value.getAsString());
            case "reason" -> options.reason(value.getAsString());
            case "shared" -> options.shared(value.getAsBoolean());
            case "subtree" -> options.subtree(value.getAsBoolean());
            case "slots" -> options.slots(value.getAsInt());
            case "and" -> options.and(GSON.fromJson(value, String[].class));
            default -> options;
          };
    }
    return options;
  }

  private static Duration millis(JsonElement value) {
    return Duration.ofMillis(value.getAsLong());
  }

  private void emitError(long id, RedlockdException error) {
    String detail = error.getMessage();
    if (error instanceof ContendedException held) {
      Long holdLeft = held.holdLeft().map(Duration::toMillis).orElse(null);
      emit(
          id,
          "contended",
          "detail",
          detail,
          "owner",
          held.owner(),
          "reason",
          held.reason(),
          "hold_left",
          holdLeft);
    } else if (error instanceof LostException) {
      emit(id, "not_held", "detail", detail);
    } else if (error instanceof InvalidException) {
      emit(id, "invalid", "detail", detail);
    } else {
      emit(
          id,
          error instanceof NotAllowedException ? "not_allowed" : "unavailable",
          "detail",
          detail);
    }
  }

  /** Prints an event. The fields alternate between keys and values. */
  private void emit(long id, String type, Object... fields) {
    Map<Object, Object> event = new LinkedHashMap<>();
    event.put("id", id);
    event.put("is", type);
    for (int i = 0; i < fields.length; i += 2) {
      event.put(fields[i], fields[i + 1]);
    }
    output.println(GSON.toJson(event));
  }
}
