//! Generates a throwaway CA and certificates signed by it, as PEM files.

use std::path::{Path, PathBuf};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// A test CA and a server certificate, stored in a temporary directory.
pub struct Certificates {
    directory: tempfile::TempDir,
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// Path of the CA certificate.
    pub ca: PathBuf,
    /// Path of the server certificate, which is valid for 127.0.0.1.
    pub cert: PathBuf,
    /// Path of the server certificate's private key.
    pub key: PathBuf,
}

impl Certificates {
    pub fn new() -> Self {
        let mut params = CertificateParams::new([]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "the CA of this test");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let ca = directory.path().join("ca.pem");
        std::fs::write(&ca, issuer.pem()).unwrap();
        let [cert, key] = ["cert.pem", "key.pem"].map(|name| directory.path().join(name));
        let certificates = Self { directory, issuer, ca, cert, key };
        certificates.sign("127.0.0.1", &certificates.cert, &certificates.key);
        certificates
    }

    /// Issues a certificate for `name` and writes it and its private key to the given paths.
    pub fn sign(&self, name: &str, cert: &Path, key: &Path) {
        let key_pair = KeyPair::generate().unwrap();
        let signed = CertificateParams::new([name.to_owned()])
            .unwrap()
            .signed_by(&key_pair, &self.issuer)
            .unwrap();
        std::fs::write(cert, signed.pem()).unwrap();
        std::fs::write(key, key_pair.serialize_pem()).unwrap();
    }

    /// Returns the path of a file called `name` in the temporary directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}
