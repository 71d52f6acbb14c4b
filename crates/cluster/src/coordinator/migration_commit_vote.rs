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
use redlockd_redis::node::calls::ballot::{self, Ballot, CommitVoteAction};

use super::Coordinator;
use super::fanout::ask;

impl Coordinator {
    /// Reads or updates a migration's commit-or-abort ballot on every node.
    ///
    /// A read returns as soon as a quorum has replied, because a client is waiting for the result.
    pub(crate) async fn exchange_ballot(
        &self,
        action: CommitVoteAction<'_>,
        number: u64,
        counters: CommitVoteCounters,
    ) -> CommitVoteTally {
        let mut replies = FuturesUnordered::new();
        for (node, link) in self.links.iter().enumerate() {
            let op = ballot::update(action, Ballot { number, counters }).into();
            replies.push(async move { (node, ask(link, op, &*self.env).await) });
        }

        let mut tally = CommitVoteTally::new(self.quorum(), number, counters);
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
