//! Commands sent from the public API to the client's background task.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::DEFAULT_TTL;
use super::lease_state::LeaseState;
use super::outcome::{AcquireError, ReleaseError, Released};

/// A request from the client's public API to its background task.
///
/// `id` identifies the lock within this client.
#[derive(Debug)]
pub(super) enum Command {
    Acquire {
        id: u64,
        /// Acquire options, boxed to keep the other commands small.
        options: Box<AcquireOptions>,
        request_id: [u8; 16],
        caller: PendingCaller,
        lease_permit: OwnedSemaphorePermit,
    },
    /// Releases a held lease, or cancels its acquire if that is still pending.
    ///
    /// `skip_min_hold` frees the lock immediately, even if it was requested to stay unavailable for
    /// a minimum period (`at_most_every`).
    Release {
        id: u64,
        skip_min_hold: bool,
        reply: Option<oneshot::Sender<Result<Released, ReleaseError>>>,
    },
    /// Downgrades an exclusive lock to a shared lock. An `Err` reply means that the caller must
    /// retry.
    Downgrade {
        id: u64,
        reply: oneshot::Sender<Result<(), ()>>,
    },
    /// Stops renewing a lease without releasing it. An `Err` reply means that the caller must
    /// retry.
    Detach {
        id: u64,
        reply: oneshot::Sender<Result<(), ()>>,
    },
    /// Starts renewing a lease that another process has acquired.
    Attach {
        id: u64,
        options: Box<AcquireOptions>,
        state: Arc<LeaseState>,
        lease_permit: OwnedSemaphorePermit,
    },
    Close {
        done: oneshot::Sender<()>,
    },
}

/// Options that pass unchanged from a [`LockRequest`](crate::LockRequest) to the background task.
#[derive(Clone, Debug)]
pub(super) struct LockOptions {
    pub(super) name: String,
    /// Additional names to lock together with `name`, all or none.
    pub(super) more_names: Vec<String>,
    /// Whether the lock also covers all names below `name` in the hierarchy, such as `//a/b` below
    /// `//a`.
    pub(super) is_subtree: bool,
    pub(super) ttl: Duration,
    pub(super) max_hold: Option<Duration>,
    pub(super) best_effort_token: bool,
    /// Minimum time for which the lock stays unavailable to other callers, even after a release.
    ///
    /// The time starts when this client receives the grant.
    pub(super) min_hold: Option<Duration>,
    /// Number of semaphore slots, or 1 for a plain lock.
    pub(super) slots: u32,
    /// Whether to request a shared (read) lock.
    pub(super) is_shared: bool,
    /// Reason for taking the lock, shown to anyone who looks up its holder.
    pub(super) reason: String,
    /// Whether to revoke the current holder's lease.
    pub(super) takes_over: bool,
    /// Lock IDs of the leases that the caller already holds. If any are given, the proxy may abort
    /// the request to break a deadlock.
    pub(super) while_holding: Vec<String>,
}

impl LockOptions {
    /// Returns the options for an exclusive lock on `name` with the default TTL.
    pub(super) fn new(name: String) -> Self {
        Self {
            name,
            more_names: Vec::new(),
            is_subtree: false,
            ttl: DEFAULT_TTL,
            max_hold: None,
            best_effort_token: false,
            min_hold: None,
            slots: 1,
            is_shared: false,
            reason: String::new(),
            takes_over: false,
            while_holding: Vec::new(),
        }
    }
}

/// Resolved options for acquiring a lock: defaults are filled in, and the wait time has become a
/// deadline.
#[derive(Clone, Debug)]
pub(super) struct AcquireOptions {
    pub(super) lock: LockOptions,
    /// TTL that the lease has until its first renewal.
    ///
    /// This exceeds `lock.ttl` if the lock must stay unavailable for a longer minimum time
    /// (`lock.min_hold`).
    pub(super) first_ttl: Duration,
    /// Deadline for waiting for the lock. `None` waits forever.
    pub(super) wait_deadline: Option<Instant>,
    pub(super) owner: String,
    pub(super) notice: Duration,
}

/// Result of an acquire, as delivered to the waiting caller.
pub(super) type AcquireResult = Result<Arc<LeaseState>, AcquireError>;

/// A caller that is waiting for the result of its acquire request.
///
/// Holds the reply channel, and the permit that counts the request against the client's `max_calls`
/// limit.
#[derive(Debug)]
pub(super) struct PendingCaller {
    pub(super) reply: oneshot::Sender<AcquireResult>,
    pub(super) _call_permit: OwnedSemaphorePermit,
}
