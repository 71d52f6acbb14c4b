//! Decides the next step of a prefix migration between two groups of nodes.
//!
//! See `docs/design/protocol/groups.md`, "Prefix migration".
//!
//! Proxies keep no durable state, so each one calls [`next_step`] on what it observes. Any number
//! of proxies can do so at once, and they all arrive at the same routing table.

use std::time::Duration;

use crate::keyspace::routing_table::{MigrationPhase, MigrationTransition};

mod commit_consensus;

pub use commit_consensus::{CommitVoteCounters, CommitVoteReading, CommitVoteTally};

/// How long a proxy waits for an unusable destination group before it aborts the migration.
///
/// Renewals fail during this time, so it must be short compared with typical TTLs.
pub const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

/// A proxy's knowledge of the running migration.
#[derive(Clone, Copy, Debug)]
pub struct MigrationState {
    /// The phase in the current routing table.
    pub phase: MigrationPhase,
    /// Whether a quorum of the source group stores the current table.
    pub source_is_ready: bool,
    /// Whether a quorum of the destination group stores the current table and can vote, and the
    /// group's fencing counter is usable.
    pub destination_is_ready: bool,
    /// The time since this phase took effect, as seen by this proxy.
    ///
    /// A phase takes effect once all groups that take part in it store the current routing table.
    pub phase_age: Duration,
    /// The longest time for which a lease can be valid.
    pub longest_lease: Duration,
    /// Whether an operator has requested an abort, or [`ABORT_TIMEOUT`] has passed.
    pub wants_abort: bool,
    /// The commit and abort counters from the latest [`MigrationStep::Exchange`].
    ///
    /// `None` if that step has not run since the fields above were read.
    pub ballot: Option<CommitVoteReading>,
    /// Whether [`MigrationStep::RaiseCounter`] has succeeded since the fields above were read.
    pub counter_is_raised: bool,
}

/// The next thing that a proxy does for the running migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationStep {
    /// Do nothing until the next poll.
    Wait,
    /// Send these commit and abort counters to the source group's nodes.
    ///
    /// Each node keeps the maximum of each of the [`CommitVoteCounters`] and returns the result.
    Exchange(CommitVoteCounters),
    /// Raise the destination group's fencing counter above every token of the source group.
    RaiseCounter,
    /// Switch to the routing table that follows from this transition.
    Publish(MigrationTransition),
}

/// Returns the next step. After `Exchange` and `RaiseCounter`, update `state` and call it again.
pub fn next_step(state: &MigrationState) -> MigrationStep {
    let both_ready = state.source_is_ready && state.destination_is_ready;
    let has_aged = state.phase_age >= state.longest_lease;

    let advance = MigrationStep::Publish(MigrationTransition::Advance);
    match state.phase {
        MigrationPhase::Copying | MigrationPhase::Frozen if state.source_is_ready => {
            next_ballot_step(state)
        }
        MigrationPhase::Paused if both_ready => after_raise(state, advance),
        MigrationPhase::DualWrite if both_ready && has_aged => advance,
        MigrationPhase::Forced if state.destination_is_ready && has_aged => {
            after_raise(state, advance)
        }
        _ => MigrationStep::Wait,
    }
}

fn after_raise(state: &MigrationState, step: MigrationStep) -> MigrationStep {
    if state.counter_is_raised { step } else { MigrationStep::RaiseCounter }
}

fn next_ballot_step(state: &MigrationState) -> MigrationStep {
    let (written, ballot, quorum_age) = match state.ballot {
        None => return MigrationStep::Exchange(CommitVoteCounters::default()),
        Some(CommitVoteReading::Read { written, merged, quorum_age, .. }) => {
            (written, merged, quorum_age)
        }
        // Either outcome may have been published. The forward-only phases are safe after both.
        Some(CommitVoteReading::Lost) if state.destination_is_ready => {
            return MigrationStep::Publish(MigrationTransition::Restart);
        }
        Some(CommitVoteReading::Lost | CommitVoteReading::Unavailable) => {
            return MigrationStep::Wait;
        }
    };

    // Only rounds that a quorum stores may be built on.
    if ballot != written {
        return MigrationStep::Exchange(ballot);
    }
    if let Some(outcome) = ballot.outcome() {
        return MigrationStep::Publish(outcome);
    }

    // Every proxy completes a ballot that has begun.
    let has_begun = ballot != CommitVoteCounters::default();
    if has_begun || state.wants_abort {
        return MigrationStep::Exchange(ballot.next_round());
    }

    // Every lease that the destination lacks has expired once a quorum has copied for this long.
    let is_copied = quorum_age >= state.longest_lease;
    if !state.destination_is_ready || !is_copied {
        return MigrationStep::Wait;
    }

    match state.phase {
        MigrationPhase::Frozen => {
            after_raise(state, MigrationStep::Exchange(CommitVoteCounters { commit: 1, abort: 0 }))
        }
        _ => MigrationStep::Publish(MigrationTransition::Advance),
    }
}

#[cfg(test)]
mod tests;
