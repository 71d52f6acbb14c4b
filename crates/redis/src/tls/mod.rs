//! TLS configuration, using rustls with ring. [`nodes`] covers connections to Redis, and [`server`]
//! covers connections from clients. Both reload their files when these change.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use redlock_types::tls_error;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

pub mod nodes;
pub mod server;
pub(crate) mod unverified;
pub mod validity;
pub(crate) mod validity_recorder;

/// An error in a certificate or key file, with the file's path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", file.display())]
pub struct TlsError {
    file: PathBuf,
    message: String,
}

/// Returns ring's algorithms, which fred and tonic also use.
#[allow(deprecated, reason = "ring lacks post-quantum key exchange, but is the only TLS stack")]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn file_error(file: &Path, what: impl ToString) -> TlsError {
    TlsError { file: file.to_owned(), message: tls_error::describe(&what.to_string()) }
}

/// Adds the CA certificates in `file` to `roots`.
fn add_ca_certificates(roots: &mut RootCertStore, file: &Path) -> Result<(), TlsError> {
    for certificate in certificates(file)? {
        roots.add(certificate).map_err(|error| {
            file_error(
                file,
                format!("the file contains an unusable CA certificate ({error}); use an X.509 version 3 certificate"),
            )
        })?;
    }
    Ok(())
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_file_iter(file).map_err(|error| file_error(file, error))?.collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(file_error(file, "the file contains no PEM certificate")),
        Err(error) => Err(file_error(file, error)),
    }
}

fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_file(file)
        .map_err(|error| file_error(file, format!("cannot read a PEM private key: {error}")))
}
