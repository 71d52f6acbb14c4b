//! Limits the number of concurrent acquire attempts. Excess callers wait *before* their attempt
//! starts.
//!
//! If they waited in the nodes' operation queues instead, their votes would time out and need
//! cleanup. Throughput would then fall as load rises.

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::admission::attempt_backlog::{AttemptBacklog, CAPACITY, weight};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::Instant;

use super::grant::Grant;
use super::request::{AcquireError, AcquireRequest};
use crate::coordinator::Coordinator;

/// A limit on the number of concurrent acquire attempts, with a queue for the callers that exceed
/// it.
pub(in crate::coordinator) struct AttemptLimiter {
    permits: Semaphore,
    backlog: Mutex<AttemptBacklog>,
}

impl Default for AttemptLimiter {
    fn default() -> Self {
        Self { permits: Semaphore::new(CAPACITY as usize), backlog: Mutex::default() }
    }
}

impl AttemptLimiter {
    fn backlog(&self) -> MutexGuard<'_, AttemptBacklog> {
        self.backlog.lock()
    }
}

/// A guard that removes a caller from the limiter's queue when dropped.
struct AttemptQueueGuard<'a> {
    attempts: &'a AttemptLimiter,
    weight: u32,
}

impl Drop for AttemptQueueGuard<'_> {
    fn drop(&mut self) {
        self.attempts.backlog().leave(self.weight);
    }
}

/// Waits until the concurrency limit allows another acquire attempt. Returns `None` if the caller
/// cancelled.
pub(super) async fn acquire_permit<'a>(
    coordinator: &'a Coordinator,
    spec: &AcquireRequest,
    answer: &mut oneshot::Sender<Result<Grant, AcquireError>>,
) -> Option<Result<SemaphorePermit<'a>, AcquireError>> {
    let weight = weight(spec.ttl);
    if let Ok(permit) = coordinator.attempts.permits.try_acquire_many(weight) {
        return Some(Ok(permit));
    }

    tokio::select! {
        biased;
        () = answer.closed() => None,
        permit = Box::pin(wait_for_permit(coordinator, spec, spec.deadline)) => Some(permit),
    }
}

/// Like [`acquire_permit`], but never rejects the caller, which would lose its place in a wait
/// queue.
pub(super) async fn acquire_retry_permit<'a>(
    coordinator: &'a Coordinator,
    spec: &AcquireRequest,
    answer: &mut oneshot::Sender<Result<Grant, AcquireError>>,
) -> Option<Result<SemaphorePermit<'a>, AcquireError>> {
    if let Ok(permit) = coordinator.attempts.permits.try_acquire_many(weight(spec.ttl)) {
        return Some(Ok(permit));
    }

    tokio::select! {
        biased;
        () = answer.closed() => None,
        () = coordinator.waits_end() => Some(Err(AcquireError::Draining)),
        permit = Box::pin(wait_for_permit(coordinator, spec, None)) => Some(permit),
    }
}

/// Waits in the backlog. Fails at once if the attempt is unlikely to finish before `needed_by`.
async fn wait_for_permit<'a>(
    coordinator: &'a Coordinator,
    spec: &AcquireRequest,
    needed_by: Option<Instant>,
) -> Result<SemaphorePermit<'a>, AcquireError> {
    let attempts = &coordinator.attempts;
    let weight = weight(spec.ttl);
    let began = coordinator.now();
    let left = needed_by.map(|deadline| deadline.saturating_duration_since(began));

    let before = attempts
        .backlog()
        .join(weight, left)
        .map_err(|expected| AcquireError::Overloaded { expected })?;
    let _guard = AttemptQueueGuard { attempts, weight };

    tokio::select! {
        biased;
        () = coordinator.deadline(spec.deadline) => Err(AcquireError::Deadline),
        // The semaphore is never closed.
        Ok(permit) = attempts.permits.acquire_many(weight) => {
            attempts.backlog().served(before, coordinator.now() - began);
            Ok(permit)
        }
    }
}
