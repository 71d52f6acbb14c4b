//! Decides whether the nodes confirm that a lease expires.
//!
//! A proxy that receives no further call for a lease cannot infer an expiry, because the holder may
//! use another proxy. Afterwards, the nodes store nothing in either case. The proxy therefore reads
//! the lock shortly before the end that it knows.

use std::time::Duration;

use crate::lease::validity::{DriftFactor, ceil_millis};

/// The longest time between a read and the end of the lease that it confirms.
const MAX_READ_AHEAD: Duration = Duration::from_secs(1);

/// The result of the latest read of a lease that is about to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryEvidence {
    /// No read has succeeded.
    None,
    /// The nodes stored the lease, with the end that this proxy knows.
    Confirmed,
    /// The lease had ended early, or was renewed through another proxy.
    Refuted,
}

/// A lease's times since its last grant or renewal through this proxy.
#[derive(Clone, Copy, Debug)]
pub struct LeaseTerm {
    /// The time from the grant or renewal to the end of the lease.
    pub length: Duration,
    /// The time from now to the end of the lease.
    pub left: Duration,
}

impl LeaseTerm {
    /// Returns whether to read the lock now. A holder that renews in time causes no read.
    pub fn needs_read(self, evidence: ExpiryEvidence) -> bool {
        evidence != ExpiryEvidence::Refuted
            && !self.left.is_zero()
            && self.left <= MAX_READ_AHEAD.min(self.length / 2)
    }

    /// Judges a read that started now. `stored` is the lease's validity on a quorum, or `None` if no
    /// quorum stores the lease.
    pub fn judge(self, stored: Option<Duration>, drift: DriftFactor) -> ExpiryEvidence {
        // The nodes started the TTL later than the proxy, and add the drift allowance to a hold.
        let delay = MAX_READ_AHEAD.min(self.length / 4);
        let allowance = Duration::from_millis(drift.drift_ms(ceil_millis(self.length)));

        match stored {
            Some(left) if left <= self.left + delay + allowance => ExpiryEvidence::Confirmed,
            _ => ExpiryEvidence::Refuted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(length_ms: u64, left_ms: u64) -> LeaseTerm {
        LeaseTerm { length: Duration::from_millis(length_ms), left: Duration::from_millis(left_ms) }
    }

    #[test]
    fn only_the_last_second_and_the_second_half_of_a_lease_are_read() {
        let terms = [(9_000, 1_001), (9_000, 1_000), (900, 600), (900, 450), (900, 0)];
        let reads = terms.map(|(length, left)| term(length, left).needs_read(ExpiryEvidence::None));
        assert_eq!(reads, [false, true, false, true, false]);

        assert!(term(9_000, 500).needs_read(ExpiryEvidence::Confirmed), "a release can follow");
        assert!(!term(9_000, 500).needs_read(ExpiryEvidence::Refuted));
    }

    #[test]
    fn a_release_or_a_renewal_elsewhere_refutes_the_expiry() {
        use ExpiryEvidence::{Confirmed, Refuted};
        let judge = |stored: Option<u64>| {
            term(9_000, 500).judge(stored.map(Duration::from_millis), DriftFactor::DEFAULT)
        };
        let stored = [Some(0), Some(520), Some(3_500), None];
        assert_eq!(stored.map(judge), [Confirmed, Confirmed, Refuted, Refuted]);
    }
}
