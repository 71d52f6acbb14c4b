//! The validity period of a certificate chain, and the time at which its expiry needs a warning.

use std::time::Duration;

use rustls::pki_types::CertificateDer;
use x509_parser::time::ASN1Time;

/// The longest time before a certificate's expiry at which a warning is due.
const MAX_WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);

/// The times between which a certificate is valid, as Unix timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidityPeriod {
    /// The certificate's `notBefore` time.
    pub start: Duration,
    /// The certificate's `notAfter` time.
    pub end: Duration,
}

impl ValidityPeriod {
    /// Returns the period of the certificate that expires first, or `None` if none can be parsed.
    pub(super) fn of_chain(chain: &[CertificateDer<'_>]) -> Option<Self> {
        chain.iter().filter_map(Self::of).min_by_key(|period| period.end)
    }

    pub(super) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let unix = |time: ASN1Time| Duration::from_secs(time.timestamp().max(0).unsigned_abs());
        let validity = parsed.validity();
        Some(Self { start: unix(validity.not_before), end: unix(validity.not_after) })
    }

    /// Returns whether the certificate has expired or should have been renewed at the time `now`.
    ///
    /// Vault Agent renews after about 90 % of the lifetime, so only the last 4 % are overdue.
    pub fn needs_renewal(self, now: Duration) -> bool {
        let lifetime = self.end.saturating_sub(self.start);
        now + MAX_WARNING_PERIOD.min(lifetime / 25) > self.end
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn days(count: u64) -> Duration {
        Duration::from_secs(count * 24 * 3_600)
    }

    fn certificate(from_year: i32, until_year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.not_before = date_time_ymd(from_year, 1, 1);
        params.not_after = date_time_ymd(until_year, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn a_chain_has_the_period_of_the_certificate_that_expires_first() {
        let period = ValidityPeriod::of_chain(&[certificate(1972, 2100), certificate(1971, 1973)]);
        assert_eq!(period, Some(ValidityPeriod { start: days(365), end: days(3 * 365 + 1) }));

        let period = ValidityPeriod::of_chain(&[certificate(1970, 1971)]);
        assert_eq!(period, Some(ValidityPeriod { start: Duration::ZERO, end: days(365) }));
    }

    #[test]
    fn a_renewal_is_needed_in_the_last_4_percent_but_at_most_for_30_days() {
        for (lifetime, last_quiet_day) in [(25, 24), (100, 96), (1_000, 970)] {
            let period = ValidityPeriod { start: days(100), end: days(100 + lifetime) };
            let limit = days(100 + last_quiet_day);

            assert!(!period.needs_renewal(limit), "{lifetime}");
            assert!(period.needs_renewal(limit + Duration::from_secs(1)), "{lifetime}");
            assert!(period.needs_renewal(period.end + days(1)), "{lifetime}");
        }
    }
}
