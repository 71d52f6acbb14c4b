package redlockd;

/** A call to which no proxy, or no quorum of nodes, responded in time. A retry may succeed. */
public final class UnavailableException extends RedlockdException {
  private static final long serialVersionUID = 1;

  /** Whether the proxy itself sent this error. Otherwise the request may have taken effect. */
  final boolean isFromProxy;

  /** The retry delay that the proxy suggested, in nanoseconds, or 0. */
  final long retryAfter;

  UnavailableException(String message) {
    this(message, false, 0);
  }

  UnavailableException(String message, boolean isFromProxy, long retryAfter) {
    super(message);
    this.isFromProxy = isFromProxy;
    this.retryAfter = retryAfter;
  }

  static UnavailableException closed() {
    return new UnavailableException("the client was closed; create a new one to acquire locks");
  }
}
