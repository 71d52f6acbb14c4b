//! The call on the ballot, which decides whether a migration commits or aborts.

use redlockd_engine::operations::migration::CommitVoteCounters;
use redlockd_engine::voting::reply::Reply;

use super::{Call, CallReply};
use crate::node::operation::{Function, ReplyFormat};
use crate::node::reserved_keys::BALLOT_KEY;

/// An action on the ballot. `migration_ballot.lua` specifies each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitVoteAction<'a> {
    /// Changes nothing.
    Read,
    /// Starts the ballot of a new migration.
    Create,
    /// Raises the counters of an existing ballot.
    Merge,
    /// Replaces the ballot on a recovering node. The field is the ID of that node's recovery.
    Resync(&'a str),
    /// Stops the ballot's timer on a node whose clock has jumped.
    ///
    /// The field is the ID of that node's recovery.
    ClockStep(&'a str),
}

/// The ballot of one migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ballot {
    /// The version of the routing table that started the migration, or 0 if there is no ballot.
    pub number: u64,
    /// The counters for commit and abort.
    pub counters: CommitVoteCounters,
}

impl CallReply for Ballot {
    const FORMAT: ReplyFormat = ReplyFormat::Ballot;

    fn from_reply(reply: Reply) -> Option<Self> {
        let Reply::Ballot { number, commit, abort, .. } = reply else { return None };
        Some(Self { number, counters: CommitVoteCounters { commit, abort } })
    }
}

/// Applies `action` with `ballot`, and returns the ballot that the node then stores.
///
/// The reply is `None` if the action belongs to a recovery that is not the node's current one.
pub fn update(action: CommitVoteAction<'_>, ballot: Ballot) -> Call<Option<Ballot>> {
    let (action, recovery_id) = match action {
        CommitVoteAction::Read => ("read", ""),
        CommitVoteAction::Create => ("create", ""),
        CommitVoteAction::Merge => ("merge", ""),
        CommitVoteAction::Resync(recovery_id) => ("resync", recovery_id),
        CommitVoteAction::ClockStep(recovery_id) => ("step", recovery_id),
    };
    let arguments = [
        action.into(),
        ballot.number.into(),
        u64::from(ballot.counters.commit).into(),
        u64::from(ballot.counters.abort).into(),
        recovery_id.into(),
    ];
    Call::new(Function::UpdateBallot, BALLOT_KEY, arguments)
}
