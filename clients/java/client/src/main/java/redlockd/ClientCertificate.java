package redlockd;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.Principal;
import java.security.PrivateKey;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.X509ExtendedKeyManager;

/**
 * A key manager that presents one certificate, whichever CAs the proxy names.
 *
 * <p>The JDK's key managers send no certificate to a proxy that does not yet trust its CA. That
 * proxy would refuse the anonymous calls, whereas a failed handshake leads to the next proxy.
 */
final class ClientCertificate extends X509ExtendedKeyManager {
  private static final String ALIAS = "client";

  private final List<X509Certificate> chain = new ArrayList<>();
  private final PrivateKey key;

  /** Parses the contents of two PEM files. The key must be in the PKCS #8 format. */
  ClientCertificate(byte[] certificatePem, byte[] keyPem) throws GeneralSecurityException {
    CertificateFactory factory = CertificateFactory.getInstance("X.509");
    for (byte[] block : decodeBlocks(certificatePem, "CERTIFICATE")) {
      chain.add((X509Certificate) factory.generateCertificate(new ByteArrayInputStream(block)));
    }

    String algorithm = chain.get(0).getPublicKey().getAlgorithm();
    PKCS8EncodedKeySpec spec = new PKCS8EncodedKeySpec(decodeBlocks(keyPem, "PRIVATE KEY").get(0));
    key = KeyFactory.getInstance(algorithm).generatePrivate(spec);
  }

  /** Returns the JDK's key managers, which present the certificate only if a proxy names its CA. */
  KeyManager[] onlyIfTrusted() throws GeneralSecurityException, IOException {
    char[] noPassword = {};
    KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
    store.load(null, null);
    store.setKeyEntry(ALIAS, key, noPassword, getCertificateChain(ALIAS));

    var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    factory.init(store, noPassword);
    return factory.getKeyManagers();
  }

  /** Returns the blocks of one type, and at least one. A file may also contain other types. */
  private static List<byte[]> decodeBlocks(byte[] pem, String type)
      throws GeneralSecurityException {
    List<byte[]> blocks;
    try {
      blocks =
          Pattern.compile("BEGIN " + type + "-+([^-]+)-+END")
              .matcher(new String(pem, StandardCharsets.US_ASCII))
              .results()
              .map(block -> Base64.getMimeDecoder().decode(block.group(1)))
              .toList();
    } catch (IllegalArgumentException e) {
      blocks = List.of();
    }
    if (blocks.isEmpty()) {
      throw new GeneralSecurityException("no complete " + type + " block");
    }
    return blocks;
  }

  @Override
  public String chooseEngineClientAlias(String[] keyTypes, Principal[] issuers, SSLEngine engine) {
    return ALIAS;
  }

  @Override
  public String chooseClientAlias(String[] keyTypes, Principal[] issuers, Socket socket) {
    return ALIAS;
  }

  @Override
  public String[] getClientAliases(String keyType, Principal[] issuers) {
    return new String[] {ALIAS};
  }

  @Override
  public X509Certificate[] getCertificateChain(String alias) {
    return chain.toArray(X509Certificate[]::new);
  }

  @Override
  public PrivateKey getPrivateKey(String alias) {
    return key;
  }

  @Override
  public String chooseServerAlias(String keyType, Principal[] issuers, Socket socket) {
    return null;
  }

  @Override
  public String[] getServerAliases(String keyType, Principal[] issuers) {
    return null;
  }
}
