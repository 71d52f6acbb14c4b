package redlockd;

import static redlockd.Durations.MILLISECOND;
import static redlockd.Durations.SECOND;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;

/** The last error from each proxy that one operation has tried. */
final class ProxyErrors {
  private static final long MIN_BACKOFF = 10 * MILLISECOND;
  private static final long DEFAULT_BACKOFF = 100 * MILLISECOND;
  private static final long MAX_BACKOFF = SECOND;

  private final Map<Proxy, String> messages = new LinkedHashMap<>();

  /** Records an error and returns the retry delay, which is 0 until every proxy has failed. */
  long add(Proxy proxy, Throwable error) {
    messages.put(proxy, error.getMessage());
    long hint = error instanceof UnavailableException failure ? failure.retryAfter : 0;
    return messages.containsKey(proxy.next) ? backoff(hint) : 0;
  }

  /** Returns a delay with jitter, based on a proxy's hint or on a default if the hint is 0. */
  static long backoff(long hint) {
    long delay = hint == 0 ? DEFAULT_BACKOFF : Math.clamp(hint, MIN_BACKOFF, MAX_BACKOFF);
    return ThreadLocalRandom.current().nextLong(delay / 2, delay);
  }

  boolean isEmpty() {
    return messages.isEmpty();
  }

  void clear() {
    messages.clear();
  }

  @Override
  public String toString() {
    return String.join("; ", messages.values());
  }
}
