//! Acquires a lock ahead of its wait queue for a caller that may already hold it
//! (`docs/design/protocol/wait-queues.md`, "Queueing at the proxy").

use std::pin::pin;

use futures::future::select;
use redlockd_engine::operations::semaphore::SlotAvailability;
use redlockd_engine::waiting::backoff::RETRY;

use super::attempt::AttemptResult;
use super::context::Acquisition;
use super::grant::Grant;
use super::request::AcquireError;
use super::semaphore::query_slots;
use super::wait_queue::WaitQueueGuard;

impl Acquisition<'_> {
    /// Tries to acquire the lock ahead of the wait queue if the caller might already hold it.
    ///
    /// That is the case if an earlier attempt of the request holds the lock, or if the caller is
    /// already a shared holder. Returns `None` if the request must continue like any other, and an
    /// error if it is unknown whether an earlier attempt holds the lock.
    pub(super) async fn skip_queue(&mut self) -> Option<AttemptResult> {
        if self.spec.passes_writers() {
            return self.pass_writers().await.map(Ok);
        }
        // A semaphore's retry must not take a second slot.
        if self.spec.is_retry() && (self.spec.is_semaphore() || self.would_queue()) {
            return self.reclaim().await;
        }
        None
    }

    fn would_queue(&self) -> bool {
        !self.spec.wait.is_zero() && self.coordinator.wait_queues.has_waiters(&self.spec.name)
    }

    /// Takes over the lease of an earlier attempt. Returns `None` if a quorum shows that there is
    /// none, and an error if there may still be one.
    async fn reclaim(&mut self) -> Option<AttemptResult> {
        let Self { coordinator, spec, .. } = *self;
        match query_slots(coordinator, spec).await {
            SlotAvailability::Ours(slot) => {
                let collector = self.new_slot_attempt(slot);
                match self.run_attempt(&collector).await {
                    Err(AcquireError::Contended { .. }) => None,
                    result => Some(result),
                }
            }
            SlotAvailability::NoQuorum(replies) => {
                Some(Err(AcquireError::NoQuorum(coordinator.no_quorum(replies))))
            }
            SlotAvailability::Free(_) | SlotAvailability::Full(_) | SlotAvailability::Split => None,
        }
    }

    /// Repeats [`Self::reclaim`], which has ended with `failure`, for a caller in the wait queue.
    pub(super) async fn reclaim_after_outage(
        &mut self,
        queue: &WaitQueueGuard,
        mut failure: AcquireError,
    ) -> Option<AttemptResult> {
        let Self { coordinator, spec, .. } = *self;
        let wait_ends = spec.wait_ends(coordinator.drift());
        let mut failures = 0;

        while !failure.is_final() && coordinator.now() < wait_ends {
            // The attempts of a head replace its earlier lease, except in another slot.
            if queue.has_turn() && !spec.is_semaphore() {
                return None;
            }

            failures += 1;
            let retry_at = coordinator.now() + RETRY.delay(failures, coordinator.env.random());
            let timer = coordinator.env.sleep_until(wait_ends.min(retry_at));
            if let Err(interruption) = self.wait_for(select(pin!(queue.woken()), timer)).await {
                return Some(Err(interruption));
            }
            if queue.is_abandoned() {
                return Some(Err(AcquireError::Deadline));
            }

            // Every split wait comes here during an outage, and must not flood the remaining nodes.
            if coordinator.quorum().reached(coordinator.voting()) || coordinator.now() >= wait_ends
            {
                match self.reclaim().await? {
                    Ok(grant) => return Some(Ok(grant)),
                    Err(latest) => failure = latest,
                }
            }
        }
        Some(Err(failure))
    }

    /// Acquires a shared lock that the caller already shares, although writers are waiting.
    ///
    /// The queue ends and records a request that was interrupted.
    async fn pass_writers(&mut self) -> Option<Grant> {
        let Self { coordinator, spec, .. } = *self;
        let wait_ends = spec.wait_ends(coordinator.drift());
        let mut failures = 0;

        while self.would_queue() && coordinator.now() < wait_ends {
            match self.acquire_without_wait().await {
                Ok(grant) => return Some(grant),
                Err(failure) if failure.is_final() || failure.shows_holder() => break,
                Err(_) => failures += 1,
            }

            let retry_at = coordinator.now() + RETRY.delay(failures, coordinator.env.random());
            self.pause(wait_ends.min(retry_at)).await.ok()?;
        }
        None
    }
}
