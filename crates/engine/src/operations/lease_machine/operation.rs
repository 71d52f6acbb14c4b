//! The operations on a lease, and the requests that they send to the nodes.
//!
//! Adoption gives a lease a new value, called a *version*, so the nodes can store different values
//! of one lease. See [`crate::lease::identity`].

use crate::lease::tombstone::TombstoneKind;
use crate::lease::{HoldMode, LockValue, Ttl};
use crate::quorum::NodeIndex;

/// An operation on one key of a granted lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseOperation {
    /// Reads whether the lease is held, and for how long. Never writes.
    Check,
    /// Extends the lease.
    Renew(Ttl),
    /// Extends the lease and converts it to shared mode.
    Downgrade(Ttl),
    /// Takes the lease over from another proxy: extends it and replaces its lock value with the
    /// given one.
    Adopt(Ttl, LockValue),
    /// Prevents further renewals of the lease, even if it was adopted. Its expiry is unchanged.
    Revoke,
    /// Deletes a lease that [`Self::Revoke`] has revoked, without waiting for its expiry.
    Delete,
    /// Ends the lease, but keeps the key locked for this number of milliseconds.
    MinimumHold(u64),
    /// Ends the lease.
    Release(ReleasedBy),
}

/// The party that releases a lease.
///
/// This determines whether a revoked lease is deleted too, and whether the release needs a
/// tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleasedBy {
    /// The holder requested the release, so it also ends a revoked lease.
    Holder,
    /// The proxy releases the lease because the holder's session has ended.
    ///
    /// A revoked lease is not deleted, because the client might have moved to another session and
    /// still be using the lock.
    Session,
    /// The proxy is undoing a grant that no client has received.
    ///
    /// Such a release needs no tombstone.
    Proxy,
}

/// A request to a node about the lease on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRequest {
    /// Reads the lease's stored value, even if the lease has been adopted, revoked or downgraded.
    Check,
    /// Extends the lease in the mode in which the node stores it.
    Renew(Ttl),
    /// Extends the lease, and converts it to shared mode if it is exclusive.
    RenewShared(Ttl),
    /// Extends the lease and replaces its value. With `HoldMode::Shared`, also downgrades it.
    Adopt(HoldMode, Ttl),
    /// Writes the lease to the destination group of a migration.
    Copy(HoldMode, Ttl),
    /// Revokes the lease, even if an adoption has changed its value.
    Revoke,
    /// Deletes the exclusive lease. This is the cheapest release.
    Release,
    /// Deletes the lease, whether it is exclusive or shared.
    Leave,
    /// Releases the lease, but keeps an exclusive lock blocked for this number of milliseconds.
    ///
    /// The lease is simply deleted if the number is zero, or if it is shared or revoked.
    End(u64),
    /// Deletes the lease, even if an adoption, revocation or release has changed its value.
    Delete,
    /// Stores a tombstone: a record that the lease has ended, so that no recovery restores it.
    Tombstone(TombstoneKind),
}

/// One of the two groups of nodes that can store a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupRole {
    /// The group that serves the key, which is the source group during a migration.
    Serving,
    /// The destination group of a migration.
    Destination,
}

/// One round of requests to the nodes during an operation on a lease. The
/// [module documentation](super) lists the steps in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseOperationStep {
    /// The operation itself, sent to the group that serves the key.
    Primary,
    /// A second request, sent if the first one did not find the lease.
    ///
    /// Unlike the first, it also matches a lease that was revoked, adopted or downgraded.
    Fallback,
    /// The write that records the end of the lease, so that no recovery restores it.
    Tombstone,
    /// The repetition of the operation in the destination group of a migration.
    Destination,
}

impl LeaseOperationStep {
    /// Returns the group that receives this step's requests.
    pub fn group(self) -> GroupRole {
        if self == Self::Destination { GroupRole::Destination } else { GroupRole::Serving }
    }
}

/// Work that the caller of a [`KeyStateMachine`](super::KeyStateMachine) must do, in the given
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriverAction {
    /// Send the request to every node of the step's group, and record the replies.
    Send(LeaseOperationStep, NodeRequest),
    /// Send the request to every node of the group, and discard the replies.
    Notify(GroupRole, NodeRequest),
    /// Restore the lease on a node where a successful renewal found it missing.
    Repair {
        /// The node that lacks the lease.
        node: NodeIndex,
        /// The mode in which to restore the lease.
        mode: HoldMode,
        /// The expiry in Unix microseconds on that node's clock.
        ends_at_us: u64,
    },
    /// Wake this proxy's waiters, because the key has become free on a quorum.
    WakeWaiters,
}

impl LeaseOperation {
    /// Returns the new TTL if the operation extends the lease.
    pub fn ttl(&self) -> Option<Ttl> {
        match self {
            Self::Renew(ttl) | Self::Downgrade(ttl) | Self::Adopt(ttl, _) => Some(*ttl),
            _ => None,
        }
    }

    /// Returns whether the lease can no longer be renewed after the operation.
    pub fn ends_lease(&self) -> bool {
        matches!(self, Self::Revoke | Self::Delete | Self::MinimumHold(_) | Self::Release(_))
    }

    /// Returns the new lock value for an adoption, and `value` for any other operation.
    pub fn new_value<'a>(&'a self, value: &'a LockValue) -> &'a LockValue {
        if let Self::Adopt(_, new) = self { new } else { value }
    }

    pub(super) fn tombstone(&self) -> Option<TombstoneKind> {
        match self {
            Self::Release(ReleasedBy::Holder | ReleasedBy::Session) => {
                Some(TombstoneKind::Released)
            }
            Self::Revoke => Some(TombstoneKind::Closed),
            Self::MinimumHold(ms) => Some(TombstoneKind::MinimumHold(*ms)),
            Self::Delete => Some(TombstoneKind::Deleted),
            _ => None,
        }
    }

    /// Returns the cheapest request that succeeds if the nodes store the lease in `mode`.
    pub(super) fn primary_request(&self, mode: HoldMode) -> NodeRequest {
        match (self, mode) {
            (Self::Release(_), HoldMode::Exclusive) => NodeRequest::Release,
            (Self::Release(_), HoldMode::Shared) => NodeRequest::Leave,
            (Self::Renew(ttl), HoldMode::Shared) => NodeRequest::RenewShared(*ttl),
            (Self::Adopt(ttl, _), mode) => NodeRequest::Adopt(mode, *ttl),
            _ => self.request_for_any_mode(),
        }
    }

    /// Returns the request that succeeds whether the nodes store the lease as exclusive or shared.
    pub(super) fn request_for_any_mode(&self) -> NodeRequest {
        match self {
            Self::Check => NodeRequest::Check,
            Self::Renew(ttl) => NodeRequest::Renew(*ttl),
            Self::Downgrade(ttl) => NodeRequest::RenewShared(*ttl),
            Self::Adopt(ttl, _) => NodeRequest::Adopt(HoldMode::Exclusive, *ttl),
            Self::Revoke => NodeRequest::Revoke,
            Self::Delete => NodeRequest::Delete,
            Self::MinimumHold(ms) => NodeRequest::End(*ms),
            Self::Release(ReleasedBy::Holder) => NodeRequest::End(0),
            Self::Release(ReleasedBy::Session | ReleasedBy::Proxy) => NodeRequest::Leave,
        }
    }

    /// Returns the request to send if the first request did not find the lease. Returns `None` if a
    /// second request could not find it either.
    ///
    /// A renewal does not search a shared lock for other versions of the lease, because that reads
    /// the whole set.
    pub(super) fn fallback_request(&self, mode: HoldMode) -> Option<NodeRequest> {
        match self {
            Self::Renew(_) | Self::Downgrade(_) | Self::Adopt(..) => Some(NodeRequest::Check),
            Self::Release(ReleasedBy::Holder | ReleasedBy::Session) => {
                let request = self.request_for_any_mode();
                if request == self.primary_request(mode) { None } else { Some(request) }
            }
            _ => None,
        }
    }
}
