//! What is told of a lease beside its lock: since when it is held, through which proxy, from where, and why. For people; the lock's own value stays as
//! every library knows it.

use std::time::Duration;

/// Written anew so often, by whoever renews the lease.
const EVERY: Duration = Duration::from_secs(60);

/// What is told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Described {
    /// Since when, in milliseconds since 1970 by the clock of the proxy that granted it.
    pub since_ms: u64,
    /// Which proxy said so last.
    pub proxy: String,
    /// From where it was asked for; empty if that is not known.
    pub peer: String,
    /// Why; empty if nobody said.
    pub reason: String,
}

impl Described {
    /// As nodes keep it: below the first line stands what only the proxy knows that granted the lease.
    pub fn write(&self) -> String {
        let Self { since_ms, proxy, peer, reason } = self;
        let first = format!("{since_ms}\t{proxy}");
        if peer.is_empty() && reason.is_empty() { first } else { format!("{first}\n{peer}\t{reason}") }
    }

    /// Reads it.
    pub fn read(text: &str) -> Option<Self> {
        let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
        let (since, proxy) = first.split_once('\t')?;
        let (peer, reason) = rest.split_once('\t').unwrap_or_default();
        let [proxy, peer, reason] = [proxy, peer, reason].map(str::to_owned);
        Some(Self { since_ms: since.parse().ok()?, proxy, peer, reason })
    }

    /// For how long it stands.
    pub fn stands(ttl: Duration) -> Duration {
        2 * EVERY + ttl
    }
}

/// Whether a renewal of a lease of this age says it again. Leases are renewed once a TTL at least, so none is forgotten; a proxy keeps nothing of them.
pub fn is_due(age: Duration, ttl: Duration) -> bool {
    let minute = |age: Duration| age.as_secs() / EVERY.as_secs();
    age.checked_sub(ttl).is_none_or(|before| minute(before) != minute(age))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn what_is_written_is_read(since_ms: u64, texts: [String; 3]) {
            let [proxy, peer, reason] = texts.map(|text| text.replace(char::is_control, ""));
            let described = Described { since_ms, proxy, peer, reason };
            prop_assert_eq!(Described::read(&described.write()), Some(described));
        }

        /// However often it is renewed, within its TTL.
        #[test]
        fn a_lease_that_is_renewed_is_never_forgotten(ttl_ms in 10_u64..300_000, parts in prop::collection::vec(0.05_f64..1.0, 10..60)) {
            let (ttl, mut age, mut said) = (Duration::from_millis(ttl_ms), Duration::ZERO, Duration::ZERO);
            for part in parts {
                age += ttl.mul_f64(part);
                prop_assert!(age - said < Described::stands(ttl));
                if is_due(age, ttl) {
                    said = age;
                }
            }
        }
    }

    #[test]
    fn it_is_not_said_with_each_renewal() {
        let seconds = Duration::from_secs;
        let said = (1..1_000).filter(|count| is_due(seconds(3) * *count, seconds(10))).count();
        assert!((100..220).contains(&said), "{said} of 1,000 renewals");
    }
}
