//! States what each operation does to a lease, which decides whether its reply needs a vote, and
//! whether it may be reordered or resent.
//!
//! No match in this file has a wildcard arm. With one, a new operation could count the reply of a
//! node that has no vote.

use redlockd_engine::lease::{LockValue, Ttl};

use self::LeaseEffect::{End, Extend, Grant, HandOver, Neutral, Release, StoreToken};
use super::{Key, Operation, ReleaseNotification, ScriptCall};

/// The facts about an operation on which the link's safety rules depend.
struct Properties<'a> {
    key: &'a Key,
    effect: LeaseEffect<'a>,
    /// The lease values whose release must not overtake the operation.
    values: [Option<&'a LockValue>; 2],
}

/// The effect of an operation on a lease.
#[derive(Clone, Copy)]
enum LeaseEffect<'a> {
    /// Starts a lease with this TTL.
    Grant(Ttl),
    /// Releases the lease `old`, and starts another one.
    HandOver { ttl: Ttl, old: &'a LockValue, wake: &'a ReleaseNotification },
    /// Gives an existing lease this TTL.
    Extend(Ttl),
    /// Stores the fencing token of a new lease.
    StoreToken,
    /// Releases a lease, and does nothing else.
    Release,
    /// Releases a lease, and can keep its lock unavailable.
    End,
    /// Gives no holder more validity, and releases no lease.
    Neutral,
}

impl Operation {
    // Inlining lets each caller compute only the field that it reads.
    #[inline(always)]
    fn properties(&self) -> Properties<'_> {
        let (key, effect, values) = match self {
            Self::Acquire { key, value, ttl, .. } | Self::AcquireShared { key, value, ttl, .. } => {
                (key, Grant(*ttl), [Some(value), None])
            }
            Self::HandOver { key, old, new, ttl, wake, .. } => {
                (key, HandOver { ttl: *ttl, old, wake }, [Some(new), Some(old)])
            }
            Self::RaiseBucket { key, value, .. } => (key, StoreToken, [Some(value), None]),

            Self::Renew { key, value, ttl } | Self::RenewShared { key, value, ttl: Some(ttl) } => {
                (key, Extend(*ttl), [Some(value), None])
            }
            Self::Adopt { key, old, new, ttl }
            | Self::ReplaceShared { key, old, new, ttl: Some(ttl) }
            | Self::CopyLease { key, before: old, value: new, ttl, .. } => {
                (key, Extend(*ttl), [Some(new), Some(old)])
            }

            Self::Release { key, .. } | Self::ReleaseShared { key, .. } => {
                (key, Release, [None, None])
            }
            Self::EndLease { key, value, keeper, .. } => (key, End, [Some(value), Some(keeper)]),

            Self::Revoke { key, old, new } | Self::ReplaceShared { key, old, new, ttl: None } => {
                (key, Neutral, [Some(new), Some(old)])
            }
            Self::Check { key, value }
            | Self::RenewShared { key, value, ttl: None }
            | Self::Repair { key, value, .. }
            | Self::RepairShared { key, value, .. } => (key, Neutral, [Some(value), None]),

            Self::Call(ScriptCall { key, .. })
            | Self::Inspect { key }
            | Self::Scan { key, .. }
            | Self::Slots { key, .. }
            | Self::EstimateSlots { key, .. }
            | Self::Tokens { key, .. }
            | Self::Record { key, .. }
            | Self::Replication { key }
            | Self::AssignBlock { key, .. }
            | Self::RaiseBlock { key, .. }
            | Self::ReadCounters { key, .. }
            | Self::RaiseCounters { key, .. }
            | Self::AddTombstones { key, .. }
            | Self::ReplicaFlag { key, .. } => (key, Neutral, [None, None]),
        };
        Properties { key, effect, values }
    }

    /// Returns the main Redis key that the operation accesses. Batching preserves the order of the
    /// operations on one key.
    pub fn key(&self) -> &Key {
        self.properties().key
    }

    /// Returns the requested TTL if the operation grants or extends a lease.
    pub(crate) fn granted_ttl(&self) -> Option<Ttl> {
        match self.properties().effect {
            Grant(ttl) | HandOver { ttl, .. } | Extend(ttl) => Some(ttl),
            StoreToken | Release | End | Neutral => None,
        }
    }

    /// Returns whether a success must be discarded if the node has no vote.
    pub(crate) fn needs_vote(&self) -> bool {
        match self.properties().effect {
            Grant(_) | HandOver { .. } | Extend(_) | StoreToken => true,
            Release | End | Neutral => false,
        }
    }

    /// Returns whether the operation grants a new lease, as opposed to extending or moving one.
    pub(crate) fn starts_lease(&self) -> bool {
        match self.properties().effect {
            Grant(_) | HandOver { .. } => true,
            Extend(_) | StoreToken | Release | End | Neutral => false,
        }
    }

    /// Returns whether the operation can extend a lease that the node already stores.
    pub(crate) fn extends_lease(&self) -> bool {
        match self.properties().effect {
            Extend(_) => true,
            Grant(_) | HandOver { .. } | StoreToken | Release | End | Neutral => false,
        }
    }

    /// Returns whether the operation only releases a lease. Such operations are sent first.
    pub(crate) fn is_release(&self) -> bool {
        match self.properties().effect {
            Release => true,
            Grant(_) | HandOver { .. } | Extend(_) | StoreToken | End | Neutral => false,
        }
    }

    /// Returns only the lock release in this operation, or `None` if it releases no lock.
    ///
    /// Only the release is resent after a lost connection.
    pub fn release_of(&self) -> Option<Self> {
        let Properties { key, effect, .. } = self.properties();
        match effect {
            // Resending `End` is safe, because it never holds the lock beyond the lease's expiry.
            Release | End => Some(self.clone()),
            HandOver { old, wake, .. } => Some(Self::Release {
                key: key.clone(),
                value: old.clone(),
                wake: Some(wake.clone()),
            }),
            Grant(_) | Extend(_) | StoreToken | Neutral => None,
        }
    }

    /// Returns the secret lease values that this operation reads or writes.
    ///
    /// When a batch is reordered, a release of one of these values must stay behind this operation.
    pub(crate) fn ordered_values(&self) -> impl Iterator<Item = &LockValue> {
        let [one, other] = self.properties().values;
        one.into_iter().chain(other)
    }
}
