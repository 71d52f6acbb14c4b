//! Tracks in-flight renewals, so that a slow one cannot recreate the key of a released lease.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::lease::LockValue;

/// The renewals in flight for each lease. They are tracked so that a late renewal does not restore
/// the key of a released lease.
///
/// A slow node can report a missing key after the renewal has succeeded and the client has released
/// the lease. A release can also overtake a renewal within a batch. Restoring the missing key at
/// that point would block the lock until the TTL ends.
#[derive(Default)]
pub(in crate::coordinator) struct InFlightRenewals(
    Mutex<BTreeMap<LockValue, InFlightRenewalCount>>,
);

struct InFlightRenewalCount {
    renewals: usize,
    released: bool,
}

impl InFlightRenewals {
    fn in_flight(&self) -> MutexGuard<'_, BTreeMap<LockValue, InFlightRenewalCount>> {
        self.0.lock()
    }

    pub(super) fn begin(&self, value: &LockValue) {
        self.in_flight()
            .entry(value.clone())
            .or_insert(InFlightRenewalCount { renewals: 0, released: false })
            .renewals += 1;
    }

    pub(super) fn end(&self, value: &LockValue) {
        let mut in_flight = self.in_flight();
        if let Some(lease) = in_flight.get_mut(value) {
            lease.renewals -= 1;
            if lease.renewals == 0 {
                in_flight.remove(value);
            }
        }
    }

    /// Stops in-flight renewals from restoring the lease's key on nodes that lack it. Must be
    /// called before the release is sent.
    pub(super) fn mark_released(&self, value: &LockValue) {
        if let Some(lease) = self.in_flight().get_mut(value) {
            lease.released = true;
        }
    }

    /// Calls `post` unless the lease has been released.
    ///
    /// Holds the mutex meanwhile, so that a write that restores the key cannot be queued after the
    /// release.
    pub(super) fn unless_released(&self, value: &LockValue, post: impl FnOnce()) {
        let in_flight = self.in_flight();
        if in_flight.get(value).is_some_and(|lease| !lease.released) {
            post();
        }
    }
}
