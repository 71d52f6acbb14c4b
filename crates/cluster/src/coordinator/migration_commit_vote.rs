//! Reads and updates the vote on whether a migration commits or aborts
//! (`docs/design/protocol/groups.md`, "Deciding between commit and abort").
//!
//! The source group's nodes store the vote in a record called the ballot.
//!
//! `redlockd_engine::operations::migration` interprets the replies.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use redlockd_engine::operations::migration::{
    CommitVoteCounters, CommitVoteReading, CommitVoteTally,
};
use redlockd_redis::node::Operation;

use super::Coordinator;
use super::fanout::ask;

/// An action on the ballot that decides whether a migration commits or aborts.
/// `lua/migration_ballot.lua` describes each action.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitVoteAction<'a> {
    Read,
    Create,
    Merge,
    /// Replaces the ballot on a recovering node. The field is the ID of that node's recovery.
    Resync(&'a str),
    /// Stops the ballot's timer on a node whose clock has jumped.
    ///
    /// The field is the ID of that node's recovery.
    ClockStep(&'a str),
}

impl CommitVoteAction<'_> {
    /// Builds the Redis operation that applies this action to the ballot of migration `number`.
    pub(super) fn to_op(
        self,
        number: u64,
        CommitVoteCounters { commit, abort }: CommitVoteCounters,
    ) -> Operation {
        let (action, recovery_id) = match self {
            Self::Read => ("read", "-"),
            Self::Create => ("create", "-"),
            Self::Merge => ("merge", "-"),
            Self::Resync(recovery_id) => ("resync", recovery_id),
            Self::ClockStep(recovery_id) => ("step", recovery_id),
        };
        Operation::ballot(format!("{action} {number} {commit} {abort} {recovery_id}"))
    }
}

impl Coordinator {
    /// Reads or updates a migration's commit-or-abort ballot on every node.
    ///
    /// A read returns as soon as a quorum has replied, because a client is waiting for the result.
    pub(crate) async fn exchange_ballot(
        &self,
        action: CommitVoteAction<'_>,
        number: u64,
        ballot: CommitVoteCounters,
    ) -> CommitVoteTally {
        let mut replies = FuturesUnordered::new();
        for (node, link) in self.links.iter().enumerate() {
            let op = action.to_op(number, ballot);
            replies.push(async move { (node, ask(link, op, &*self.env).await) });
        }

        let mut tally = CommitVoteTally::new(self.quorum(), number, ballot);
        while let Some((node, (reply, metadata))) = replies.next().await {
            tally.record(node, &reply, metadata.and_then(|metadata| metadata.vote));
            if action == CommitVoteAction::Read
                && matches!(tally.reading(), CommitVoteReading::Read { .. })
            {
                break;
            }
        }
        tally
    }
}
