package redlockd;

/** A failed authentication or a missing permission. */
public final class NotAllowedException extends RedlockdException {
  private static final long serialVersionUID = 1;

  NotAllowedException(String message) {
    super(message);
  }
}
