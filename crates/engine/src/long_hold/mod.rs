//! Decides how to keep long holds on the nodes (protocol section 7).
//!
//! A long hold is a lock key that outlives its lease. Nothing renews it, and the waits that protect
//! leases during a quarantine, a node list change or a migration are too short for it. Proxies
//! therefore copy holds explicitly, always in the same way: a [`KeyReading`] yields the best copy,
//! and [`KeyReading::step`] returns the write that makes one node equal to it.

use std::time::Duration;

use crate::lease::LockValue;
use crate::lease_identity::LeaseForm;

mod copy_step;
mod index;
mod origin;
mod reading;

pub use copy_step::{CopyGoal, CopyStep, HoldWrite};
pub use index::{HoldIndex, is_tombstone};
pub use origin::HoldOrigin;
pub use reading::KeyReading;

/// The default of `limits.max_hold`, which covers a monthly job.
pub const DEFAULT_MAX_HOLD: Duration = Duration::from_secs(35 * 86_400);

/// The upper limit for `limits.max_hold`.
pub const MAX_HOLD_LIMIT: Duration = Duration::from_secs(400 * 86_400);

/// The lifetime of the metadata of a hold whose lease has not been released. Repairs renew it.
///
/// A release that cancels the hold does not delete the metadata, so it must not last for days.
pub const ACTIVE_METADATA_TTL: Duration = Duration::from_secs(1_800);

/// The tolerance for times that differ because the nodes are read at different times.
const READ_SKEW_MS: u64 = 1_000;

/// The evidence that a hold is in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    /// No quorum lacks the lease.
    Possible,
    /// A quorum stores the lease, so a guard can stand for no other one.
    Confirmed,
    /// No quorum can vote. The hold replaces whatever a quarantined node stores.
    Surviving,
}

/// The best copy of a hold that may still be in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The highest version of the lease, in its latest form.
    pub value: LockValue,
    /// The remaining time of the hold in milliseconds.
    pub left_ms: u64,
    evidence: Evidence,
}

impl Hold {
    /// Returns whether the holder has released the lease, so that only the hold remains.
    pub fn is_released(&self) -> bool {
        self.value.identity().form == LeaseForm::MinimumHold
    }

    /// Returns this hold without its lease, which has expired.
    #[must_use]
    pub fn without_lease(self) -> Self {
        Self { value: self.value.in_form(LeaseForm::MinimumHold), ..self }
    }

    /// Returns the next version of this hold, which ends in `left_ms`. Returns `None` unless the
    /// lease was released and a quorum stores the hold.
    pub fn with_time(&self, left_ms: u64) -> Option<Self> {
        (self.is_released() && self.evidence == Evidence::Confirmed).then(|| Self {
            value: self.value.next_version(),
            left_ms,
            evidence: self.evidence,
        })
    }

    /// Returns the TTL in milliseconds to give this hold's metadata, or `None` if `stored_ms` is
    /// enough.
    pub fn metadata_renewal(&self, stored_ms: u64) -> Option<u64> {
        let active_ms = ACTIVE_METADATA_TTL.as_secs() * 1_000;
        let (due_ms, ttl_ms) =
            if self.is_released() { (u64::MAX, u64::MAX) } else { (active_ms * 2 / 3, active_ms) };
        (stored_ms + READ_SKEW_MS < due_ms.min(self.left_ms)).then_some(ttl_ms.min(self.left_ms))
    }
}

#[cfg(test)]
mod tests;
