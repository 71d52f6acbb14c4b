//! Distinguishes the keys that waiters have reserved from granted leases.
//!
//! A waiting multi-key request keeps the keys before the one that it waits for. The nodes store
//! such a *reservation* like any lease, so only the [wait reports](super::wait_report) reveal it.

use std::collections::HashMap;

use super::wait_report::WaitReport;
use crate::lease::{LeaseId, LockName};

/// The keys that the reported waiters have reserved.
#[derive(Debug)]
pub struct Reservations<'a>(HashMap<LeaseId, Reservation<'a>>);

#[derive(Debug)]
struct Reservation<'a> {
    key: &'a LockName,
    awaited: &'a LockName,
}

impl<'a> Reservations<'a> {
    /// Collects the reservations in `reports`.
    ///
    /// The reports also list the granted leases in `while_holding`, but under their lasting IDs,
    /// which match no lease ID.
    pub fn new(reports: &'a [WaitReport]) -> Self {
        let mut all = HashMap::new();
        for queue in reports.iter().flat_map(|report| &report.queues) {
            for held in queue.first.iter().flat_map(|waiter| &waiter.holds) {
                all.insert(held.lease, Reservation { key: &held.name, awaited: &queue.name });
            }
        }
        Self(all)
    }

    /// Returns the key for which the owner of `lease` waits, or `None` if it is no reservation.
    pub fn awaited_by(&self, lease: LeaseId) -> Option<&'a LockName> {
        self.0.get(&lease).map(|reservation| reservation.awaited)
    }

    /// Returns whether one of the leases on `key` may be a reservation.
    pub fn may_include(&self, key: &LockName) -> bool {
        self.0.values().any(|reservation| reservation.key == key)
    }
}
