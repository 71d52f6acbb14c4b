//! Acquires one key for a caller that does not wait, and retries if the votes are split.

use std::sync::Arc;

use redlockd_engine::mutant;
use redlockd_engine::voting::round::split_vote::{SplitVoteAction, SplitVoteRetries, retry_delay};

use super::attempt::{AttemptResult, FanOutOrder, new_attempt};
use super::attempt_limiter::PermitFor;
use super::context::Acquisition;
use super::request::AcquireError;
use super::semaphore;
use super::vote_collector::VoteCollector;
use crate::coordinator::NoQuorumCause;

impl Acquisition<'_> {
    /// Acquires the key without joining its wait queue.
    pub(super) async fn acquire_without_wait(&mut self) -> AttemptResult {
        let permit = self.acquire_permit(PermitFor::NewRequest).await?;

        let slot = match self.spec.is_semaphore() {
            true => semaphore::first_slot(self.coordinator, self.spec, None),
            false => self.spec.name.clone(),
        };
        let mut collector = new_attempt(self.coordinator, self.spec, slot, FanOutOrder::AllAtOnce);
        let mut result = self.run_attempt(&collector).await;
        if self.spec.is_semaphore() {
            // Boxed so that plain locks do not pay for the size of this future.
            result = Box::pin(self.try_other_slots(&mut collector, result)).await;
        }
        drop(permit);

        if !is_unsettled(&result, &collector) {
            return result;
        }
        if mutant!("split-vote-is-contended") {
            return result;
        }
        if !self.spec.retries_split_vote
            && let Err(AcquireError::Contended { settled, .. }) = &mut result
        {
            *settled = false;
            return result;
        }

        // Boxed so that other requests do not pay for the size of this future.
        Box::pin(self.retry_split_vote(collector, result)).await
    }

    /// Retries until the lock is granted, a holder is known or the retries run out. `collector` and
    /// `result` belong to the failed attempt.
    async fn retry_split_vote(
        &mut self,
        mut collector: Arc<VoteCollector>,
        mut result: AttemptResult,
    ) -> AttemptResult {
        let Self { coordinator, spec, .. } = *self;
        let mut retries = SplitVoteRetries::default();
        let refused_at = coordinator.now();
        let round_trip = refused_at - collector.started;

        while is_unsettled(&result, &collector) {
            let delay = retry_delay(round_trip, retries.count(), coordinator.env.random());
            self.pause(coordinator.now() + delay).await?;

            let is_full = result.as_ref().is_err_and(AcquireError::shows_holder);
            let step = retries.next(
                &collector.lock().round,
                coordinator.now() - refused_at,
                spec.is_semaphore() && !is_full,
            );
            let order = match step {
                SplitVoteAction::Contended => {
                    // Replies that arrived during the pause can identify the holder.
                    let by_copy = collector.lock().round.is_refused_by_copy(&collector.value);
                    if let Err(failure) = &mut result {
                        failure.set_by_copy(by_copy);
                    }
                    break;
                }
                SplitVoteAction::Unsettled => {
                    let mut error = coordinator.no_quorum(collector.lock().round.report());
                    error.cause = NoQuorumCause::SplitVote;
                    return Err(AcquireError::NoQuorum(error));
                }
                SplitVoteAction::RetryOneFirst => FanOutOrder::OneFirst,
                SplitVoteAction::RetryAll => FanOutOrder::AllAtOnce,
            };

            collector = new_attempt(coordinator, spec, collector.name.clone(), order);
            result = self.run_attempt(&collector).await;
            if spec.is_semaphore() {
                result = match order {
                    // Trying other slots now could take the votes that the winner of the first node
                    // needs.
                    FanOutOrder::OneFirst => semaphore::as_one_slot(result),
                    FanOutOrder::AllAtOnce => self.try_other_slots(&mut collector, result).await,
                };
            }
        }
        result
    }
}

/// Returns whether an acquire was refused without a confirmed holder, as after a split vote.
///
/// A holder is confirmed if a quorum reports it.
///
/// A semaphore can appear full while the votes for its slots are split, so the votes in `collector`
/// for the attempted slot are checked too.
fn is_unsettled(result: &AttemptResult, collector: &VoteCollector) -> bool {
    let Err(AcquireError::Contended { settled, .. }) = result else { return false };
    !settled || !collector.lock().round.is_settled()
}
