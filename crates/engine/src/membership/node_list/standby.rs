//! Maintains the membership records of standby nodes: nodes that are configured but are not in the
//! stored node list.
//!
//! Such a node gets a *standby record*, which contains the stored list and does not let it vote.
//! Otherwise a proxy that reaches only standby nodes would take them for a majority that has lost
//! its data, and start a second cluster on them after the quarantine.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Stored settings".

use std::sync::Arc;

use crate::membership::{MembershipRecordState, MembershipView};
use crate::nodes::membership_record::{IncarnationId, MembershipRecord, RecoveryReason, STANDBY};
use crate::nodes::reconfiguration::{self, NodeListMatch, is_same};
use crate::quorum::NodeIndex;

impl MembershipView {
    /// Returns whether a configured node is a spare: it is not in the stored node list, and belongs
    /// to no other cluster.
    pub fn is_standby(&self, node: NodeIndex) -> bool {
        self.has_enough_addresses()
            && !self.list_quorum().includes(node)
            && self.is_unclaimed(node, self.lists.names())
    }

    /// Returns whether no other cluster uses the node.
    ///
    /// That is the case if it is empty, is on standby, or has a membership record of this cluster.
    /// `list` is this cluster's node list.
    pub(in crate::membership) fn is_unclaimed(&self, node: NodeIndex, list: &[Arc<str>]) -> bool {
        match &self.nodes[node].connection().record_state {
            MembershipRecordState::Absent => true,
            MembershipRecordState::Unread | MembershipRecordState::Unreadable => false,
            MembershipRecordState::Record(record) => {
                let shares_a_node = record
                    .nodes
                    .iter()
                    .any(|name| *name != self.cluster.nodes[node] && list.contains(name));
                *record.run_id == *STANDBY || (shares_a_node && self.is_compatible(record))
            }
        }
    }

    /// Returns whether the node's membership record belongs to this cluster, but was written before
    /// the last change of the node list.
    fn is_outdated(&self, node: NodeIndex, record: &MembershipRecord) -> bool {
        let names = self.lists.names();
        self.is_unclaimed(node, names)
            && self.is_stored_on_quorum(names)
            && self.list_age_ms(node, record) >= self.youngest_age_ms(names)
    }

    /// Returns whether a listed node must join as a new member, although it has a membership
    /// record.
    ///
    /// That applies if the node was on standby, was removed earlier, has missed more than one
    /// change of the list, or is recovering under another list.
    pub(in crate::membership) fn must_join(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
    ) -> bool {
        if *record.run_id == *STANDBY {
            return true;
        }

        let names = self.lists.names();
        let was_removed =
            !record.nodes.contains(&self.cluster.nodes[node]) && self.is_unclaimed(node, names);
        let has_missed_changes = reconfiguration::difference(names, &record.nodes).len() > 1
            && self.is_outdated(node, record);
        was_removed || has_missed_changes || self.recovers_under_other_list(node, record)
    }

    /// Returns whether a proxy that could reach no intact node has started the node's recovery
    /// with its configured list.
    fn recovers_under_other_list(&self, node: NodeIndex, record: &MembershipRecord) -> bool {
        let names = self.lists.names();
        record.recovery.is_some()
            && self.match_node_list(node, record) == NodeListMatch::Next
            && self.list_age_ms(node, record) >= self.youngest_age_ms(names)
            && self
                .records()
                .any(|(_, other)| other.recovery.is_none() && is_same(names, &other.nodes))
    }

    /// Returns the membership record to write to a node that is not in the node list, or `None` if
    /// no write is due.
    pub(in crate::membership) fn non_member_record(
        &self,
        node: NodeIndex,
    ) -> Option<MembershipRecord> {
        match self.record(node) {
            Some(record) if *record.run_id != *STANDBY => self.removed_node_record(node, record),
            _ if self.may_claim_as_standby(node) => Some(self.standby_record(node)),
            _ => None,
        }
    }

    /// Returns whether a node without a member's record may get this cluster's standby record.
    fn may_claim_as_standby(&self, node: NodeIndex) -> bool {
        // Leave the standby record of another cluster alone, or the two would take turns.
        let names = self.lists.names();
        let is_ours = self
            .record(node)
            .is_none_or(|record| record.nodes.iter().any(|name| names.contains(name)));
        is_ours && self.is_unclaimed(node, names) && self.is_stored_on_quorum(names)
    }

    /// Returns the due update for an unlisted node that still has a member's `record`.
    fn removed_node_record(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
    ) -> Option<MembershipRecord> {
        // The node keeps its vote for the previous list while that list can get a quorum.
        if let Some(previous) = self.lists.previous() {
            let is_due = is_same(&previous.names, &record.nodes)
                && self.is_intact(node)
                && self.match_node_list(node, record) == NodeListMatch::Next
                && self.may_replace_list(node, record);
            return if is_due { Some(self.updated_record(node, record)) } else { None };
        }

        let is_retired = is_same(self.lists.names(), &record.nodes) && self.lists.is_committed();
        if is_retired || self.is_outdated(node, record) {
            return Some(self.standby_record(node));
        }
        None
    }

    fn standby_record(&self, node: NodeIndex) -> MembershipRecord {
        let stored = self.record(node).filter(|record| is_same(self.lists.names(), &record.nodes));
        let new = self.recovery_record(node, RecoveryReason::Missing, || 0);
        MembershipRecord {
            run_id: STANDBY.into(),
            recovery: None,
            id: IncarnationId::NONE,
            incarnations: vec![IncarnationId::NONE; new.nodes.len()],
            replid: "".into(),
            // Keep the stored time, because the computed one varies with the clock readings.
            listed_ms: stored.map_or(new.listed_ms, |record| record.listed_ms),
            nodes: stored.map_or(new.nodes, |record| record.nodes.clone()),
            ..new
        }
    }
}
