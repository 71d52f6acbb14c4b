//! Records when the certificate chains of Redis servers expire, while they are verified.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

use super::nodes::LoadedFiles;
use super::validity::ValidityPeriod;

/// A verifier that notes the earliest expiry among the chains that it accepts.
#[derive(Debug)]
pub(crate) struct ValidityRecorder {
    verifier: Arc<WebPkiServerVerifier>,
    earliest: Mutex<Option<ValidityPeriod>>,
}

impl ValidityRecorder {
    /// Makes `loaded` verify servers with a new recorder. Returns `None` if it trusts no CA.
    pub(crate) fn install(loaded: &mut LoadedFiles) -> Option<Arc<Self>> {
        let provider = super::crypto_provider();
        let verifier = WebPkiServerVerifier::builder_with_provider(loaded.roots.clone(), provider);
        let recorder =
            Arc::new(Self { verifier: verifier.build().ok()?, earliest: Mutex::default() });

        loaded.config.dangerous().set_certificate_verifier(recorder.clone());
        // A resumed session has no certificate exchange.
        loaded.config.resumption = Resumption::disabled();
        Some(recorder)
    }

    /// Returns the period of the certificate that expires first, or `None` if no chain was accepted.
    pub(crate) fn earliest(&self) -> Option<ValidityPeriod> {
        *self.earliest.lock()
    }
}

impl ServerCertVerifier for ValidityRecorder {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified =
            self.verifier.verify_server_cert(leaf, intermediates, name, ocsp_response, now)?;

        // The chain is valid, so it does not depend on an expired certificate that it contains.
        let periods = std::iter::once(leaf)
            .chain(intermediates)
            .filter_map(ValidityPeriod::of)
            .filter(|period| period.end.as_secs() >= now.as_secs());
        let mut earliest = self.earliest.lock();
        *earliest = periods.chain(*earliest).min_by_key(|period| period.end);
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
