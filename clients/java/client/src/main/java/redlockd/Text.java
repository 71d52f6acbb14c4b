package redlockd;

import java.net.InetAddress;
import java.net.UnknownHostException;

/** Helpers for error messages and owner labels. */
final class Text {
  private static final int MAX_MESSAGE_LENGTH = 4096;

  private Text() {}

  /** Makes untrusted text safe to log: one line of limited length without control characters. */
  static String sanitize(String text) {
    String line = truncate(text, MAX_MESSAGE_LENGTH).strip().replaceAll("\\s*\n\\s*", "; ");
    return line.replaceAll("[\\p{Cc}\\p{Cf}\\p{Zl}\\p{Zp}]", "?");
  }

  /** Returns {@code user@host:pid}, cleaned and truncated to be a valid owner label. */
  static String defaultOwner() {
    String host;
    try {
      host = InetAddress.getLocalHost().getHostName();
    } catch (UnknownHostException e) {
      host = System.getenv().getOrDefault("HOSTNAME", "unknown");
    }
    String user = System.getProperty("user.name", "unknown");
    String label = truncate(user, 32) + "@" + truncate(host, 80);
    return label.replaceAll("[^ -~]|;", "_") + ":" + ProcessHandle.current().pid();
  }

  private static String truncate(String text, int length) {
    return text.substring(0, Math.min(text.length(), length));
  }
}
