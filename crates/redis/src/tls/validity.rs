//! The validity period of a certificate chain, and the time at which its expiry needs a warning.

use std::iter;
use std::time::Duration;

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode, Reader, SliceReader, Tag, Tagged};
use rustls::pki_types::CertificateDer;

/// The longest time before a certificate's expiry at which a warning is due.
const MAX_WARNING_PERIOD: Duration = Duration::from_hours(30 * 24);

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
        let signed_part = fields(AnyRef::from_der(certificate).ok()?).next()?;
        // The signature algorithm and the issuer are the two earlier sequences (RFC 5280, 4.1).
        let validity = fields(signed_part).filter(|field| field.tag() == Tag::Sequence).nth(2)?;
        let mut times = fields(validity).map(unix_time);
        Some(Self { start: times.next()?.unwrap_or_default(), end: times.next()?? })
    }

    /// Returns whether the certificate has expired or should have been renewed at the time `now`.
    ///
    /// Vault Agent renews after about 90 % of the lifetime, so only the last 4 % are overdue.
    pub fn needs_renewal(self, now: Duration) -> bool {
        let lifetime = self.end.saturating_sub(self.start);
        now + MAX_WARNING_PERIOD.min(lifetime / 25) > self.end
    }
}

/// Returns the fields of a DER sequence, up to the first malformed one.
fn fields(sequence: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let mut reader = SliceReader::new(sequence.value()).ok();
    iter::from_fn(move || reader.as_mut()?.decode().ok())
}

/// Converts a certificate's time to a Unix timestamp, or to `None` if it is before 1970.
fn unix_time(time: AnyRef<'_>) -> Option<Duration> {
    let short = time.decode_as::<UtcTime>().map(|time| time.to_unix_duration());
    short.or_else(|_| time.decode_as::<GeneralizedTime>().map(|time| time.to_unix_duration())).ok()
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
    fn a_period_can_start_before_1970_and_end_after_2049() {
        let period = ValidityPeriod::of(&certificate(1960, 2050));
        assert_eq!(
            period,
            Some(ValidityPeriod { start: Duration::ZERO, end: days(80 * 365 + 20) })
        );
    }

    #[test]
    fn a_truncated_certificate_has_no_period() {
        let whole = certificate(2000, 2001);
        for length in 0..whole.len() {
            assert_eq!(ValidityPeriod::of(&whole[..length].into()), None, "{length}");
        }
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
