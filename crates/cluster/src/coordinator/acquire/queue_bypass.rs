//! Acquires a lock ahead of its wait queue for a caller that may already hold it
//! (`docs/design/protocol/wait-queues.md`, "Queueing at the proxy").

use redlockd_engine::operations::semaphore::SlotAvailability;
use redlockd_engine::waiting::backoff::RETRY;

use super::attempt::AttemptResult;
use super::context::Acquisition;
use super::grant::Grant;
use super::request::AcquireError;
use super::retry_loop::record_wait;
use super::semaphore::query_slots;

impl Acquisition<'_> {
    /// Tries to acquire the lock ahead of the wait queue if the caller might already hold it.
    ///
    /// That is the case if an earlier attempt of the request holds the lock, or if the caller is
    /// already a shared holder. Returns `None` if the request must continue like any other.
    pub(super) async fn skip_queue(&mut self) -> Option<AttemptResult> {
        let Self { coordinator, spec, .. } = *self;
        if spec.passes_writers() {
            return self.pass_writers().await.map(Ok);
        }
        if !self.must_reclaim() {
            return None;
        }

        let failure = match self.reclaim().await? {
            Err(failure) if !spec.wait.is_zero() => failure,
            outcome => return Some(outcome),
        };
        coordinator.metrics.wait_begins();
        let outcome = self.reclaim_after_outage(failure).await;
        match &outcome {
            Some(outcome) => record_wait(coordinator, spec, outcome),
            None => coordinator.metrics.wait_pauses(),
        }
        outcome
    }

    /// Returns whether a retry must first search for the lease of an earlier attempt.
    fn must_reclaim(&self) -> bool {
        // A semaphore's retry must not take a second slot.
        self.spec.is_retry() && (self.spec.is_semaphore() || self.would_queue())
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
                let collector = self.start_slot_attempt(slot);
                match self.finish_attempt(&collector).await {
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

    /// Repeats [`Self::reclaim`], which has ended with `failure`, until the wait ends.
    async fn reclaim_after_outage(&mut self, mut failure: AcquireError) -> Option<AttemptResult> {
        let Self { coordinator, spec, .. } = *self;
        let wait_ends = spec.wait_ends(coordinator.drift());
        let mut failures = 0;

        while !failure.is_final() && coordinator.now() < wait_ends {
            failures += 1;
            let retry_at = coordinator.now() + RETRY.delay(failures, coordinator.env.random());
            if let Err(interruption) = self.pause(wait_ends.min(retry_at)).await {
                return Some(Err(interruption));
            }
            if !self.must_reclaim() {
                return None;
            }

            // Every split wait comes here during an outage, and must not flood the remaining nodes.
            if coordinator.quorum().reached(coordinator.voting()) || retry_at >= wait_ends {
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
