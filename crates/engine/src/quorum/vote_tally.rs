//! Counts node replies towards a quorum.
//!
//! See `docs/design/protocol/membership.md`, "Which votes count".
//!
//! Every verdict about a lock or a token is counted by a [`VoteTally`]. A reply can only be
//! recorded together with the node's proof of membership, and only replies from voting nodes that
//! agree on each other's incarnation IDs add up.

use std::ops::Index;

use super::node_incarnation::{KnownIncarnations, NodeSet, largest_agreeing_set};
use super::{NodeIndex, Quorum};

/// Evidence that a node was allowed to vote when it replied.
///
/// It is read in the same Redis call as the reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipProof {
    /// The ID that the replying node has recorded for each node, used to detect data loss.
    ///
    /// A node's incarnation ID changes whenever it might have lost data. Two votes count together
    /// only if the voters agree on each other's IDs.
    pub incarnations: KnownIncarnations,
    /// The highest fencing token that the node knows to be reserved.
    ///
    /// This is the end of the latest token block that the node has stored.
    pub block_end: u64,
}

/// Whether a node was allowed to vote when it replied, as stored by a [`VoteTally`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum VoterEligibility {
    /// Nothing has been recorded for the node.
    Pending,
    /// The node was not allowed to vote, or the request failed.
    Missing,
    /// The node was allowed to vote. Contains its record of which nodes have lost data.
    ///
    /// The record consists of the incarnation IDs of all nodes.
    Voter(KnownIncarnations),
}

/// The latest reply of each node to one operation.
#[derive(Clone, Debug)]
pub struct VoteTally<T> {
    quorum: Quorum,
    nodes: Vec<(T, VoterEligibility)>,
    /// The first voter's record of which nodes have lost data.
    ///
    /// The incarnation IDs that later voters report are compared with these.
    first_view: Option<KnownIncarnations>,
    /// Set once two voters disagree about which nodes have lost data.
    ///
    /// Until then, counting votes skips the pairwise comparison.
    views_differ: bool,
}

impl<T: Clone> VoteTally<T> {
    /// Creates a tally with no votes. Each node's reply starts as the placeholder `pending`.
    pub fn new(quorum: Quorum, pending: T) -> Self {
        Self {
            quorum,
            nodes: vec![(pending, VoterEligibility::Pending); quorum.nodes()],
            first_view: None,
            views_differ: false,
        }
    }

    /// Stores a node's latest reply.
    ///
    /// The reply counts as a vote only if `vote` is `Some` and refers to the node list of this
    /// tally's quorum. Otherwise it is kept only for diagnostics.
    pub fn record(&mut self, node: NodeIndex, reply: T, vote: Option<MembershipProof>) {
        self.nodes[node] = match &vote {
            Some(MembershipProof { incarnations, .. }) if incarnations.is_for(self.quorum) => {
                self.views_differ |= self.first_view.get_or_insert(*incarnations) != incarnations;
                (reply, VoterEligibility::Voter(*incarnations))
            }
            _ => (reply, VoterEligibility::Missing),
        };
    }

    /// Returns the voters whose replies satisfy `matches`.
    ///
    /// If they disagree on each other's incarnation IDs, returns the largest subset that agrees.
    /// Only those votes may be counted together.
    pub fn voters(&self, matches: impl Fn(&T) -> bool) -> NodeSet {
        let votes =
            self.nodes.iter().enumerate().filter_map(|(node, (reply, proof))| match proof {
                VoterEligibility::Voter(names) if matches(reply) => Some((node, names)),
                _ => None,
            });

        if self.views_differ {
            largest_agreeing_set(votes)
        } else {
            votes.fold(NodeSet::default(), |nodes, (node, _)| nodes.with(node))
        }
    }

    /// Returns whether all voters so far agree about which nodes have lost data.
    ///
    /// If so, all their votes may be counted together.
    pub(crate) fn views_agree(&self) -> bool {
        !self.views_differ
    }

    /// Returns whether a quorum has cast valid votes whose replies satisfy `matches`.
    pub fn has_quorum(&self, matches: impl Fn(&T) -> bool) -> bool {
        self.quorum.reached(self.voters(matches).count())
    }

    /// Returns the highest value N such that a quorum of the voters reported at least N.
    ///
    /// `number` extracts the value from a reply. Returns `None` if too few replies have one.
    pub(crate) fn quorum_value(&self, number: impl Fn(&T) -> Option<u64>) -> Option<u64> {
        let voters = self.voters(|reply| number(reply).is_some());
        let values = voters.iter().filter_map(|node| number(&self[node])).collect();
        self.quorum.reached_by_quorum(values)
    }

    /// Returns whether the node has lost no data since its reply was recorded. `vote` comes from a
    /// newer reply of that node.
    pub(crate) fn is_same_incarnation(&self, node: NodeIndex, vote: &MembershipProof) -> bool {
        let VoterEligibility::Voter(earlier) = self.proof(node) else { return false };
        earlier.get(node) == vote.incarnations.get(node)
    }

    /// Returns all replies in node order, including those that do not count.
    pub fn replies(&self) -> impl Iterator<Item = &T> + Clone {
        self.nodes.iter().map(|(reply, _)| reply)
    }

    /// Returns the quorum that this tally counts towards.
    pub fn quorum(&self) -> Quorum {
        self.quorum
    }

    pub(crate) fn proof(&self, node: NodeIndex) -> VoterEligibility {
        self.nodes[node].1
    }
}

impl<T> Index<NodeIndex> for VoteTally<T> {
    type Output = T;

    fn index(&self, node: NodeIndex) -> &T {
        &self.nodes[node].0
    }
}

/// Tracks whether a node could vote and lost no data during an entire multi-request scan.
#[derive(Default)]
pub struct ScanEligibility(Option<Option<MembershipProof>>);

impl ScanEligibility {
    /// Checks the next reply of a scan. Returns `vote` only if the node could vote and lost no data
    /// throughout the scan.
    pub fn extend(
        &mut self,
        node: NodeIndex,
        vote: Option<MembershipProof>,
    ) -> Option<MembershipProof> {
        let vote = match self.0 {
            None => vote,
            Some(Some(earlier)) => {
                vote.filter(|vote| vote.incarnations.get(node) == earlier.incarnations.get(node))
            }
            // One reply without a vote disqualifies the rest of the scan.
            Some(None) => None,
        };

        self.0 = Some(vote);
        vote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(incarnations: [u32; 3]) -> Option<MembershipProof> {
        Some(MembershipProof { incarnations: KnownIncarnations::new(incarnations), block_end: 0 })
    }

    #[test]
    fn only_agreeing_voters_count() {
        let mut tally = VoteTally::new(Quorum::of(3).unwrap(), 0);
        assert_eq!(tally.voters(|_| true).count(), 0);
        tally.record(0, 90, vote([1, 1, 1]));
        tally.record(1, 80, None);
        assert!(!tally.has_quorum(|_| true), "node 1 has no vote");
        tally.record(1, 80, vote([2, 1, 1]));
        assert!(!tally.has_quorum(|_| true), "node 0 has restarted since its reply");
        tally.record(2, 10, vote([2, 1, 1]));
        assert_eq!(tally.quorum_value(|ms| Some(*ms)), Some(10));
    }

    #[test]
    fn a_scan_does_not_count_after_a_restart_or_a_reply_without_a_vote() {
        for interruption in [None, vote([2, 1, 1])] {
            let mut proof = ScanEligibility::default();
            assert!(proof.extend(0, vote([1, 1, 1])).is_some());
            assert_eq!(proof.extend(0, vote([1, 2, 1])), vote([1, 2, 1]));
            assert_eq!(proof.extend(0, interruption), None);
            assert_eq!(proof.extend(0, vote([2, 1, 1])), None);
        }
    }
}
