package redlockd.conformance;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.Map;
import redlockd.LockOptions;

/** One line of the driver's input. */
record Command(JsonObject fields) {
  long id() {
    return number("id");
  }

  String action() {
    return text("do");
  }

  String name() {
    return text("name");
  }

  boolean has(String key) {
    return fields.has(key) && !fields.get(key).isJsonNull();
  }

  boolean flag(String key) {
    return has(key) && fields.get(key).getAsBoolean();
  }

  long number(String key) {
    return fields.get(key).getAsLong();
  }

  /** Returns a string field, which is empty if it is absent. */
  String text(String key) {
    return has(key) ? fields.get(key).getAsString() : "";
  }

  Duration duration(String key) {
    return Duration.ofMillis(number(key));
  }

  LockOptions options() {
    LockOptions options = LockOptions.defaults();
    for (Map.Entry<String, JsonElement> field : fields.entrySet()) {
      String key = field.getKey();
      options =
          switch (has(key) ? key : "") {
            case "ttl" -> options.ttl(duration(key));
            case "wait" -> options.waitFor(duration(key));
            case "notice" -> options.notice(duration(key));
            case "at_most_every" -> options.atMostEvery(duration(key));
            case "at_most_for" -> options.atMostFor(duration(key));
            case "owner" -> options.owner(text(key));
            case "reason" -> options.reason(text(key));
            case "shared" -> options.shared(flag(key));
            case "subtree" -> options.subtree(flag(key));
            case "reentrant" -> options.reentrant(flag(key));
            case "best_effort_token" -> options.bestEffortToken(flag(key));
            case "slots" -> options.slots(field.getValue().getAsInt());
            case "and" -> options.and(texts(field.getValue()));
            default -> options;
          };
    }
    return options;
  }

  private static String[] texts(JsonElement array) {
    return array.getAsJsonArray().asList().stream()
        .map(JsonElement::getAsString)
        .toArray(String[]::new);
  }
}
