//! Replicates long holds, which are locks that outlast their lease.
//!
//! See `docs/design/protocol/lock-types.md`, "Long holds".
//!
//! A *long hold*, or *hold*, keeps a lock locked for a requested time, possibly days, even after
//! its lease has been released or has expired. Nothing renews it. Node recovery, node list changes
//! and migrations can wait for ordinary leases to expire, but not for a hold.
//!
//! Proxies therefore copy holds explicitly, always in the same way. A [`LockValuesByNode`] collects
//! what the nodes store under one key and selects the authoritative copy, called the *best copy*.
//! [`LockValuesByNode::step`] then returns the write that brings one node into line with it.

use std::time::Duration;

use crate::lease::LockValue;
use crate::lease::identity::LeaseForm;

mod copy_comparison;
mod index;
mod index_cleanup;
mod marker_deletion;
mod quarantine;
mod repair_thresholds;
mod replication_write;
mod requester_metadata;

pub use copy_comparison::LockValuesByNode;
pub use index::{HoldIndex, is_tombstone};
pub use index_cleanup::{IndexUpdate, MAX_INDEX_SIZE, removed_members};
pub use quarantine::QuarantineStage;
pub use repair_thresholds::RepairThresholds;
pub use replication_write::{DesiredHoldState, HoldWrite, NodeHoldUpdate};
pub use requester_metadata::HoldRequestMetadata;

/// The default of `limits.max_hold`, which covers a monthly job.
pub const DEFAULT_MAX_HOLD: Duration = Duration::from_hours(35 * 24);

/// The upper limit for `limits.max_hold`.
pub const MAX_HOLD_LIMIT: Duration = Duration::from_hours(400 * 24);

/// The TTL of a long hold's metadata while its lease is active.
///
/// Proxies extend it periodically. It is much shorter than a hold, because the deletion of the
/// metadata after a release is best effort.
pub const ACTIVE_METADATA_TTL: Duration = Duration::from_secs(1_800);

/// The tolerance when comparing a key's remaining time on two nodes, in milliseconds.
///
/// It is needed because the nodes are not read at the same instant.
const READ_SKEW_MS: u64 = 1_000;

/// The strength of the evidence that a long hold is still in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HoldEvidence {
    /// It is unknown whether the hold is in force: too few nodes store it to confirm it, and too
    /// few lack it to rule it out.
    Possible,
    /// No quorum confirms the hold's lease, and a node may have pruned its tombstone.
    MayBePruned,
    /// A quorum stores the hold.
    ///
    /// A copy of it may therefore overwrite a [guard](crate::lease::resync_guard), the placeholder
    /// for an unknown holder.
    Confirmed,
    /// At least one node still stores the hold, but too few nodes can vote to confirm it.
    ///
    /// On a node that lost data, the hold overwrites any other redlockd value.
    Surviving,
    /// No node stores the hold, but the index lists it, and a node may have evicted it.
    ///
    /// The hold overwrites the same values as a surviving one.
    Listed,
}

/// A lock that stays locked for a requested time, even after its lease has ended.
///
/// This is the authoritative copy of a long hold, merged from the nodes' copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The newest lock value of the lease that created the hold.
    pub value: LockValue,
    /// The remaining time of the hold in milliseconds.
    pub left_ms: u64,
    evidence: HoldEvidence,
}

impl Hold {
    /// Returns whether the lease has been released, so that only the long hold keeps the lock
    /// locked.
    pub fn is_released(&self) -> bool {
        self.value.identity().form == LeaseForm::MinimumHold
    }

    /// Returns whether this hold is marked as released only because its tombstone may have been
    /// pruned. Writing it would end a lease that may be valid.
    pub fn may_be_pruned(&self) -> bool {
        self.evidence == HoldEvidence::MayBePruned
    }

    /// Returns whether this hold replaces one that no node stores after an eviction.
    pub fn is_replacement(&self) -> bool {
        self.evidence == HoldEvidence::Listed
    }

    /// Returns this hold with its lease marked as released. Call this when the lease has expired.
    #[must_use]
    pub(crate) fn without_lease(self) -> Self {
        Self { value: self.value.in_form(LeaseForm::MinimumHold), ..self }
    }

    /// Returns a new version of this hold that expires in `left_ms` milliseconds.
    ///
    /// Returns `None` unless the lease was released and a quorum stores the hold.
    pub fn with_time(&self, left_ms: u64) -> Option<Self> {
        if !self.is_released() || self.evidence != HoldEvidence::Confirmed {
            return None;
        }
        Some(Self { value: self.value.next_version(), left_ms, evidence: self.evidence })
    }

    /// Returns the new TTL for this hold's metadata key in milliseconds, if the key needs renewing.
    ///
    /// `stored_ms` is the key's remaining TTL.
    pub fn metadata_renewal(&self, stored_ms: u64) -> Option<u64> {
        let mut ttl_ms = self.left_ms;
        let mut due_ms = self.left_ms;
        if !self.is_released() {
            let active_ms = ACTIVE_METADATA_TTL.as_secs() * 1_000;
            ttl_ms = ttl_ms.min(active_ms);
            due_ms = due_ms.min(active_ms * 2 / 3);
        }

        if stored_ms + READ_SKEW_MS < due_ms { Some(ttl_ms) } else { None }
    }
}

#[cfg(test)]
mod tests;
