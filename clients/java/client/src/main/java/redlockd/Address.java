package redlockd;

import java.net.InetAddress;
import java.net.URI;
import java.net.URISyntaxException;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.List;

/** A proxy's address, both as the user wrote it and as a gRPC target. */
record Address(String text, String target, boolean isTls) {
  static final String DEFAULT = "http://127.0.0.1:50051";

  private static final String UNIX = "unix:";

  /** Parses a comma-separated list of addresses. */
  static List<Address> parseList(String list, Credentials credentials) {
    List<String> entries = new ArrayList<>();
    for (String entry : list.split(",")) {
      // Check all entries before any error quotes one, because a comma can split a password.
      if (entry.contains("@") && !entry.strip().startsWith(UNIX)) {
        throw new InvalidException("servers: remove the user name or password from the address");
      }
      if (!entry.isBlank()) {
        entries.add(entry.strip());
      }
    }
    if (entries.isEmpty()) {
      throw new InvalidException("servers: no address was given; pass a URL such as " + DEFAULT);
    }
    return entries.stream().map(entry -> parse(entry, credentials)).toList();
  }

  private static Address parse(String text, Credentials credentials) {
    try {
      if (text.startsWith(UNIX)) {
        String path = text.substring(UNIX.length()).replaceFirst("^//", "");
        require(path.startsWith("/"), text, "the socket path must be absolute");
        return new Address(text, new URI("unix", "", path, null, null).toString(), false);
      }
      boolean isBare = !text.contains("://");
      URI uri = new URI(isBare ? (credentials.hasTls() ? "https://" : "http://") + text : text);
      boolean isTls = "https".equals(uri.getScheme());
      require(
          isTls || "http".equals(uri.getScheme()), text, "the scheme must be http, https or unix");
      // URI.getHost rejects underscores, which are common in container names.
      String authority = uri.getRawAuthority() == null ? "" : uri.getRawAuthority();
      require(
          authority.matches("(\\[[^]]+]|[\\w.-]+)(:\\d{1,5})?") && uri.getPort() <= 65535,
          text,
          "the host or port is invalid");
      require(
          uri.getPath().matches("/*") && uri.getQuery() == null && uri.getFragment() == null,
          text,
          "the address must not contain a path, query or fragment");
      if (isBare && !isTls && credentials.tokenFile() != null && !isLoopback(uri.getHost())) {
        throw new InvalidException(
            ("servers: %1$s: the token would be sent unencrypted; write https://%1$s, or"
                    + " http://%1$s if the network encrypts it")
                .formatted(text));
      }
      if (!authority.matches(".*:\\d+")) {
        authority += isTls ? ":443" : ":80";
      }
      return new Address(text, new URI("dns", "", "/" + authority, null, null).toString(), isTls);
    } catch (URISyntaxException e) {
      throw invalid(text, "not a valid URL");
    }
  }

  /** Returns whether a host has the same address whatever DNS returns. */
  static boolean isFixed(String host) {
    return host.equalsIgnoreCase("localhost") || host.matches("\\[.+]|\\d+(\\.\\d+){3}");
  }

  /** Returns whether a host, which is null if it has unusual characters, is a loopback address. */
  private static boolean isLoopback(String host) {
    try {
      return host != null && isFixed(host) && InetAddress.getByName(host).isLoopbackAddress();
    } catch (UnknownHostException e) {
      return false;
    }
  }

  private static void require(boolean condition, String text, String problem) {
    if (!condition) {
      throw invalid(text, problem);
    }
  }

  private static InvalidException invalid(String text, String problem) {
    return new InvalidException(
        "servers: " + text + ": " + problem + "; use a URL such as " + DEFAULT);
  }

  boolean isSocket() {
    return target.startsWith(UNIX);
  }
}
