//! Finds the oldest lease that a proxy is renewing, in bounded memory.

use std::collections::BTreeMap;

use crate::lease::LockValue;

/// The maximum number of tracked leases.
///
/// A younger lease is not tracked. If all tracked leases end, its next renewal adds it.
const MAX_LEASES: usize = 256;

/// A lease's grant time in Unix milliseconds, and its value.
pub(crate) type DatedLease = (u64, LockValue);

/// The oldest renewed leases, each with the instant at which its validity ends.
#[derive(Debug)]
pub struct OldestLeases<I>(BTreeMap<DatedLease, I>);

impl<I> Default for OldestLeases<I> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<I: Ord> OldestLeases<I> {
    /// Records that a renewal has made `lease` valid until `valid_until`.
    pub fn on_renewed(&mut self, lease: DatedLease, valid_until: I) {
        self.0.insert(lease, valid_until);
        if self.0.len() > MAX_LEASES {
            self.0.pop_last();
        }
    }

    /// Removes a lease that is no longer renewed.
    pub fn on_ended(&mut self, lease: &DatedLease) {
        self.0.remove(lease);
    }

    /// Removes a lease whose grant time is unknown.
    pub fn on_revoked(&mut self, revoked: &LockValue) {
        self.0.retain(|(_, value), _| value != revoked);
    }

    /// Removes the leases whose validity has ended, and returns the earliest remaining grant time.
    pub fn earliest_grant_ms(&mut self, now: I) -> Option<u64> {
        self.0.retain(|_, valid_until| *valid_until > now);
        self.0.first_key_value().map(|((granted_ms, _), _)| *granted_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(granted_ms: u64) -> DatedLease {
        (granted_ms, LockValue::new(granted_ms.into(), None, None))
    }

    #[test]
    fn a_lease_counts_until_it_ends_or_its_renewals_stop() {
        let mut leases = OldestLeases::default();
        for granted_ms in 1..=4 {
            leases.on_renewed(lease(granted_ms), 10);
        }
        assert_eq!(leases.earliest_grant_ms(9), Some(1));

        leases.on_ended(&lease(1));
        assert_eq!(leases.earliest_grant_ms(9), Some(2));
        leases.on_revoked(&lease(2).1);
        assert_eq!(leases.earliest_grant_ms(9), Some(3));

        leases.on_renewed(lease(4), 20);
        assert_eq!(leases.earliest_grant_ms(10), Some(4));
        assert_eq!(leases.earliest_grant_ms(20), None);
    }

    #[test]
    fn a_million_leases_fit_and_do_not_displace_the_oldest() {
        let (_, value) = lease(0);
        let mut leases = OldestLeases::default();
        for granted_ms in (500_000..1_000_000).rev().chain(7..500_000) {
            leases.on_renewed((granted_ms, value.clone()), 10);
        }

        assert_eq!((leases.0.len(), leases.earliest_grant_ms(0)), (MAX_LEASES, Some(7)));
    }
}
