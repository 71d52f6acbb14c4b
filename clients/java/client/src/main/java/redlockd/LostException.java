package redlockd;

import java.time.Duration;

/** A lease that ended before it was released. Another client may now hold the lock. */
public final class LostException extends RedlockdException {
  private static final long serialVersionUID = 1;

  private final String name;
  private final String detail;
  private final Duration timeLeft;

  LostException(String name, String detail, Duration timeLeft) {
    super("the lease" + (name.isEmpty() ? "" : " of " + name) + " is lost: " + detail);
    this.name = name;
    this.detail = detail;
    this.timeLeft = timeLeft;
  }

  /** Returns the lock name, which is empty if {@link LockClient#attach} found no lease. */
  public String name() {
    return name;
  }

  /** Returns the validity that remained at the loss. The work must stop within this time. */
  public Duration timeLeft() {
    return timeLeft;
  }

  /** Returns a new instance, because try-with-resources cannot suppress an exception in itself. */
  LostException copy() {
    return new LostException(name, detail, timeLeft);
  }
}
