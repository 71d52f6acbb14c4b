//! Keeps fencing tokens increasing when nodes are added or removed.
//!
//! This module also preserves the minimum interval between such changes.
//!
//! A token issued under the previous list is on at least half of the present one. Half of an
//! even-sized list is not a quorum, so a quorum of the *next* list could miss that token. Before a
//! proxy replaces an even-sized list, it therefore reads the fencing counters of a quorum of that
//! list, and writes the highest values back to those nodes. This is the *counter handoff*.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Adding or removing a node".

use std::time::Duration;

use crate::membership::MembershipView;
use crate::nodes::membership_record::MembershipRecord;
use crate::nodes::reconfiguration::{self, NodeListMatch};
use crate::quorum::node_incarnation::NodeSet;
use crate::quorum::vote_tally::{MembershipProof, VoteTally};
use crate::quorum::{NodeIndex, Quorum};

/// The extra time allowed between copying the fencing counters and changing the node list.
///
/// The copy stays valid for this time plus the minimum interval between two list changes, which is
/// twice the longest lease. A change that starts later needs a new copy.
const HANDOFF_LIFETIME: Duration = Duration::from_secs(1);

/// A running operation that copies the highest fencing counters to a quorum. It keeps tokens
/// increasing when a node is added or removed.
pub struct FencingCounterHandoff {
    /// The nodes whose fencing counters must be read, and then raised to the highest value among
    /// them.
    pub nodes: NodeSet,
    incarnations: VoteTally<()>,
    began: Duration,
    quorum: Quorum,
}

impl FencingCounterHandoff {
    /// Returns the quorum of the node list that is about to be replaced.
    pub fn quorum(&self) -> Quorum {
        self.quorum
    }
}

impl MembershipView {
    /// Returns whether this proxy may now write its new node list to `node`, whose membership
    /// record is `present`.
    ///
    /// A quorum must report that the minimum interval since the previous change has passed. The new
    /// list is then written to one node first, so that its compare-and-swap decides between
    /// competing changes.
    pub(in crate::membership) fn may_replace_list(
        &self,
        node: NodeIndex,
        present: &MembershipRecord,
    ) -> bool {
        let Some(quorum) = Quorum::of(present.nodes.len()) else { return false };
        if self.list_awaiting_handoff().is_some() {
            return false;
        }

        // A removed node's record has no incarnation ID of its own, so its votes from before and
        // after a resync would add up. It is written only when no such resync is possible any more.
        // With two nodes that does not matter, because the remaining one is in every quorum.
        let changed = self.nodes_matching(present, NodeListMatch::Same).count();
        let may_write_removed = quorum.reached(changed + 1) || present.nodes.len() == 2;
        let next = self.list_quorum();
        if !next.includes(node) && !may_write_removed {
            return false;
        }

        if changed > 0 {
            return true;
        }
        if !self.lists.is_proposal() {
            return self.is_stored_on_quorum(self.lists.names());
        }

        let ready = self.nodes_matching(present, NodeListMatch::Next);
        let candidates = ready.iter().filter(|other| {
            self.nodes[*other].is_reachable() && (next.includes(*other) || may_write_removed)
        });
        quorum.reached(ready.count()) && self.deciding_node(candidates) == Some(node)
    }

    /// Returns the nodes that `present` lists, and whose own list compares to ours as `wanted`.
    fn nodes_matching(&self, present: &MembershipRecord, wanted: NodeListMatch) -> NodeSet {
        self.records()
            .filter(|(node, _)| present.nodes.contains(&self.cluster.nodes[*node]))
            .filter(|(node, record)| self.match_node_list(*node, record) == wanted)
            .fold(NodeSet::default(), |nodes, (node, _)| nodes.with(node))
    }

    /// Returns the candidate that must store a new node list first.
    fn deciding_node(&self, candidates: impl Iterator<Item = NodeIndex>) -> Option<NodeIndex> {
        // Every step towards the pinned list keeps that list's nodes, so all start at the same one.
        let pinned = self.settings.pins().nodes.as_ref();
        candidates.min_by_key(|node| {
            let name = &self.cluster.nodes[*node];
            let is_leaving = pinned.is_some_and(|pin| !pin.value.contains(name));
            (is_leaving, name)
        })
    }

    /// Checks whether a change of the node list is waiting for the fencing counters to be copied to
    /// a quorum.
    ///
    /// If so, returns a membership record with the current node list.
    pub(super) fn list_awaiting_handoff(&self) -> Option<&MembershipRecord> {
        if mutant!("no-counter-handoff") {
            return None;
        }

        let (_, stored) = self.records().find(|(node, record)| {
            record.nodes.len().is_multiple_of(2)
                && record.listed_ms != 0
                && record.nodes.contains(&self.cluster.nodes[*node])
                && self.match_node_list(*node, record) == NodeListMatch::Next
        })?;

        // The proxy that began the change has done the handoff.
        let names = self.lists.names();
        let has_begun = self.records().any(|(_, record)| {
            reconfiguration::is_same(names, &record.nodes)
                && reconfiguration::is_same(&record.previous_nodes, &stored.nodes)
        });
        if has_begun || self.is_stored_on_quorum(names) {
            return None;
        }

        // An older handoff may predate two further changes that led back to the same list.
        let step_interval = 2 * Duration::from_millis(self.with_drift_ms(stored.max_ttl_ms));
        if let Some(began) = self.lists.handed_off()
            && self.last_reply() < began + HANDOFF_LIFETIME + step_interval
        {
            return None;
        }
        Some(stored)
    }

    /// Starts copying the highest fencing counters to a quorum, before a node is added or removed.
    ///
    /// Returns `None` if no copy is needed or too few nodes can take part.
    ///
    /// A quorum of the stored list must take part. These nodes do not vote for this proxy yet, so
    /// their records serve as proof of membership.
    pub fn begin_handoff(&mut self) -> Option<FencingCounterHandoff> {
        let stored = self.list_awaiting_handoff()?;
        let is_member = self.cluster.nodes.iter().map(|name| stored.nodes.contains(name));
        let quorum = Quorum::over(0, stored.nodes.len(), is_member)?;

        let intact: Vec<NodeIndex> = self
            .records()
            .filter(|(node, record)| {
                self.nodes[*node].is_reachable()
                    && quorum.includes(*node)
                    && self.has_writable_list(*node, record)
                    && self.is_intact(*node)
            })
            .map(|(node, _)| node)
            .collect();

        let mut incarnations = VoteTally::new(Quorum::of(self.nodes.len())?, ());
        for node in intact {
            incarnations.record(node, (), self.proof_from_record(node));
        }

        let nodes = incarnations.voters(|()| true);
        if !quorum.reached(nodes.count()) {
            return None;
        }
        Some(FencingCounterHandoff { nodes, incarnations, began: self.last_reply(), quorum })
    }

    fn proof_from_record(&mut self, node: NodeIndex) -> Option<MembershipProof> {
        Some(MembershipProof { incarnations: self.recorded_incarnations(node)?, block_end: 0 })
    }

    /// Records that the fencing counters have been copied to a quorum, so the node list may change.
    ///
    /// Has no effect if a participating node has lost its data meanwhile.
    pub fn complete_handoff(&mut self, handoff: &FencingCounterHandoff) {
        let Some(current) = self.begin_handoff() else { return };
        for node in handoff.nodes.iter() {
            let Some(proof) = self.proof_from_record(node) else { return };
            if !current.nodes.has(node) || !handoff.incarnations.is_same_incarnation(node, &proof) {
                return;
            }
        }

        self.lists.on_handoff(handoff.began);
    }

    /// Returns when the cluster's node list last changed, according to the nodes other than `node`.
    ///
    /// The result is the latest time at which one of them switched to the current list, in Unix
    /// milliseconds on the clock of `node`. It is 0 if the list has never changed.
    ///
    /// This time is written to a recovering node's record, so that its restart does not shorten the
    /// wait before the next change.
    pub(in crate::membership) fn latest_list_change_ms(&self, node: NodeIndex) -> u64 {
        let now = self.last_reply();
        let changes = self.records().filter(|(other, record)| {
            *other != node
                && record.listed_ms != 0
                && reconfiguration::is_same(self.lists.names(), &record.nodes)
        });

        let on_own_clock = changes.map(|(other, record)| {
            record
                .listed_ms
                .saturating_add(self.now_ms(node, now))
                .saturating_sub(self.now_ms(other, now))
        });
        on_own_clock.max().unwrap_or_default()
    }
}
