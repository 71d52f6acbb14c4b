//! The validity period of a certificate chain, and the time at which its expiry needs a warning.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

/// The longest time before a certificate's expiry at which a warning is due.
const MAX_WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);

/// The times between which a certificate is valid, as Unix timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        // webpki has no accessors for these times. It checks them first, so verifying outside of
        // the period fails with an error that contains one.
        let bound_near = |seconds| {
            let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            let usage = KeyUsage::server_auth();
            match certificate.verify_for_usage(&[], &[], &[], time, usage, None, None) {
                Err(
                    webpki::Error::CertNotValidYet { not_before: bound, .. }
                    | webpki::Error::CertExpired { not_after: bound, .. },
                ) => Some(Duration::from_secs(bound.as_secs())),
                _ => None,
            }
        };
        Some(Self { start: bound_near(0).unwrap_or_default(), end: bound_near(u64::MAX)? })
    }

    /// Returns whether the certificate has expired or should have been renewed at the time `now`.
    ///
    /// Automatic renewals usually leave a third of the lifetime or more, so a fifth is overdue.
    pub fn needs_renewal(self, now: Duration) -> bool {
        let lifetime = self.end.saturating_sub(self.start);
        now + MAX_WARNING_PERIOD.min(lifetime / 5) > self.end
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
    fn a_renewal_is_needed_in_the_last_fifth_but_at_most_for_30_days() {
        for (lifetime, last_quiet_day) in [(5, 4), (90, 72), (365, 335)] {
            let period = ValidityPeriod { start: days(100), end: days(100 + lifetime) };
            let limit = days(100 + last_quiet_day);

            assert!(!period.needs_renewal(limit), "{lifetime}");
            assert!(period.needs_renewal(limit + Duration::from_secs(1)), "{lifetime}");
            assert!(period.needs_renewal(period.end + days(1)), "{lifetime}");
        }
    }
}
