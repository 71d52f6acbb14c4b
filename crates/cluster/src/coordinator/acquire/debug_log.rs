//! Describes acquire attempts and refused requests for the debug log.
//!
//! Call these functions only if [`operation_log::is_enabled`].

use redlock_types::text::format_duration;
use redlockd_engine::lease::OwnerLabel;

use super::grant::Grant;
use super::request::{AcquireError, AcquireRequest};
use super::vote_collector::VoteCollector;
use crate::coordinator::operation_log::{self, Votes, describe_nodes};
use crate::coordinator::{Coordinator, NoQuorumCause};

const CANCELLED: &str = "cancelled by the caller";

/// Logs one attempt with its votes.
#[cold]
pub(super) fn attempt(
    coordinator: &Coordinator,
    collector: &VoteCollector,
    result: &Result<Grant, AcquireError>,
) {
    let state = collector.lock();
    let quorum = state.round.quorum();
    let counted = state.round.granted_by();
    let mut replies = state.round.report();

    // The report does not distinguish the grants that the tally has left out.
    for (node, reply) in replies.iter_mut().enumerate() {
        if state.round.has_voted_yes(node) && quorum.includes(node) && !counted.has(node) {
            reply.push_str(
                " (not counted: the node cannot vote, or disagrees with the other voters about a \
                 data loss or the node list)",
            );
        }
    }
    drop(state);

    let outcome = match result {
        Ok(grant) => match &grant.token {
            Ok(token) => format!("granted with the fencing token {}", token.get()),
            Err(why) => format!("granted without a fencing token: {why}"),
        },
        // The votes do not explain the refusal if the lock has migrated or they arrived too late.
        Err(AcquireError::NoQuorum(error)) if quorum.reached(counted.count()) => {
            format!("refused: {}", describe_nodes(error))
        }
        Err(AcquireError::Cancelled) => CANCELLED.to_owned(),
        Err(failure) => format!("refused: {}", describe_failure(failure)),
    };

    let operation = if collector.is_handover() { "handover" } else { "acquire attempt" };
    let votes = Votes { links: &coordinator.links, quorum, replies };
    operation_log::log_votes(
        operation,
        collector.name.as_str(),
        Some(&collector.value),
        &outcome,
        &votes,
    );
}

/// Logs why a request has ended without the lock.
#[cold]
pub(super) fn request_end(spec: &AcquireRequest, failure: &AcquireError) {
    let detail = match failure {
        AcquireError::Cancelled => return request(spec, CANCELLED),
        AcquireError::Contended { name: Some(name), .. } => {
            format!("; the unavailable lock is {}", name.as_str())
        }
        AcquireError::Contended { position, .. } if position.waiters_ahead > 0 => {
            format!("; waiters ahead at this proxy: {}", position.waiters_ahead)
        }
        AcquireError::NoQuorum(error) => format!("; {}", describe_nodes(error)),
        _ => String::new(),
    };
    request(spec, &format!("refused: {}{detail}", describe_failure(failure)));
}

/// Logs that a request has joined the wait queue behind `ahead` waiters.
#[cold]
pub(super) fn queued(spec: &AcquireRequest, ahead: usize) {
    let wait = format_duration(spec.wait);
    request(spec, &format!("queued for up to {wait}; waiters ahead at this proxy: {ahead}"));
}

/// Logs a decision that this proxy has made about a request.
#[cold]
pub(in crate::coordinator) fn request(spec: &AcquireRequest, outcome: &str) {
    let operation = if spec.is_part { "acquire of one of several keys" } else { "acquire" };
    let owner = spec.owner.as_ref().map(OwnerLabel::as_str);
    operation_log::log_request(operation, spec.name.as_str(), owner, outcome);
}

fn describe_failure(failure: &AcquireError) -> String {
    match failure {
        AcquireError::Contended { shared_holders: count @ 1.., .. } => {
            format!("the lock has shared holders ({count})")
        }
        AcquireError::Contended { settled: true, owner: Some(owner), .. } => {
            format!("the lock is held by {}", owner.as_str())
        }
        AcquireError::Contended { settled: true, .. } => {
            "the lock is held or reserved by another caller".to_owned()
        }
        AcquireError::Contended { .. } => {
            "the lock is contended, but no quorum has confirmed one holder".to_owned()
        }
        AcquireError::QueueFull(full) => {
            format!("the wait queue is full (limit: {})", full.waiters)
        }
        AcquireError::Overloaded { expected } => {
            let expected = format_duration(*expected);
            format!("the proxy is overloaded, and an attempt could start only in {expected}")
        }
        AcquireError::NoQuorum(error) if error.cause == NoQuorumCause::SplitVote => {
            "competing callers kept splitting the votes".to_owned()
        }
        AcquireError::NoQuorum(_) => "too few nodes voted to reach a quorum".to_owned(),
        AcquireError::NoToken(counter) => {
            format!("no fencing token from {}: {}", counter.node, counter.message)
        }
        AcquireError::TooLate { elapsed, ttl } => {
            let elapsed = format_duration(*elapsed);
            let ttl = format_duration(ttl.as_duration());
            format!("the attempt took {elapsed}, and too little is left of the TTL of {ttl}")
        }
        AcquireError::Deadlock(_) => "the request was aborted to break a deadlock".to_owned(),
        AcquireError::Deadline => {
            "the request's deadline has passed, or its client has cancelled it".to_owned()
        }
        AcquireError::Cancelled => CANCELLED.to_owned(),
        AcquireError::Draining => {
            "the proxy is shutting down or reloading its node addresses".to_owned()
        }
    }
}
