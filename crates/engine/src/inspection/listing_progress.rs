//! Tracks the scan position between the pages of an unsorted lock listing.
//!
//! An unordered listing scans one node after another, until a quorum of voting nodes has been
//! scanned completely. Every held lock is on at least one of them. The client carries the position
//! from page to page, so the proxy stores nothing.
//!
//! A lock is reported once for each scanned node that stores it. Duplicates cannot be skipped by
//! checking a node that was scanned earlier, because the lock might have been restored on that node
//! after its scan.

use std::fmt;

use crate::quorum::node_incarnation::{KnownIncarnations, NodeSet};
use crate::quorum::vote_tally::{MembershipProof, VoteTally};
use crate::quorum::{NodeIndex, Quorum};

/// The state of the scan of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeScan {
    node: NodeIndex,
    /// A hash of the `run_id` of the server process that issued the cursor.
    process: u32,
    /// The `SCAN` cursor of the next step, or 0 if the scan is complete.
    cursor: u64,
    /// The incarnation IDs of all nodes in this node's latest reply, used to detect data loss.
    incarnations: Vec<u32>,
}

impl NodeScan {
    /// Returns the membership state with which this scan counts as a vote towards `quorum`.
    ///
    /// Returns `None` if the node has been removed from the node list.
    fn proof(&self, quorum: Quorum) -> Option<MembershipProof> {
        if !quorum.includes(self.node) {
            return None;
        }

        let incarnations = KnownIncarnations::new(self.incarnations.iter().copied())
            .for_lists([Some(quorum), None]);
        Some(MembershipProof { incarnations, block_end: 0 })
    }

    /// Parses `node,process,cursor`, followed by the incarnation ID of each node.
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(',');
        let node = numbers.next()?.parse().ok()?;
        let process = numbers.next()?.parse().ok()?;
        let cursor = numbers.next()?.parse().ok()?;
        let incarnations: Vec<u32> =
            numbers.map(|number| number.parse().ok()).collect::<Option<_>>()?;

        let quorum = Quorum::of(incarnations.len())?;
        if node >= quorum.nodes() {
            return None;
        }
        Some(Self { node, process, cursor, incarnations })
    }
}

/// The completed node scans of an unordered listing, and the one in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListingProgress(Vec<NodeScan>);

impl ListingProgress {
    /// Discards the scans of servers that have restarted or left the node list.
    ///
    /// `processes` has the hash of each node's current `run_id`, or `None` if it is unknown.
    pub fn discard_stale(&mut self, processes: &[Option<u32>]) {
        self.0.retain(|scan| {
            scan.incarnations.len() == processes.len()
                && processes.get(scan.node) == Some(&Some(scan.process))
        });
    }

    /// Returns whether the listing is finished: a quorum of voting nodes has been scanned
    /// completely.
    pub fn is_complete(&self, quorum: Quorum) -> bool {
        let mut tally = VoteTally::new(quorum, ());
        for scan in &self.0 {
            if scan.cursor == 0 {
                tally.record(scan.node, (), scan.proof(quorum));
            }
        }
        tally.has_quorum(|()| true)
    }

    /// Returns the node to scan next and its cursor, or `None` if every node is complete or in
    /// `failed`.
    pub fn next_step(&self, quorum: Quorum, failed: NodeSet) -> Option<(NodeIndex, u64)> {
        if let Some(started) = self.0.iter().find(|scan| scan.cursor != 0) {
            return Some((started.node, started.cursor));
        }

        let node =
            quorum.members().find(|node| !failed.has(*node) && self.scan(*node).is_none())?;
        Some((node, 0))
    }

    fn scan(&self, node: NodeIndex) -> Option<&NodeScan> {
        self.0.iter().find(|scan| scan.node == node)
    }

    /// Records a step of the scan of `node` that returned the cursor `next`.
    ///
    /// Returns `false` and discards the node's scan if the node had no vote, or has lost data since
    /// the previous step.
    pub fn advance(
        &mut self,
        quorum: Quorum,
        node: NodeIndex,
        process: u32,
        next: u64,
        vote: Option<MembershipProof>,
    ) -> bool {
        let earlier = self.scan(node).map(|scan| (scan.process, scan.incarnations[node]));
        self.discard(node);

        let Some(vote) = vote else { return false };
        if !vote.incarnations.is_for(quorum) {
            return false;
        }
        if earlier.is_some_and(|earlier| earlier != (process, vote.incarnations.get(node))) {
            return false;
        }

        let incarnations = (0..quorum.nodes()).map(|node| vote.incarnations.get(node)).collect();
        self.0.push(NodeScan { node, process, cursor: next, incarnations });
        true
    }

    /// Discards the scan of a node that failed.
    pub fn discard(&mut self, node: NodeIndex) {
        self.0.retain(|scan| scan.node != node);
    }

    /// Parses the output of `Display`. Returns `None` if the text is malformed.
    fn parse(text: &str) -> Option<Self> {
        let mut progress = Self::default();
        for scan in text.split_terminator(';') {
            let scan = NodeScan::parse(scan)?;
            progress.discard(scan.node);
            progress.0.push(scan);
        }
        Some(progress)
    }
}

impl fmt::Display for ListingProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for NodeScan { node, process, cursor, incarnations } in &self.0 {
            write!(f, "{node},{process},{cursor}")?;
            for incarnation in incarnations {
                write!(f, ",{incarnation}")?;
            }
            f.write_str(";")?;
        }
        Ok(())
    }
}

/// The page cursor of an unsorted lock listing, across all node groups.
///
/// The default value is the start of the listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListingPosition {
    /// A hash of the routing table under which the listing started.
    pub routing_hash: u32,
    /// The index of the node group that is being scanned.
    ///
    /// The groups that serve the listed prefix are numbered in name order.
    pub group: usize,
    /// The progress within the current group.
    pub progress: ListingProgress,
}

impl ListingPosition {
    /// Parses the output of `Display`. Returns `None` if the text is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, ' ');
        let routing_hash = parts.next()?.parse().ok()?;
        let group = parts.next()?.parse().ok()?;
        let progress = ListingProgress::parse(parts.next()?)?;
        Some(Self { routing_hash, group, progress })
    }
}

impl fmt::Display for ListingPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.routing_hash, self.group, self.progress)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn three() -> Quorum {
        Quorum::of(3).unwrap()
    }

    fn vote(incarnations: [u32; 3]) -> Option<MembershipProof> {
        Some(MembershipProof { incarnations: KnownIncarnations::new(incarnations), block_end: 0 })
    }

    #[test]
    fn a_listing_ends_after_a_quorum_of_voters_that_agree() {
        let (mut progress, none) = (ListingProgress::default(), NodeSet::default());
        assert_eq!(progress.next_step(three(), none.with(0)), Some((1, 0)));
        assert!(progress.advance(three(), 1, 7, 40, vote([2, 1, 1])));
        assert_eq!(progress.next_step(three(), none), Some((1, 40)));
        assert_eq!(ListingProgress::parse(&progress.to_string()).as_ref(), Some(&progress));
        assert!(progress.advance(three(), 1, 7, 0, vote([2, 1, 1])));
        assert!(progress.advance(three(), 0, 6, 0, vote([1, 1, 1])));
        assert!(!progress.is_complete(three()), "node 0 is superseded");
        assert_eq!(progress.next_step(three(), none.with(2)), None);
        assert!(
            progress.advance(three(), 2, 8, 5, vote([2, 1, 1])) && !progress.is_complete(three())
        );
        assert!(
            progress.advance(three(), 2, 8, 0, vote([2, 1, 1])) && progress.is_complete(three())
        );
    }

    #[test]
    fn a_scan_is_discarded_after_a_restart_a_data_loss_or_a_reply_without_a_vote() {
        let mut started = ListingProgress::default();
        started.advance(three(), 0, 7, 40, vote([1, 1, 1]));
        for (process, vote) in [(8, vote([1, 1, 1])), (7, vote([2, 1, 1])), (7, None)] {
            let mut progress = started.clone();
            assert!(!progress.advance(three(), 0, process, 0, vote));
            assert_eq!(progress, ListingProgress::default());
        }
        for (processes, is_kept) in [
            (&[Some(7), None, None][..], true),
            (&[Some(8), Some(7), None], false),
            (&[Some(7)], false),
        ] {
            let mut progress = started.clone();
            progress.discard_stale(processes);
            assert_eq!(progress == started, is_kept, "{processes:?}");
        }
    }

    proptest! {
        #[test]
        fn a_forged_position_causes_no_panic(text in "([0-4](,[0-2]){0,6};){0,4}") {
            let Some(mut progress) = ListingProgress::parse(&text) else { return Ok(()) };
            progress.discard_stale(&[Some(0), Some(1), Some(2)]);
            progress.is_complete(three());
            if let Some((node, _)) = progress.next_step(three(), NodeSet::default()) {
                progress.advance(three(), node, 0, 0, vote([1, 1, 1]));
            }
        }
    }
}
