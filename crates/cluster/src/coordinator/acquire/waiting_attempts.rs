//! Finds the waiters that a granted retry has made obsolete
//! (`docs/design/protocol/wait-queues.md`, "Obsolete attempts").

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::request::{AcquireRequest, request_hash};
use super::wait_queue::Waiter;

/// A request's hash, its attempt number, and the waiter's address, which tells resent copies apart.
pub(super) type AttemptKey = (u128, u32, usize);

/// An index of the waiters that have a request ID. With it, no release has to scan a long queue.
#[derive(Default)]
pub(crate) struct WaitingAttempts(Mutex<BTreeMap<AttemptKey, Arc<Waiter>>>);

impl WaitingAttempts {
    /// Adds `waiter`. Returns `None` if its request has no ID.
    pub(super) fn insert(&self, waiter: &Arc<Waiter>) -> Option<AttemptKey> {
        let (request, attempt) = attempt_of(&waiter.spec)?;
        let key = (request, attempt, Arc::as_ptr(waiter).addr());
        self.0.lock().insert(key, waiter.clone());
        Some(key)
    }

    pub(super) fn remove(&self, key: &AttemptKey) {
        self.0.lock().remove(key);
    }

    /// Cancels the earlier attempts of `spec`, which this proxy has just granted.
    pub(super) fn on_granted(&self, spec: &AcquireRequest) {
        if spec.is_retry()
            && let Some((request, attempt)) = attempt_of(spec)
        {
            self.abandon_before(request, attempt);
        }
    }

    /// Cancels the attempts before `attempt` of the request with the hash `request`.
    pub(crate) fn abandon_before(&self, request: u128, attempt: u32) {
        for (_, waiter) in self.0.lock().range((request, 0, 0)..(request, attempt, 0)) {
            waiter.abandon();
        }
    }
}

fn attempt_of(spec: &AcquireRequest) -> Option<(u128, u32)> {
    Some((request_hash(spec)?, spec.request_id.as_ref()?.1))
}
