package redlockd;

import static redlockd.Durations.SECOND;

/** The limits on the batches of one method at one proxy. */
final class BatchPolicy {
  private static final int MAX_ENTRIES = 256;
  private static final int MAX_REQUEST_BYTES = 60_000;

  /** How long a proxy that has rejected a batch gets only single calls. */
  private static final long RETRY_INTERVAL = 60 * SECOND;

  private volatile long suspendedUntil;

  /** Returns whether a proxy accepts a batch of this size. One entry always fits. */
  static boolean fits(int entries, int bytes) {
    return entries == 1 || (entries <= MAX_ENTRIES && bytes <= MAX_REQUEST_BYTES);
  }

  boolean isAllowed(long now) {
    return now >= suspendedUntil;
  }

  /** Stops batches for the retry interval, which starts at the time of the rejection. */
  void suspend(long rejectedAt) {
    suspendedUntil = rejectedAt + RETRY_INTERVAL;
  }
}
