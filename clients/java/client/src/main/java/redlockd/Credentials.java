package redlockd;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import javax.net.ssl.KeyManager;

/**
 * The TLS and token settings, each of which may be null. The files are read on each use, so they
 * can be rotated without a restart.
 */
record Credentials(Path caFile, Path certFile, Path keyFile, Path tokenFile, String serverName) {
  private static final int MAX_FILE_SIZE = 1 << 20;

  /** Returns whether an address without a scheme means https. */
  boolean hasTls() {
    return caFile != null || certFile != null;
  }

  ChannelCredentials tls() {
    if ((certFile == null) != (keyFile == null)) {
      throw new InvalidException("a client certificate requires both certFile and keyFile");
    }
    TlsChannelCredentials.Builder builder = TlsChannelCredentials.newBuilder();
    try {
      if (caFile != null) {
        builder.trustManager(new ByteArrayInputStream(readCertificates("caFile", caFile)));
      }
      if (certFile != null) {
        builder.keyManager(readClientCertificate());
      }
    } catch (IOException e) {
      throw new AssertionError("reading from memory cannot fail", e);
    }
    return builder.build();
  }

  private byte[] readKey() {
    byte[] key = read("keyFile", keyFile);
    if (!new String(key, StandardCharsets.US_ASCII).contains("BEGIN PRIVATE KEY")) {
      throw new InvalidException(
          "keyFile: "
              + keyFile
              + " is not an unencrypted PKCS #8 key;"
              + " convert it with `openssl pkcs8 -topk8 -nocrypt`");
    }
    return key;
  }

  private KeyManager[] readClientCertificate() throws IOException {
    byte[] key = readKey();
    try {
      var certificate = new ClientCertificate(readCertificates("certFile", certFile), key);
      // A token identifies the client, so the JDK may then withhold an untrusted certificate.
      return tokenFile == null ? new KeyManager[] {certificate} : certificate.onlyIfTrusted();
    } catch (GeneralSecurityException e) {
      throw new InvalidException(
          "cannot use %s with the key %s: %s; check certFile and keyFile"
              .formatted(certFile, keyFile, e.getMessage()));
    }
  }

  /** Returns the bearer token, or an empty string if none is configured. */
  String token() {
    if (tokenFile == null) {
      return "";
    }
    String text = new String(read("tokenFile", tokenFile), StandardCharsets.UTF_8);
    String token = text.replace("\ufeff", "").strip(); // Editors may add a byte order mark.
    if (token.isEmpty() || !token.chars().allMatch(c -> c > ' ' && c <= '~')) {
      throw new InvalidException(
          "tokenFile: " + tokenFile + " must contain one token of printable ASCII without spaces");
    }
    return token;
  }

  private static byte[] readCertificates(String option, Path path) {
    byte[] pem = read(option, path);
    boolean hasCertificate;
    try {
      CertificateFactory factory = CertificateFactory.getInstance("X.509");
      hasCertificate = factory.generateCertificate(new ByteArrayInputStream(pem)) != null;
    } catch (CertificateException e) {
      hasCertificate = false;
    }
    if (!hasCertificate) {
      throw new InvalidException(option + ": " + path + " must start with a PEM certificate");
    }
    return pem;
  }

  private static byte[] read(String option, Path path) {
    try (InputStream file = new FileInputStream(path.toFile())) {
      byte[] content = file.readNBytes(MAX_FILE_SIZE + 1);
      if (content.length > MAX_FILE_SIZE) {
        throw new InvalidException(option + ": " + path + " is larger than 1 MiB; check the path");
      }
      return content;
    } catch (IOException e) {
      throw new InvalidException(option + ": cannot read " + e.getMessage() + "; check the path");
    }
  }
}
