//! Keeps fencing tokens increasing when nodes are added or removed (protocol section 6).
//!
//! This module also preserves the minimum interval between such changes.
//!
//! A token issued under the previous list is on at least half of the present one. Half of an
//! even-sized list is not a quorum, so a quorum of the *next* list could miss that token. Before a
//! proxy replaces an even-sized list, it therefore reads the fencing counters of a quorum of that
//! list, and writes the highest values back to those nodes. This is the *counter handoff*.

use std::time::Duration;

use super::MembershipView;
use crate::membership_record::MembershipRecord;
use crate::node_incarnation::NodeSet;
use crate::quorum::{NodeIndex, Quorum};
use crate::reconfiguration::{self, NodeListMatch};
use crate::vote_tally::{MembershipProof, VoteTally};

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
    pub(super) fn may_replace_list(&self, node: NodeIndex, present: &MembershipRecord) -> bool {
        let Some(quorum) =
            Quorum::of(present.nodes.len()).filter(|_| self.list_awaiting_handoff().is_none())
        else {
            return false;
        };
        let matching = |wanted: NodeListMatch| {
            let listed = self
                .records()
                .filter(|(other, _)| present.nodes.contains(&self.cluster.nodes[*other]));
            listed
                .filter(move |(other, record)| self.match_node_list(*other, record) == wanted)
                .map(|(other, _)| other)
        };
        let changed = matching(NodeListMatch::Same).count();
        // A removed node's record has no incarnation ID of its own, so its votes from before and
        // after a resync would add up. It is written only when no such resync is possible any more.
        // With two nodes that does not matter, because the remaining one is in every quorum.
        let is_due = |node: NodeIndex| {
            self.list_quorum().includes(node)
                || quorum.reached(changed + 1)
                || present.nodes.len() == 2
        };
        if changed > 0 || !self.lists.is_proposal() {
            return is_due(node) && (changed > 0 || self.is_stored_on_quorum(self.lists.names()));
        }
        let candidates = matching(NodeListMatch::Follows)
            .filter(|other| self.nodes[*other].is_reachable() && is_due(*other));
        // Every step towards the pinned list keeps that list's nodes, so all start at the same one.
        let order = |other: &NodeIndex| {
            let name = &self.cluster.nodes[*other];
            (self.settings.pins().nodes.as_ref().is_some_and(|pin| !pin.value.contains(name)), name)
        };
        quorum.reached(matching(NodeListMatch::Follows).count())
            && candidates.min_by_key(order) == Some(node)
    }

    /// Checks whether a change of the node list is waiting for the fencing counters to be copied to
    /// a quorum.
    ///
    /// If so, returns a membership record with the current node list.
    pub(super) fn list_awaiting_handoff(&self) -> Option<&MembershipRecord> {
        let needs_handoff = |(node, record): &(NodeIndex, &MembershipRecord)| {
            record.nodes.len().is_multiple_of(2)
                && record.listed_ms != 0
                && record.nodes.contains(&self.cluster.nodes[*node])
                && self.match_node_list(*node, record) == NodeListMatch::Follows
        };
        let (_, stored) = self.records().find(needs_handoff)?;
        let changed = || {
            self.records()
                .map(|(_, record)| record)
                .filter(|record| reconfiguration::is_same(self.lists.names(), &record.nodes))
        };
        // The proxy that began the change has done the handoff.
        let has_begun = changed()
            .any(|record| reconfiguration::is_same(&record.before, &stored.nodes))
            || self.is_stored_on_quorum(self.lists.names());
        // An older handoff may predate two further changes that led back to the same list.
        let is_done = self.lists.handed_off().is_some_and(|began| {
            self.last_reply() < began + HANDOFF_LIFETIME + 2 * self.quarantine()
        });
        (!has_begun && !is_done && !mutant!("no-counter-handoff")).then_some(stored)
    }

    /// Starts copying the highest fencing counters to a quorum, before a node is added or removed.
    ///
    /// Returns `None` if no copy is needed or too few nodes can take part.
    ///
    /// A quorum of the stored list must take part. These nodes do not vote for this proxy yet, so
    /// their records serve as proof of membership.
    pub fn begin_handoff(&mut self) -> Option<FencingCounterHandoff> {
        let stored = self.list_awaiting_handoff()?;
        let quorum = Quorum::over(
            0,
            stored.nodes.len(),
            self.cluster.nodes.iter().map(|name| stored.nodes.contains(name)),
        )?;
        let is_intact = |(node, record): &(NodeIndex, &MembershipRecord)| {
            self.nodes[*node].is_reachable()
                && stored.nodes.contains(&self.cluster.nodes[*node])
                && matches!(
                    self.match_node_list(*node, record),
                    NodeListMatch::Follows | NodeListMatch::Same
                )
                && self.is_intact(*node)
        };
        let intact: Vec<NodeIndex> =
            self.records().filter(is_intact).map(|(node, _)| node).collect();
        let mut incarnations = VoteTally::new(Quorum::of(self.nodes.len())?, ());
        for node in intact {
            incarnations.record(
                node,
                (),
                self.recorded_view(node).map(|names| MembershipProof { names, block_end: 0 }),
            );
        }
        let nodes = incarnations.voters(|()| true);
        quorum.reached(nodes.count()).then(|| FencingCounterHandoff {
            nodes,
            incarnations,
            began: self.last_reply(),
            quorum,
        })
    }

    /// Records that the fencing counters have been copied to a quorum, so the node list may change.
    ///
    /// Has no effect if a participating node has lost its data meanwhile.
    pub fn complete_handoff(&mut self, handoff: &FencingCounterHandoff) {
        let Some(now) = self.begin_handoff() else { return };
        let is_unchanged = |node: NodeIndex| {
            let vote =
                self.recorded_view(node).map(|names| MembershipProof { names, block_end: 0 });
            now.nodes.has(node)
                && vote.is_some_and(|vote| handoff.incarnations.is_same_incarnation(node, &vote))
        };
        if handoff.nodes.iter().all(is_unchanged) {
            self.lists.on_handoff(handoff.began);
        }
    }

    /// Returns when the cluster's node list last changed, according to the nodes other than `node`.
    ///
    /// The result is the latest time at which one of them switched to the current list, in Unix
    /// milliseconds on the clock of `node`. It is 0 if the list has never changed.
    ///
    /// This time is written to a recovering node's record, so that its restart does not shorten the
    /// wait before the next change.
    pub(super) fn latest_list_change_ms(&self, node: NodeIndex) -> u64 {
        let now = self.last_reply();
        let changes = self.records().filter(|(other, record)| {
            *other != node
                && record.listed_ms != 0
                && reconfiguration::is_same(self.lists.names(), &record.nodes)
        });
        let on_own_clock = |(other, record): (NodeIndex, &MembershipRecord)| {
            record
                .listed_ms
                .saturating_add(self.now_ms(node, now))
                .saturating_sub(self.now_ms(other, now))
        };
        changes.map(on_own_clock).max().unwrap_or_default()
    }
}
