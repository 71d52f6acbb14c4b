//! The operations on a lease, and the requests that they send to the nodes.

use crate::lease::{HoldMode, LockValue, Ttl};
use crate::quorum::NodeIndex;
use crate::tombstone::TombstoneKind;

/// An operation on one key of a granted lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseOperation {
    /// Reads whether the lease is held, and for how long. Never writes.
    Check,
    /// Extends the lease.
    Renew(Ttl),
    /// Extends the lease and converts it to shared mode.
    Downgrade(Ttl),
    /// Extends the lease and replaces its value with the given one.
    Adopt(Ttl, LockValue),
    /// Stops every version of the lease from being renewed, and keeps its expiry.
    Revoke,
    /// Deletes every version of a lease that [`Self::Revoke`] has revoked.
    Delete,
    /// Ends the lease, but keeps the key locked for this number of milliseconds.
    MinimumHold(u64),
    /// Ends the lease.
    Release(ReleasedBy),
}

/// The origin of a release, which decides what the release may delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleasedBy {
    /// The holder requested the release, so it also ends a revoked lease.
    Holder,
    /// The holder's session ended. A revoked lease stays, because the client may have moved to
    /// another session and may still rely on it.
    Session,
    /// No client has received the lease, so it needs no tombstone.
    Proxy,
}

/// A request to a node about the lease on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRequest {
    /// Returns the node's copy of the lease, in any version, form or mode.
    Check,
    /// Extends the lease in the mode in which the node stores it.
    Renew(Ttl),
    /// Extends the lease, and converts it to shared mode if it is exclusive.
    RenewShared(Ttl),
    /// Extends the lease and replaces its value. With `HoldMode::Shared`, also converts it.
    Adopt(HoldMode, Ttl),
    /// Writes the lease to the destination group of a migration.
    Copy(HoldMode, Ttl),
    /// Revokes every version of the lease.
    Revoke,
    /// Deletes the exclusive lease. This is the cheapest release.
    Release,
    /// Deletes the lease in either mode.
    Leave,
    /// Replaces an active exclusive lease with its minimum hold for this number of milliseconds.
    /// Deletes a shared or revoked lease, and with zero an exclusive one too.
    End(u64),
    /// Deletes every version and form of the lease.
    Delete,
    /// Stores a tombstone for the lease.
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

/// One round of requests within an operation. The [module documentation](super) describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The operation itself, in the serving group.
    Primary,
    /// The search for other forms of the lease, in the serving group.
    Fallback,
    /// The tombstone of a lease that has ended, in the serving group.
    Tombstone,
    /// The operation's counterpart in the destination group.
    Destination,
}

impl Step {
    /// Returns the group that receives this step's requests.
    pub fn group(self) -> GroupRole {
        if self == Self::Destination { GroupRole::Destination } else { GroupRole::Serving }
    }
}

/// Work that the caller of a [`KeyMachine`](super::KeyMachine) must do, in the given order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send the request to every node of the step's group, and record the replies.
    Send(Step, NodeRequest),
    /// Send the request to every node of the group, and discard the replies.
    Notify(GroupRole, NodeRequest),
    /// Restore the extended lease on a node of the serving group that lacks it.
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

    /// Returns the value that an active lease has after the operation.
    pub fn new_value<'a>(&'a self, value: &'a LockValue) -> &'a LockValue {
        if let Self::Adopt(_, new) = self { new } else { value }
    }

    pub(super) fn tombstone(&self) -> Option<TombstoneKind> {
        match self {
            Self::Release(ReleasedBy::Holder | ReleasedBy::Session) => {
                Some(TombstoneKind::Released)
            }
            Self::Revoke | Self::MinimumHold(_) => Some(TombstoneKind::Closed),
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

    /// Returns the request that follows a failed primary request, if that one can miss a copy.
    ///
    /// A renewal does not search a shared lock for other versions of the lease, because that would
    /// make the repair of a large set quadratic.
    pub(super) fn fallback_request(&self, mode: HoldMode) -> Option<NodeRequest> {
        match self {
            Self::Renew(_) | Self::Downgrade(_) | Self::Adopt(..) => Some(NodeRequest::Check),
            Self::Release(ReleasedBy::Holder | ReleasedBy::Session) => {
                Some(self.request_for_any_mode())
                    .filter(|request| *request != self.primary_request(mode))
            }
            _ => None,
        }
    }
}
