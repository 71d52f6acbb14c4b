//! Builds the errors of failed acquire attempts.

use std::time::Duration;

use redlockd_engine::fencing::Token;
use redlockd_engine::lease::LockName;
use redlockd_engine::membership::VoteStatus;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_engine::voting::round::QuorumFailure;
use redlockd_engine::waiting::backoff::RETRY;

use super::request::{AcquireError, AcquireRequest, QueuePosition};
use super::vote_collector::VoteCollector;
use crate::coordinator::{Coordinator, NodeDiagnostic};

/// Returns the error of an attempt that has not reached a quorum.
pub(super) fn failure_from_loss(collector: &VoteCollector, loss: QuorumFailure) -> AcquireError {
    let coordinator = &collector.coordinator;
    if let Some(failure) = policy_failure(coordinator) {
        return failure;
    }

    let state = collector.lock();
    match loss {
        QuorumFailure::NoQuorum => {
            AcquireError::NoQuorum(coordinator.no_quorum(state.round.report()))
        }
        QuorumFailure::Contended => {
            // Keys without an expiry, or a split vote, give no retry time. Fall back to a backoff.
            let retry_after = match state.round.free_in_ms() {
                Some(ms) => Duration::from_millis(ms),
                None => RETRY.delay(1, coordinator.env.random()),
            };

            coordinator.lease_cache.confirm(&collector.name, collector.started, |value| {
                state.round.is_refused_for(value)
            });
            if state.round.is_refused_by_minimum_hold() {
                coordinator.hold_hints.insert(&collector.name);
            }

            AcquireError::Contended {
                owner: state.round.holder(),
                retry_after,
                settled: state.round.is_settled(),
                shared_holders: state.round.shared_holders(),
                position: QueuePosition::default(),
                name: None,
                by_copy: state.round.is_refused_by_copy(&collector.value),
            }
        }
    }
}

/// Checks that an attempt with a quorum may be granted.
///
/// Fails at a policy conflict, if a required token is missing, or if the lock has migrated.
pub(super) fn check_grant(
    spec: &AcquireRequest,
    collector: &VoteCollector,
    token: &Result<Token, NodeErrorKind>,
) -> Result<(), AcquireError> {
    let coordinator = &collector.coordinator;
    if let Some(failure) = policy_failure(coordinator) {
        return Err(failure);
    }
    if let Err(why) = token
        && spec.token_required
    {
        return Err(AcquireError::NoToken(NodeDiagnostic {
            node: coordinator.counter.display_name(),
            message: why.to_string(),
        }));
    }
    routing_failure(coordinator, spec, &collector.name).map_or(Ok(()), Err)
}

fn policy_failure(coordinator: &Coordinator) -> Option<AcquireError> {
    let conflict = coordinator.policy_conflict()?;
    Some(AcquireError::NoQuorum(coordinator.no_quorum_for(&conflict)))
}

/// Returns a failure if the lock `name` has moved to another group of nodes and so cannot be
/// acquired in this group.
pub(super) fn routing_failure(
    coordinator: &Coordinator,
    spec: &AcquireRequest,
    name: &LockName,
) -> Option<AcquireError> {
    if coordinator.serves_name(name, spec.is_migrating()) {
        return None;
    }
    Some(AcquireError::NoQuorum(coordinator.no_quorum_for(&VoteStatus::OtherGroup.to_string())))
}
