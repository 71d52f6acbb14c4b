//! The TLS server configuration: the proxy's certificate and the CA for client certificates.
//!
//! A change to any file replaces the whole configuration for new connections. Existing connections
//! are unaffected.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tracing::{info, warn};
use webpki::EndEntityCert;

use super::validity::ValidityPeriod;
use super::{TlsError, add_ca_certificates, certificates, file_error, private_key};
use crate::hash::sha256;

/// The paths of the PEM files for the proxy's TLS listeners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerTlsFiles {
    /// The proxy's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The private key of the proxy's certificate.
    pub key: PathBuf,
    /// The CA certificates that verify client certificates. Clients can still connect without
    /// one.
    pub client_ca: Option<PathBuf>,
}

/// The HTTP versions that a TLS listener offers through ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlpnProtocols {
    /// HTTP/2 with HTTP/1.1 as a fallback, for the API port.
    Both,
    /// HTTP/1.1 only, for the metrics and health check port.
    Http1,
}

/// Returns the URI and DNS names in a client certificate, formatted as the access control file
/// expects them.
///
/// The handshake must already have verified the certificate.
pub fn subject_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(certificate) = EndEntityCert::try_from(certificate) else { return Vec::new() };
    let hosts = certificate.valid_dns_names().map(|host| format!("dns:{}", host.to_lowercase()));
    certificate.valid_uri_names().map(str::to_owned).chain(hosts).collect()
}

/// The SHA-256 hashes of the certificate, key and client CA files. `None` stands for a missing or
/// unreadable file.
type FileHashes = [Option<[u8; 32]>; 3];

/// The reloadable TLS configuration of a listener.
pub struct ServerTls {
    files: ServerTlsFiles,
    protocols: AlpnProtocols,
    state: Mutex<LoadedConfig>,
}

struct LoadedConfig {
    config: Arc<ServerConfig>,
    validity: Option<ValidityPeriod>,
    contents: FileHashes,
    /// The hashes of the files that last failed to load, and whether that failure has been logged.
    ///
    /// `None` unless the last reload failed.
    invalid: Option<(FileHashes, bool)>,
}

impl ServerTls {
    /// Loads the certificate, key and client CA files.
    pub fn open(files: ServerTlsFiles, protocols: AlpnProtocols) -> Result<Self, TlsError> {
        let contents = files.contents();
        let (config, validity) = files.read(protocols)?;
        let state = LoadedConfig { config, validity, contents, invalid: None };
        Ok(Self { files, protocols, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, LoadedConfig> {
        self.state.lock()
    }

    /// Returns the current configuration, for a new connection.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.state().config.clone()
    }

    /// Returns the validity period of the certificate that expires first in the proxy's chain.
    pub fn validity(&self) -> Option<ValidityPeriod> {
        self.state().validity
    }

    /// Returns whether the last reload rejected the TLS files, so that the previous configuration
    /// is still in use.
    pub fn is_rejected(&self) -> bool {
        self.state().invalid.is_some()
    }

    /// Reloads the TLS certificate, key and client CA files together if any of them has changed.
    ///
    /// Returns `Some(Ok(()))` after a reload, and `None` if there is nothing to report.
    ///
    /// Invalid files might be a rotation in progress. Their error is therefore returned only once,
    /// on the second consecutive check that finds the same contents.
    pub fn reload(&self) -> Option<Result<(), String>> {
        let contents = self.files.contents();
        if contents == self.state().contents {
            self.state().invalid = None;
            return None;
        }

        // Handshakes need the lock, so it is not held while a file is read.
        let loaded = self.files.read(self.protocols);
        let mut state = self.state();
        match loaded {
            Ok((config, validity)) => {
                info!(cert = %self.files.cert.display(), "reloaded the TLS certificates; new connections will use them");
                *state = LoadedConfig { config, validity, contents, invalid: None };
                Some(Ok(()))
            }
            Err(why) => {
                let before = state.invalid.filter(|(invalid, _)| *invalid == contents);
                let is_due = before.is_some_and(|(_, is_reported)| !is_reported);
                if is_due {
                    warn!(%why, "cannot load the changed TLS files; using the previous certificates");
                }
                state.invalid = Some((contents, before.is_some()));
                if is_due { Some(Err(why.to_string())) } else { None }
            }
        }
    }
}

impl ServerTlsFiles {
    fn contents(&self) -> FileHashes {
        let hash = |file: &Path| std::fs::read(file).ok().map(sha256);
        [hash(&self.cert), hash(&self.key), self.client_ca.as_deref().and_then(hash)]
    }

    fn read(
        &self,
        protocols: AlpnProtocols,
    ) -> Result<(Arc<ServerConfig>, Option<ValidityPeriod>), TlsError> {
        let provider = super::crypto_provider();
        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| file_error(Path::new("TLS"), error))?;

        let builder = match &self.client_ca {
            None => builder.with_no_client_auth(),
            Some(file) => {
                let mut roots = RootCertStore::empty();
                add_ca_certificates(&mut roots, file)?;
                // A client certificate is optional, so that a client without one gets a clear error
                // response instead of a failed handshake.
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider)
                    .allow_unauthenticated();
                builder.with_client_cert_verifier(
                    verifier.build().map_err(|error| file_error(file, error))?,
                )
            }
        };

        let chain = certificates(&self.cert)?;
        let key = private_key(&self.key)?;
        let validity = ValidityPeriod::of_chain(&chain);
        let mut config = builder.with_single_cert(chain, key).map_err(|error| {
            file_error(
                &self.cert,
                format!(
                    "the certificate cannot be used with the private key in {}: {error}",
                    self.key.display()
                ),
            )
        })?;

        config.alpn_protocols = match protocols {
            AlpnProtocols::Both => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
            AlpnProtocols::Http1 => vec![b"http/1.1".to_vec()],
        };
        Ok((Arc::new(config), validity))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn write(files: &ServerTlsFiles, cert_of: &KeyPair, key: &KeyPair) {
        let cert = CertificateParams::new(vec!["localhost".to_owned()])
            .unwrap()
            .self_signed(cert_of)
            .unwrap();
        fs::write(&files.cert, cert.pem()).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
    }

    #[test]
    fn expiry_is_the_earliest_in_the_chain() {
        let folder = tempfile::tempdir().unwrap();
        let files = ServerTlsFiles {
            cert: folder.path().join("cert"),
            key: folder.path().join("key"),
            client_ca: None,
        };
        let key = KeyPair::generate().unwrap();
        let until = |year| {
            let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().pem()
        };
        fs::write(&files.cert, until(2100) + &until(2050)).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();
        let expiry = ServerTls::open(files, AlpnProtocols::Both).unwrap().validity().unwrap().end;
        assert_eq!(expiry.as_secs(), 2_524_608_000, "2050-01-01");
    }

    #[test]
    fn changed_files_are_reloaded_atomically() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| folder.path().join(name);
        let files = ServerTlsFiles { cert: file("cert"), key: file("key"), client_ca: None };
        let (one, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        write(&files, &one, &other);
        let invalid =
            ServerTls::open(files.clone(), AlpnProtocols::Both).err().unwrap().to_string();
        assert!(
            invalid.contains("cert")
                && invalid.contains("cannot be used with the private key")
                && invalid.contains("key"),
            "{invalid}"
        );

        write(&files, &one, &one);
        let tls = ServerTls::open(files.clone(), AlpnProtocols::Both).unwrap();
        let first = tls.config();
        tls.reload();
        assert!(Arc::ptr_eq(&first, &tls.config()), "nothing has changed");
        write(&files, &other, &one);
        tls.reload();
        tls.reload();
        fs::write(&files.cert, "half of a").unwrap();
        tls.reload();
        assert!(Arc::ptr_eq(&first, &tls.config()), "the previous certificates stay in use");
        write(&files, &other, &other);
        tls.reload();
        assert!(!Arc::ptr_eq(&first, &tls.config()));
    }
}
