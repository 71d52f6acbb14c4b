package redlockd;

/** A call to which no proxy, or no quorum of nodes, responded in time. A retry may succeed. */
public final class UnavailableException extends RedlockdException {
  private static final long serialVersionUID = 1;

  /** Whether the proxy itself sent this error, so that it has granted nothing. */
  final boolean isFromProxy;

  /** Whether the request was never sent, or a capacity limit has rejected it. */
  final boolean hadNoEffect;

  /** The retry delay that the proxy suggested, in nanoseconds, or 0. */
  final long retryAfter;

  UnavailableException(String message) {
    this(message, false, false, 0);
  }

  UnavailableException(String message, boolean isFromProxy, boolean hadNoEffect, long retryAfter) {
    super(message);
    this.isFromProxy = isFromProxy;
    this.hadNoEffect = hadNoEffect;
    this.retryAfter = retryAfter;
  }

  static UnavailableException closed() {
    return new UnavailableException("the client was closed; create a new one to acquire locks");
  }
}
