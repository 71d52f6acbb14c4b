package redlockd.conformance;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;
import redlockd.ContendedException;
import redlockd.InvalidException;
import redlockd.Lease;
import redlockd.LostException;
import redlockd.NotAllowedException;
import redlockd.RedlockdException;

/** The driver's output. */
final class Events {
  private static final Gson GSON = new GsonBuilder().serializeNulls().create();
  private static final PrintStream OUTPUT =
      new PrintStream(System.out, true, StandardCharsets.UTF_8);

  private Events() {}

  /** Prints an event. The fields alternate between keys and values. */
  static void emit(long id, String type, Object... fields) {
    Map<Object, Object> event = new LinkedHashMap<>();
    event.put("id", id);
    event.put("is", type);
    for (int i = 0; i < fields.length; i += 2) {
      event.put(fields[i], fields[i + 1]);
    }
    OUTPUT.println(GSON.toJson(event));
  }

  /** Returns the value of an event's token field, which is null if the lease has none. */
  static Long tokenOf(Lease lease) {
    return lease.hasToken() ? lease.token() : null;
  }

  static void emitError(long id, RedlockdException error) {
    String detail = error.getMessage();
    if (error instanceof ContendedException held) {
      Long holdLeft = held.holdLeft().map(Duration::toMillis).orElse(null);
      emit(
          id,
          "contended",
          "detail",
          detail,
          "name",
          held.name(),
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
    } else if (error instanceof NotAllowedException) {
      emit(id, "not_allowed", "detail", detail);
    } else {
      emit(id, "unavailable", "detail", detail);
    }
  }
}
