package redlockd;

import redlock.v1.Lock.AcquireRequest;

/**
 * A lease as a proxy has granted it.
 *
 * @param token the fencing token, or 0 if there is none
 * @param holdEnd the end of the {@code atMostEvery} period, or 0 if there is none
 * @param request the request that was granted, or null for an attached lease
 */
record Grant(
    String name,
    String lockId,
    long token,
    int slot,
    Proxy proxy,
    long expiry,
    long holdEnd,
    AcquireRequest request) {

  boolean hasToken() {
    return token > 0;
  }

  /** Returns a description without the lock ID and the request ID, which are secret. */
  @Override
  public String toString() {
    return "lease of "
        + Text.sanitize(name)
        + (hasToken() ? " with token " + token : " without a token");
  }
}
