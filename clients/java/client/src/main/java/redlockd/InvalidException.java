package redlockd;

/** An invalid argument or setting. The same call will fail again. */
public final class InvalidException extends RedlockdException {
  private static final long serialVersionUID = 1;

  /** The request field that the proxy rejected, or empty. */
  final String field;

  InvalidException(String message) {
    this(message, "");
  }

  InvalidException(String message, String field) {
    super(message);
    this.field = field;
  }
}
