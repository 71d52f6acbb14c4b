//! Holds a granted lease until the response reaches the client, and releases it if delivery fails.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redlockd_engine::fencing::Token;
use redlockd_engine::lease::validity::Validity;
use redlockd_engine::voting::reply::NodeErrorKind;
use tokio::time::Instant;

use super::request::AcquireError;
use crate::coordinator::inspect::history::LeaseObserver;
use crate::coordinator::lock_id::LockId;

/// A granted lease that has not been delivered to the client yet. Dropping it releases the lease.
pub struct Grant {
    locks: Arc<dyn GrantedLocks>,
    /// The fencing token, or the reason why none was issued.
    pub token: Result<Token, NodeErrorKind>,
    delivered: AtomicBool,
    observer: Option<Box<dyn LeaseObserver>>,
}

/// Omits the lock ID, which is a secret.
impl fmt::Debug for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Grant").field("token", &self.token).finish_non_exhaustive()
    }
}

/// The locks that a `Grant` owns until the client receives it.
///
/// They can be one key, several keys, or a lease stored in two groups of nodes.
pub(crate) trait GrantedLocks: Send + Sync {
    /// Returns the lease's remaining validity and the time since the request arrived. Returns
    /// `None` if the validity is below the caller's minimum.
    fn answer(&self) -> Option<(Validity, Duration)>;

    /// Builds the lease's lock ID with the given fencing token.
    fn lock_id(&self, token: Option<Token>) -> LockId;

    /// Returns the start time of the attempt that granted the lease.
    fn started(&self) -> Instant;

    /// Returns the failure that other callers get while this lease is held.
    fn contention_error(&self) -> AcquireError;

    /// Marks the lease as received by the client, so that it is no longer released on drop.
    ///
    /// `observer` is `None` if these locks are only part of a larger lease, in which case no event
    /// is recorded.
    fn delivered(&self, token: Option<Token>, observer: Option<&dyn LeaseObserver>);

    /// Releases the undelivered lease and wakes the next waiter.
    fn abandon(&self);
}

impl Grant {
    /// Creates a grant for locks that have a quorum and enough remaining validity.
    pub(crate) fn new(locks: Arc<dyn GrantedLocks>, token: Result<Token, NodeErrorKind>) -> Self {
        Self { locks, token, delivered: false.into(), observer: None }
    }

    /// Attaches an observer that is notified when the client receives the grant. The grant is then
    /// also recorded in the lock history.
    pub fn with_observer(mut self, observer: impl LeaseObserver + 'static) -> Self {
        self.observer = Some(Box::new(observer));
        self
    }

    /// Returns the lease's remaining validity and the time since the request arrived. Returns
    /// `None` if the validity is below the caller's minimum.
    pub fn answer(&self) -> Option<(Validity, Duration)> {
        self.locks.answer()
    }

    /// Returns the lock ID to send to the client.
    pub fn lock_id(&self) -> LockId {
        self.locks.lock_id(self.token.as_ref().ok().copied())
    }

    /// Returns the start time of the attempt that granted the lease.
    pub fn started(&self) -> Instant {
        self.locks.started()
    }

    /// Returns the failure that other callers get while this lease is held.
    pub(crate) fn contention_error(&self) -> AcquireError {
        self.locks.contention_error()
    }

    /// Consumes the grant without releasing its lock.
    ///
    /// Used when the grant is part of a lease that the client already holds.
    pub(crate) fn disarm(self) {
        self.delivered.store(true, Ordering::Relaxed);
    }

    /// Transfers ownership of the lease to the client. Call this after writing the response.
    pub fn delivered(self) {
        self.mark_delivered(self.token.as_ref().ok().copied(), self.observer.as_deref());
    }

    /// Marks the lease as received by the client, so that it is no longer released on drop.
    ///
    /// If this grant is wrapped in another one, `token` and `observer` come from the outer grant.
    pub(crate) fn mark_delivered(
        &self,
        token: Option<Token>,
        observer: Option<&dyn LeaseObserver>,
    ) {
        self.delivered.store(true, Ordering::Relaxed);
        self.locks.delivered(token, observer);
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if !self.delivered.load(Ordering::Relaxed) {
            self.locks.abandon();
        }
    }
}
