//! The event that a lease operation emits. The history, the audit log and the metrics read it.

use std::time::Duration;

use redlockd_engine::lease::validity::Validity;
use redlockd_engine::lease::{LeaseId, LockName, LockValue, OwnerLabel, Ttl};
use tokio::time::Instant;

use crate::coordinator::lock_id::LockId;

/// A change in a lease's lifecycle.
#[derive(Clone, Copy, Debug)]
pub enum LeaseEvent<'a> {
    /// The lease was granted and delivered to its holder.
    Granted {
        /// The lease's lifetime without renewal.
        ttl: Ttl,
        /// The holder's owner label.
        owner: Option<&'a OwnerLabel>,
        /// The time between the request and the grant.
        waited: Duration,
        /// Whether the lock was handed over directly from the previous holder.
        handed_over: bool,
    },
    /// The lease was moved to a new lock ID, for example by another session. The field is the
    /// previous lock ID.
    Adopted(&'a LockId),
    /// A call renewed the lease, which another proxy may have granted.
    Renewed,
    /// A session renewed a lease that was granted or adopted at this proxy.
    RenewedInSession,
    /// The holder released the lease.
    Released,
    /// The holder tried to release the lease after it had already ended.
    ReleasedTooLate,
    /// A drop-in released the lease with a revocation, because it has no lock ID.
    ReleasedByToken(&'a RevocationDetails<'a>),
    /// The lease ended or could not be renewed, for the given reason.
    Lost(&'static str),
    /// An operator or a takeover revoked the lease.
    Revoked(&'a RevocationDetails<'a>),
    /// An operator changed the end of the lease's long hold.
    HoldChanged {
        /// The stored client address, which names the requester.
        peer: &'a str,
        /// The reason for the hold.
        reason: &'a str,
    },
}

/// The request and the result of a revocation.
#[derive(Debug)]
pub struct RevocationDetails<'a> {
    /// The name of the caller that revoked the lease.
    pub by: &'a str,
    /// The caller's reason.
    pub reason: &'a str,
    /// Whether the lease was deleted. Otherwise it lasts until it expires or is released.
    pub is_deleted: bool,
    /// The public ID of the lease.
    pub lease: LeaseId,
    /// The holder's owner label.
    pub owner: Option<&'a OwnerLabel>,
    /// The time for which the holder might still rely on the lease.
    pub left: Duration,
}

/// The lease that an event is about.
#[derive(Clone, Copy, Debug)]
pub enum LeaseRef<'a> {
    /// The lock ID, in an operation of the lease's holder.
    Id(&'a LockId),
    /// One lock's name and stored value, in an operation of a caller without the lock ID.
    Key(&'a LockName, &'a LockValue),
}

impl<'a> LeaseRef<'a> {
    /// Returns the lease's first lock name.
    pub fn name(self) -> &'a LockName {
        match self {
            Self::Id(id) => &id.name,
            Self::Key(name, _) => name,
        }
    }

    /// Returns the lock ID, if the caller has it.
    pub fn id(self) -> Option<&'a LockId> {
        match self {
            Self::Id(id) => Some(id),
            Self::Key(..) => None,
        }
    }
}

/// One lease event, with its lease, its time and its effect on the lock's expiry.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRecord<'a> {
    /// The lease.
    pub lease: LeaseRef<'a>,
    /// The change.
    pub event: LeaseEvent<'a>,
    /// The time at which the history lists the event.
    pub at: Instant,
    /// The validity from `at`, if a renewal or an adoption has extended the lease.
    pub validity: Option<Validity>,
    /// The time for which the lock stays unavailable without renewals, if the event sets one.
    pub hold: Option<Duration>,
}

impl<'a> LeaseRecord<'a> {
    /// Creates the record of an event that sets neither a validity nor a hold.
    pub fn new(lease: LeaseRef<'a>, event: LeaseEvent<'a>, at: Instant) -> Self {
        Self { lease, event, at, validity: None, hold: None }
    }

    /// Returns the lock ID that its holder no longer renews after this event.
    pub fn ended_id(&self) -> Option<&'a LockId> {
        match self.event {
            LeaseEvent::Released | LeaseEvent::Lost(_) => self.lease.id(),
            LeaseEvent::Adopted(before) => Some(before),
            LeaseEvent::Granted { .. }
            | LeaseEvent::Renewed
            | LeaseEvent::RenewedInSession
            | LeaseEvent::ReleasedTooLate
            | LeaseEvent::ReleasedByToken(_)
            | LeaseEvent::Revoked(_)
            | LeaseEvent::HoldChanged { .. } => None,
        }
    }
}

/// A receiver of one caller's lease events, such as the audit log.
pub trait LeaseObserver: Send + Sync {
    /// Handles one event.
    fn on_event(&self, record: &LeaseRecord<'_>);
}

/// An observer that adds the length of a hold to the events that it passes on.
pub(crate) struct WithHold<'a>(pub &'a dyn LeaseObserver, pub Duration);

impl LeaseObserver for WithHold<'_> {
    fn on_event(&self, record: &LeaseRecord<'_>) {
        self.0.on_event(&LeaseRecord { hold: Some(self.1), ..*record });
    }
}
