//! Keeps the first release's TLS client setup function available for backward compatibility. Its
//! replacement is in `tls::nodes`.

use std::path::Path;

pub use redlockd_cluster::tls::TlsError;
use redlockd_cluster::tls::nodes::{NodeTls, TlsFiles};
use rustls::ClientConfig;

/// Builds the TLS configuration for connections to Redis nodes.
///
/// Trusts `ca`, or the system's certificate authorities for `None`. `identity` is the client
/// certificate and its private key.
#[deprecated = "use `tls::nodes::Tls`, which reloads changed files"]
pub fn client_config(
    ca: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, TlsError> {
    let files = TlsFiles {
        ca: ca.map(Path::to_owned),
        cert: identity.map(|(cert, _)| cert.to_owned()),
        key: identity.map(|(_, key)| key.to_owned()),
    };
    Ok(NodeTls::open(&files)?.config())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_the_client_certificate_and_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let (cert, key) = (directory.path().join("cert.pem"), directory.path().join("key.pem"));
        let generated = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
        std::fs::write(&cert, generated.cert.pem()).unwrap();
        std::fs::write(&key, generated.signing_key.serialize_pem()).unwrap();

        assert!(
            client_config(Some(&cert), Some((&cert, &key)))
                .unwrap()
                .client_auth_cert_resolver
                .has_certs()
        );
        assert!(!client_config(Some(&cert), None).unwrap().client_auth_cert_resolver.has_certs());
        assert!(client_config(Some(&key), None).unwrap_err().to_string().contains("key.pem"));
    }
}
