//! Finds the waiters that a granted retry has made obsolete
//! (`docs/design/protocol/wait-queues.md`, "Obsolete attempts").

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::request::{AcquireRequest, request_hash};

/// A request's hash, its attempt number, and the waiter's address, which separates resent copies.
pub(super) type AttemptKey = (u128, u32, usize);

/// An index of the waiters that have a request ID. With it, no release has to scan a long queue.
pub(super) struct WaitingAttempts<Waiter>(Mutex<BTreeMap<AttemptKey, Arc<Waiter>>>);

impl<Waiter> WaitingAttempts<Waiter> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Adds the waiter for `spec`. Returns `None` if that request has no ID.
    pub(super) fn insert(&self, spec: &AcquireRequest, waiter: &Arc<Waiter>) -> Option<AttemptKey> {
        let (request, attempt) = attempt_of(spec)?;
        let key = (request, attempt, Arc::as_ptr(waiter).addr());
        self.0.lock().insert(key, waiter.clone());
        Some(key)
    }

    pub(super) fn remove(&self, key: &AttemptKey) {
        self.0.lock().remove(key);
    }

    /// Returns the waiters for the attempts before `attempt` of the request with the hash `request`.
    pub(super) fn before(&self, request: u128, attempt: u32) -> Vec<Arc<Waiter>> {
        let waiters = self.0.lock();
        let earlier = waiters.range((request, 0, 0)..(request, attempt, 0));
        earlier.map(|(_, waiter)| waiter.clone()).collect()
    }
}

/// Returns the hash and the attempt number of a request, or `None` if it has no ID.
pub(super) fn attempt_of(spec: &AcquireRequest) -> Option<(u128, u32)> {
    Some((request_hash(spec)?, spec.request_id.as_ref()?.1))
}
