//! The ballot that decides whether a migration commits or aborts.

use redlockd_engine::operations::migration::CommitVoteCounters;
use redlockd_redis::node::calls::ballot::{self, Ballot, CommitVoteAction};
use redlockd_redis::node::reserved_keys::RECORD_KEY;

use super::resync::RECOVERING;
use super::*;

fn ballot_of(number: u64, commit: u32, abort: u32) -> Ballot {
    Ballot { number, counters: CommitVoteCounters { commit, abort } }
}

#[tokio::test]
async fn a_ballot_only_rises_unless_the_current_recovery_replaces_it() {
    on_every_node(async |node| {
        node.control.put(RECORD_KEY, RECOVERING, None);

        for (action, sent, expected) in [
            (CommitVoteAction::Read, ballot_of(7, 1, 1), Some(Ballot::default())),
            (CommitVoteAction::Create, ballot_of(7, 0, 0), Some(ballot_of(7, 0, 0))),
            (CommitVoteAction::Merge, ballot_of(7, 2, 1), Some(ballot_of(7, 2, 1))),
            (CommitVoteAction::Merge, ballot_of(7, 1, 3), Some(ballot_of(7, 2, 3))),
            (CommitVoteAction::Resync("other"), ballot_of(5, 1, 0), None),
            (CommitVoteAction::ClockStep("m"), Ballot::default(), Some(ballot_of(7, 2, 3))),
            (CommitVoteAction::Resync("m"), ballot_of(5, 1, 0), Some(ballot_of(5, 1, 0))),
        ] {
            assert_eq!(node.send(ballot::update(action, sent)).await, expected, "{action:?}");
        }
    })
    .await;
}
