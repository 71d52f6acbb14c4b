//! Limits the number of concurrent acquire attempts. Excess callers wait *before* their attempt
//! starts.
//!
//! If they waited in the nodes' operation queues instead, their votes would time out and need
//! cleanup. Throughput would then fall as load rises.

use std::pin::pin;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::admission::attempt_backlog::{AttemptBacklog, CAPACITY, weight};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::context::Acquisition;
use super::request::AcquireError;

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

/// The kind of attempt that needs a permit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PermitFor {
    /// A request's first attempt. It is rejected if it is unlikely to finish before the deadline.
    NewRequest,
    /// A waiter's later attempt. A rejection would cost its place in the wait queue.
    Waiter,
}

impl<'a> Acquisition<'a> {
    /// Waits until the concurrency limit allows another attempt.
    pub(super) async fn acquire_permit(
        &mut self,
        kind: PermitFor,
    ) -> Result<SemaphorePermit<'a>, AcquireError> {
        let attempts = &self.coordinator.attempts;
        match attempts.permits.try_acquire_many(weight(self.spec.ttl)) {
            Ok(permit) => Ok(permit),
            Err(_) => Box::pin(self.wait_in_backlog(kind)).await,
        }
    }

    async fn wait_in_backlog(
        &mut self,
        kind: PermitFor,
    ) -> Result<SemaphorePermit<'a>, AcquireError> {
        let Self { coordinator, spec, .. } = *self;
        let attempts = &coordinator.attempts;
        let weight = weight(spec.ttl);
        let began = coordinator.now();
        let needed_by = spec.deadline.filter(|_| kind == PermitFor::NewRequest);
        let left = needed_by.map(|deadline| deadline.saturating_duration_since(began));

        let before = attempts
            .backlog()
            .join(weight, left)
            .map_err(|expected| AcquireError::Overloaded { expected })?;
        let _guard = AttemptQueueGuard { attempts, weight };

        let permit = pin!(attempts.permits.acquire_many(weight));
        let permit = match kind {
            PermitFor::NewRequest => self.run(permit).await?,
            PermitFor::Waiter => self.wait_for(permit).await?,
        };
        attempts.backlog().served(before, coordinator.now() - began);
        Ok(permit.expect("the semaphore is never closed"))
    }
}
