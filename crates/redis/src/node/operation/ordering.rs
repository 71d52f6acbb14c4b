//! States which operations may run out of order when calls to a distant server overlap.

use super::Operation;

/// The ordering constraint between one operation and the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) enum OrderingConstraint {
    /// The operation can run in any order.
    Any,
    /// The operation must stay in order with operations on the same key.
    PerKey,
    /// The operation must stay in order with all other operations.
    Total,
}

impl Operation {
    pub(in crate::node) fn ordering(&self) -> OrderingConstraint {
        match self {
            Self::Call(call) => call.ordering,
            // While a node is down, every release stores a tombstone. Only operations that run
            // alone read them.
            Self::AddTombstones { .. } => OrderingConstraint::Any,
            // Token requests from different proxies have no order either.
            Self::Tokens { .. } | Self::Replication { .. } => OrderingConstraint::Any,
            // An earlier attempt on a plain lock must be found, even if it is being resent.
            Self::Slots { slots: 1, .. } => OrderingConstraint::PerKey,
            // These read only hints. An attempt on the slot itself decides a grant.
            Self::Slots { .. } | Self::EstimateSlots { .. } => OrderingConstraint::Any,
            Self::Acquire { .. }
            | Self::RaiseBucket { .. }
            | Self::Release { .. }
            | Self::HandOver { .. }
            | Self::Renew { .. }
            | Self::Check { .. }
            | Self::AcquireShared { .. }
            | Self::ReleaseShared { .. }
            | Self::RenewShared { .. }
            | Self::Inspect { .. }
            | Self::ReplicaFlag { .. } => OrderingConstraint::PerKey,
            // These are rare, and many of them use several keys or change the membership.
            Self::Adopt { .. }
            | Self::CopyLease { .. }
            | Self::Revoke { .. }
            | Self::EndLease { .. }
            | Self::Repair { .. }
            | Self::RepairShared { .. }
            | Self::ReplaceShared { .. }
            | Self::Scan { .. }
            | Self::ReadCounters { .. }
            | Self::RaiseCounters { .. }
            | Self::AssignBlock { .. }
            | Self::RaiseBlock { .. }
            | Self::Record { .. } => OrderingConstraint::Total,
        }
    }
}
