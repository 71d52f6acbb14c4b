package redlockd;

import java.time.Duration;

/** Conversions for the nanosecond counts in which the client stores all times and durations. */
final class Durations {
  static final long MILLISECOND = 1_000_000;
  static final long SECOND = 1_000 * MILLISECOND;

  /** The longest duration, about 73 years. The sum of three such values does not overflow. */
  static final long FOREVER = 1L << 61;

  private Durations() {}

  /** Converts a non-negative duration, capped at {@link #FOREVER}. */
  static long nanos(Duration duration) {
    return duration.getSeconds() >= FOREVER / SECOND ? FOREVER : duration.toNanos();
  }

  static long nanos(com.google.protobuf.Duration duration) {
    long seconds = Math.clamp(duration.getSeconds(), 0, FOREVER / SECOND);
    return Math.max(0, seconds * SECOND + duration.getNanos());
  }

  /** Converts to a protobuf duration, rounded up to milliseconds. Negative values become 0. */
  static com.google.protobuf.Duration proto(long nanos) {
    long millis = (Math.max(0, nanos) + MILLISECOND - 1) / MILLISECOND;
    return com.google.protobuf.Duration.newBuilder()
        .setSeconds(millis / 1_000)
        .setNanos((int) (millis % 1_000 * MILLISECOND))
        .build();
  }
}
