//! Acquires one key for a caller that does not wait, and retries if the votes are split.

use std::sync::Arc;

use redlockd_engine::mutant;
use redlockd_engine::voting::round::split_vote::{SplitVoteAction, SplitVoteRetries, retry_delay};
use tokio::sync::oneshot;

use super::attempt::{self, AttemptResult, FanOutOrder, start_attempt};
use super::grant::Grant;
use super::request::{AcquireError, AcquireRequest};
use super::vote_collector::VoteCollector;
use super::{attempt_limiter, semaphore};
use crate::coordinator::Coordinator;

/// Acquires the key without joining its wait queue. Returns `None` if the caller cancelled.
pub(super) async fn acquire(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireRequest,
    answer: &mut oneshot::Sender<Result<Grant, AcquireError>>,
) -> Option<Result<Grant, AcquireError>> {
    let permit = match attempt_limiter::acquire_permit(coordinator, spec, answer).await? {
        Ok(permit) => permit,
        Err(failure) => return Some(Err(failure)),
    };

    let slot = match spec.is_semaphore() {
        true => semaphore::first_slot(coordinator, spec, None),
        false => spec.name.clone(),
    };
    let mut collector = start_attempt(coordinator, spec, slot, FanOutOrder::AllAtOnce);
    let mut result = match spec.is_semaphore() {
        // Boxed so that plain locks do not pay for the size of this future.
        true => Box::pin(semaphore::finish(coordinator, spec, &mut collector, answer)).await,
        false => attempt::finish(coordinator, spec, collector.clone(), answer).await,
    };
    drop(permit);

    if !is_unsettled(&result, &collector) {
        return result.outcome();
    }
    if mutant!("split-vote-is-contended") {
        return result.outcome();
    }
    if !spec.retries_split_vote
        && let AttemptResult::Failed(AcquireError::Contended { settled, .. }) = &mut result
    {
        *settled = false;
        return result.outcome();
    }

    // Boxed so that other requests do not pay for the size of this future.
    Box::pin(retry(coordinator, spec, collector, result, answer)).await.outcome()
}

/// Returns whether an acquire was refused without a confirmed holder, as after a split vote.
///
/// A holder is confirmed if a quorum reports it.
///
/// A semaphore can appear full while the votes for its slots are split, so the votes in `collector`
/// for the attempted slot are checked too.
fn is_unsettled(result: &AttemptResult, collector: &VoteCollector) -> bool {
    let AttemptResult::Failed(AcquireError::Contended { settled, .. }) = result else {
        return false;
    };
    !settled || !collector.lock().round.is_settled()
}

/// Retries after a split vote until the lock is granted, a holder is known or the retries run out.
/// `collector` and `result` belong to the failed attempt.
async fn retry(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireRequest,
    mut collector: Arc<VoteCollector>,
    mut result: AttemptResult,
    answer: &mut oneshot::Sender<Result<Grant, AcquireError>>,
) -> AttemptResult {
    let mut retries = SplitVoteRetries::default();
    let refused_at = coordinator.now();
    let round_trip = refused_at - collector.started;

    while is_unsettled(&result, &collector) {
        let delay = retry_delay(round_trip, retries.count(), coordinator.env.random());
        tokio::select! {
            biased;
            () = answer.closed() => return AttemptResult::Abandoned,
            () = coordinator.waits_end() => return AttemptResult::Failed(AcquireError::Draining),
            () = coordinator.deadline(spec.deadline) => {
                return AttemptResult::Failed(AcquireError::Deadline);
            }
            () = coordinator.env.sleep_until(coordinator.now() + delay) => {}
        }

        let is_full = matches!(&result, AttemptResult::Failed(failure) if failure.shows_holder());
        let step = retries.next(
            &collector.lock().round,
            coordinator.now() - refused_at,
            spec.is_semaphore() && !is_full,
        );
        let order = match step {
            SplitVoteAction::Contended => {
                // Replies that arrived during the pause can identify the holder.
                if let AttemptResult::Failed(failure) = &mut result {
                    failure
                        .set_by_copy(collector.lock().round.is_refused_by_copy(&collector.value));
                }
                break;
            }
            SplitVoteAction::Unsettled => {
                let error =
                    coordinator.no_quorum(collector.lock().round.report()).into_split_vote();
                return AttemptResult::Failed(AcquireError::NoQuorum(error));
            }
            SplitVoteAction::RetryOneFirst => FanOutOrder::OneFirst,
            SplitVoteAction::RetryAll => FanOutOrder::AllAtOnce,
        };

        collector = start_attempt(coordinator, spec, collector.name.clone(), order);
        result = attempt::finish(coordinator, spec, collector.clone(), answer).await;
        if spec.is_semaphore() {
            result = match order {
                // Trying other slots now could take the votes that the winner of the first node
                // needs.
                FanOutOrder::OneFirst => semaphore::as_one_slot(result),
                FanOutOrder::AllAtOnce => {
                    Box::pin(semaphore::try_other_slots(
                        coordinator,
                        spec,
                        &mut collector,
                        result,
                        answer,
                    ))
                    .await
                }
            };
        }
    }
    result
}
