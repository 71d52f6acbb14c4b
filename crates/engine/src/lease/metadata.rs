//! Informational metadata about a lease: its start time, proxy, client address and reason.
//!
//! See `docs/design/protocol/sessions.md`, "Lease metadata".
//!
//! The metadata is stored under a separate key, so that the lock value stays compatible with other
//! Redlock libraries.

use std::time::Duration;

/// How often renewals rewrite a lease's metadata.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The number of bits of a grant time in Unix milliseconds. A lock ID has the TTL above them.
pub const GRANT_TIME_BITS: u32 = 42;

/// The latest grant time in Unix milliseconds, in the year 2109. It is also the time's bit mask.
pub const MAX_GRANT_TIME_MS: u64 = (1 << GRANT_TIME_BITS) - 1;

/// The start time, proxy, client address and reason of a lease, for display to operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseMetadata {
    /// The time of the grant, in Unix milliseconds on the granting proxy's clock.
    pub since_ms: u64,
    /// The name of the proxy that last wrote the metadata.
    pub proxy: String,
    /// The address of the client that requested the lease. Empty if unknown.
    pub peer: String,
    /// The reason that the client gave for the lock. Empty if it gave none.
    pub reason: String,
}

impl LeaseMetadata {
    /// Serializes the lease metadata to the text that the nodes store.
    ///
    /// The optional second line has the fields that only the granting proxy knows.
    pub fn write(&self) -> String {
        let Self { since_ms, proxy, peer, reason } = self;
        let first = format!("{since_ms}\t{proxy}");
        if peer.is_empty() && reason.is_empty() {
            first
        } else {
            format!("{first}\n{peer}\t{reason}")
        }
    }

    /// Returns whether stored metadata has the second line. A renewal cannot restore that line on a
    /// node that has lost it.
    pub fn has_caller(text: &str) -> bool {
        text.contains('\n')
    }

    /// Parses stored metadata. Returns `None` if the text is malformed.
    pub fn read(text: &str) -> Option<Self> {
        let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
        let (since, proxy) = first.split_once('\t')?;
        let (peer, reason) = rest.split_once('\t').unwrap_or_default();

        Some(Self {
            // A 0.2.0 proxy stores a lock ID's TTL together with its grant time.
            since_ms: since.parse::<u64>().ok()? & MAX_GRANT_TIME_MS,
            proxy: proxy.to_owned(),
            peer: peer.to_owned(),
            reason: reason.to_owned(),
        })
    }

    /// Returns the TTL for the Redis key that stores a lease's metadata. It is the lease's TTL plus
    /// two metadata refresh intervals.
    pub fn key_ttl(ttl: Duration) -> Duration {
        2 * REFRESH_INTERVAL + ttl
    }
}

/// Returns whether a renewal of a lease of this age must rewrite its metadata.
///
/// This is true during the first TTL of each refresh interval. A lease is renewed at least once per
/// TTL, so no refresh is missed, and the proxy needs no state per lease.
pub fn is_refresh_due(age: Duration, ttl: Duration) -> bool {
    let Some(one_ttl_ago) = age.checked_sub(ttl) else { return true };
    let interval = REFRESH_INTERVAL.as_secs();
    one_ttl_ago.as_secs() / interval != age.as_secs() / interval
}

/// Estimates the time since the last renewal of a lease that has `left` remaining on the nodes.
///
/// Only some renewals are recorded. The latest record was written with the TTL `record_ttl` (see
/// [`LeaseMetadata::key_ttl`]) and expires in `record_left`. A later renewal with the same TTL is
/// inferred from the lease's remaining time.
pub fn time_since_renewal(record_ttl: Duration, record_left: Duration, left: Duration) -> Duration {
    let recorded = record_ttl.saturating_sub(record_left);
    let ttl = record_ttl.saturating_sub(LeaseMetadata::key_ttl(Duration::ZERO));
    if hides_renewals(left, ttl) { recorded } else { recorded.min(ttl.saturating_sub(left)) }
}

/// Returns whether the lock key expires so late that renewals do not change its expiry.
///
/// That is the case if its remaining time `left` is well above the lease's `ttl`, as it is for a
/// [long hold](crate::operations::long_hold). Each renewal must then be recorded in the metadata.
pub fn hides_renewals(left: Duration, ttl: Duration) -> bool {
    // The two times are read in different round trips, so `left` can slightly exceed the TTL.
    left > ttl + ttl / 10
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_ttl_above_the_grant_time_is_ignored() {
        let text = format!("{}\tproxy", 45_000_u64 << GRANT_TIME_BITS | 1_700_000_000_123);
        assert_eq!(LeaseMetadata::read(&text).unwrap().since_ms, 1_700_000_000_123);
    }

    proptest! {
        #[test]
        fn metadata_round_trips(since_ms in 0..=MAX_GRANT_TIME_MS, texts: [String; 3]) {
            let [proxy, peer, reason] = texts.map(|text| text.replace(char::is_control, ""));
            let metadata = LeaseMetadata { since_ms, proxy, peer, reason };
            prop_assert_eq!(LeaseMetadata::read(&metadata.write()), Some(metadata));
        }

        /// Covers any renewal intervals up to the TTL.
        #[test]
        fn metadata_of_a_renewed_lease_never_expires(ttl_ms in 10_u64..300_000, parts in prop::collection::vec(0.05_f64..1.0, 10..60)) {
            let (ttl, mut age, mut written) = (Duration::from_millis(ttl_ms), Duration::ZERO, Duration::ZERO);
            for part in parts {
                age += ttl.mul_f64(part);
                prop_assert!(age - written < LeaseMetadata::key_ttl(ttl));
                if is_refresh_due(age, ttl) {
                    written = age;
                }
            }
        }
    }

    #[test]
    fn the_last_renewal_is_derived_from_the_remaining_time() {
        let seconds = Duration::from_secs;
        let record_ttl = LeaseMetadata::key_ttl(seconds(10));
        let since = |recorded, left| {
            time_since_renewal(record_ttl, record_ttl - seconds(recorded), seconds(left)).as_secs()
        };
        assert_eq!(since(4, 6), 4, "the recorded renewal is the last one");
        assert_eq!([since(40, 7), since(40, 10)], [3, 0], "later renewals are not recorded");
        assert_eq!(since(4, 200), 4, "a renewal with a shorter TTL does not shorten the lease");
        assert_eq!(since(4, 1), 4, "a minimum hold does");
    }

    #[test]
    fn most_renewals_do_not_rewrite_the_metadata() {
        let seconds = Duration::from_secs;
        let written =
            (1..1_000).filter(|count| is_refresh_due(seconds(3) * *count, seconds(10))).count();
        assert!((100..220).contains(&written), "{written} of 1,000 renewals");
    }
}
