package redlockd;

import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Optional;
import redlock.v1.Lock.Contended;

/** A lock that another client still held when the wait ended. */
public final class ContendedException extends RedlockdException {
  private static final long serialVersionUID = 1;

  private final String name;
  private final Contended details;

  ContendedException(String name, Contended details) {
    super(describe(name, details));
    this.name = name;
    this.details = details;
  }

  private static String describe(String name, Contended details) {
    String owner = details.getOwner().isEmpty() ? "an unnamed client" : details.getOwner();
    String message = name + " is held by " + owner;
    if (details.hasHoldLeft()) {
      Instant end = Instant.now().plusNanos(Durations.nanos(details.getHoldLeft()));
      message += " until " + end.truncatedTo(ChronoUnit.SECONDS);
    }
    return details.getReason().isEmpty() ? message : message + " (" + details.getReason() + ")";
  }

  /** Returns the name that was unavailable. */
  public String name() {
    return name;
  }

  /** Returns the holder's owner label, which is empty if it is unknown. */
  public String owner() {
    return details.getOwner();
  }

  /** Returns the time until the lease expires if its holder neither renews nor releases it. */
  public Duration retryAfter() {
    return Duration.ofNanos(Durations.nanos(details.getRetryAfter()));
  }

  /** Returns the holder's reason. Proxies only report it together with {@link #holdLeft}. */
  public String reason() {
    return details.getReason();
  }

  /** Returns the remaining time of the long hold or minimum hold that blocks the lock, if any. */
  public Optional<Duration> holdLeft() {
    return details.hasHoldLeft()
        ? Optional.of(Duration.ofNanos(Durations.nanos(details.getHoldLeft())))
        : Optional.empty();
  }
}
