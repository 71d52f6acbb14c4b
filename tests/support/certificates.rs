//! Generates a throwaway CA and certificates signed by it, as PEM files.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};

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
        // Python requires this extension, and the key identifier in `issue`.
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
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
        self.issue(CertificateParams::new([name.to_owned()]).unwrap(), cert, key);
    }

    /// Issues a certificate for 127.0.0.1 that is valid during `period`, in Unix seconds.
    pub fn sign_for_period(&self, period: Range<u64>, cert: &Path, key: &Path) {
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.not_before = epoch + Duration::from_secs(period.start);
        params.not_after = epoch + Duration::from_secs(period.end);
        self.issue(params, cert, key);
    }

    fn issue(&self, mut params: CertificateParams, cert: &Path, key: &Path) {
        params.use_authority_key_identifier_extension = true;
        let key_pair = KeyPair::generate().unwrap();
        let signed = params.signed_by(&key_pair, &self.issuer).unwrap();
        std::fs::write(cert, signed.pem()).unwrap();
        std::fs::write(key, key_pair.serialize_pem()).unwrap();
    }

    /// Returns the path of a file called `name` in the temporary directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}
