//! Lets the proxies agree on whether a migration commits or aborts, using a pair of counters.
//!
//! The pair is called the *ballot*.
//!
//! Each node of the source group stores two counters, called rounds: one for commit and one for
//! abort. They only increase. Proxies increment the leading one, and an outcome wins with a lead of
//! two. This is the racing-counters consensus algorithm. Unlike a single vote per node, it cannot
//! stay split.

use std::time::Duration;

use crate::keyspace::routing_table::MigrationTransition;
use crate::quorum::vote_tally::{MembershipProof, VoteTally};
use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::Reply;

/// The two counters that decide whether a migration commits or aborts. A lead of two wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitVoteCounters {
    /// The counter in favour of moving the prefix to the destination group.
    pub commit: u32,
    /// The counter in favour of keeping the prefix in the source group.
    pub abort: u32,
}

impl CommitVoteCounters {
    /// Merges two pairs of counters by taking the maximum of each counter.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self { commit: self.commit.max(other.commit), abort: self.abort.max(other.abort) }
    }

    /// Returns the outcome whose counter leads by at least two, or `None` if neither does.
    ///
    /// The result is final only if a quorum has replied with exactly these counters.
    ///
    /// The losing counter cannot catch up. It would first have to be stored on a quorum at one less
    /// than the winning counter, and one node of that quorum would report the winner's lead.
    pub(super) fn outcome(self) -> Option<MigrationTransition> {
        if self.commit.abs_diff(self.abort) < 2 {
            None
        } else if self.commit > self.abort {
            Some(MigrationTransition::Commit)
        } else {
            Some(MigrationTransition::Abort)
        }
    }

    /// Returns these counters with the leading one incremented. A tie increments `abort`.
    pub(super) fn next_round(self) -> Self {
        if self.commit > self.abort {
            Self { commit: self.commit.saturating_add(1), ..self }
        } else {
            Self { abort: self.abort.saturating_add(1), ..self }
        }
    }
}

/// The result of reading a migration's [`CommitVoteCounters`] from the source group's nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitVoteReading {
    /// A quorum of voting nodes stores the migration's commit and abort counters.
    Read {
        /// The commit and abort counters that the request wrote.
        written: CommitVoteCounters,
        /// The maximum of each counter over the nodes' replies and `written`.
        merged: CommitVoteCounters,
        /// The time for which a quorum has stored the migration's routing table.
        quorum_age: Duration,
        /// The longest time for which any of these nodes has stored that table.
        longest_age: Duration,
    },
    /// A quorum can vote, but too few nodes store the migration's commit and abort counters.
    ///
    /// A node lacks them if it lost its data and could not be restored from the other nodes.
    Lost,
    /// Too few nodes can vote.
    Unavailable,
}

#[derive(Clone, Copy)]
enum NodeCommitVote {
    NoReply,
    Missing,
    Stored(CommitVoteCounters, Duration),
}

/// A collector for the source group's replies to one update of the [`CommitVoteCounters`].
pub struct CommitVoteTally {
    number: u64,
    written: CommitVoteCounters,
    replies: VoteTally<NodeCommitVote>,
}

impl CommitVoteTally {
    /// Creates an empty collector for the replies to a request that writes the commit and abort
    /// counters `written`.
    ///
    /// `number` identifies the migration: it is the version of the routing table that started the
    /// migration.
    pub fn new(quorum: Quorum, number: u64, written: CommitVoteCounters) -> Self {
        Self { number, written, replies: VoteTally::new(quorum, NodeCommitVote::NoReply) }
    }

    /// Records a node's reply, which counts only if `vote` is `Some`.
    pub fn record(&mut self, node: NodeIndex, reply: &Reply, vote: Option<MembershipProof>) {
        let stored = match *reply {
            Reply::Ballot { number, commit, abort, age } if number == self.number => {
                NodeCommitVote::Stored(CommitVoteCounters { commit, abort }, age)
            }
            Reply::Ballot { number, .. } if number < self.number => NodeCommitVote::Missing,
            // If a later migration has replaced the ballot, this proxy's table is outdated.
            _ => NodeCommitVote::NoReply,
        };
        self.replies.record(node, stored, vote);
    }

    /// Returns the number of voting nodes that store the migration's commit and abort counters.
    pub fn stored_on(&self) -> usize {
        self.stored().count()
    }

    fn stored(&self) -> impl Iterator<Item = (CommitVoteCounters, Duration)> {
        let voters = self.replies.voters(|reply| matches!(reply, NodeCommitVote::Stored(..)));
        voters.iter().filter_map(|node| match self.replies[node] {
            NodeCommitVote::Stored(ballot, age) => Some((ballot, age)),
            _ => None,
        })
    }

    /// Returns the migration's commit and abort counters according to the replies so far, or the
    /// reason why they cannot be read.
    pub fn reading(&self) -> CommitVoteReading {
        let mut ages: Vec<Duration> = self.stored().map(|(_, age)| age).collect();
        ages.sort_unstable_by(|one, other| other.cmp(one));

        if let Some(&quorum_age) = ages.get(self.replies.quorum().size() - 1) {
            let written = self.written;
            let merged = self.stored().fold(written, |merged, (ballot, _)| merged.merge(ballot));
            return CommitVoteReading::Read { written, merged, quorum_age, longest_age: ages[0] };
        }

        if self.replies.has_quorum(|reply| !matches!(reply, NodeCommitVote::NoReply)) {
            CommitVoteReading::Lost
        } else {
            CommitVoteReading::Unavailable
        }
    }
}
