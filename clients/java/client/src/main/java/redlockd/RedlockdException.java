package redlockd;

/** The base class of all errors that the client reports. */
public abstract class RedlockdException extends RuntimeException {
  private static final long serialVersionUID = 1;

  RedlockdException(String message) {
    super(Text.sanitize(message));
  }
}
