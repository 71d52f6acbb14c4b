//! Defers the `renewed` entry of a lease until no further renewal can replace it.
//!
//! An entry per renewal would flood the log. Without any, the log would not show how long a crashed
//! holder had its lock.

use std::collections::HashMap;

use redlockd_engine::lease::{LeaseId, LockName};
use tokio::time::Instant;

use super::JsonEncodedFields;

/// Maximum number of deferred entries. They take about 30 MB.
const MAX_DEFERRED: usize = 65_536;

/// One lock name of a lease, and the lease's ID for it, which a revocation does not change.
pub(super) type LeaseKey = (LockName, LeaseId);

/// The entry for each lease's latest renewal, with the end of the lease's validity.
#[derive(Default)]
pub(super) struct DeferredRenewals(HashMap<LeaseKey, (Instant, JsonEncodedFields)>);

impl DeferredRenewals {
    /// Replaces the lease's entry. If there is no room, returns the entry, which is due at once.
    pub(super) fn defer(
        &mut self,
        lease: LeaseKey,
        valid_until: Instant,
        entry: JsonEncodedFields,
    ) -> Option<JsonEncodedFields> {
        if self.0.len() == MAX_DEFERRED && !self.0.contains_key(&lease) {
            return Some(entry);
        }
        self.0.insert(lease, (valid_until, entry));
        None
    }

    /// Returns whether the lease has no deferred entry yet, and there is room for one.
    pub(super) fn is_new(&self, lease: &LeaseKey) -> bool {
        self.0.len() < MAX_DEFERRED && !self.0.contains_key(lease)
    }

    /// Drops the entry of a lease whose end has an entry of its own.
    pub(super) fn cancel(&mut self, lease: &LeaseKey) {
        self.0.remove(lease);
    }

    /// Takes up to `limit` entries for whose end of validity `is_due` returns `true`.
    pub(super) fn take(
        &mut self,
        limit: usize,
        is_due: impl Fn(Instant) -> bool,
    ) -> Vec<JsonEncodedFields> {
        let due = self.0.extract_if(|_, (valid_until, _)| is_due(*valid_until));
        due.take(limit).map(|(_, (_, entry))| entry).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_beyond_the_limit_are_due_at_once_and_none_is_lost() {
        let (mut renewals, now) = (DeferredRenewals::default(), Instant::now());
        let name = LockName::new("a").unwrap();
        let mut defer = |number: usize| {
            let lease = (name.clone(), LeaseId(number as u64));
            renewals.defer(lease, now, JsonEncodedFields::default())
        };

        assert_eq!((0..MAX_DEFERRED + 5).filter_map(&mut defer).count(), 5);
        assert!(defer(0).is_none(), "a deferred entry can still be replaced");
        assert_eq!(renewals.take(10, |_| true).len(), 10);
        assert_eq!(renewals.take(usize::MAX, |_| true).len(), MAX_DEFERRED - 10);
    }
}
