//! Maintains the membership records of standby nodes: nodes that are configured but are not in the
//! stored node list (protocol section 6).
//!
//! Such a node gets a *standby record*, which contains the stored list and does not let it vote.
//! Otherwise a proxy that reaches only standby nodes would take them for a majority that has lost
//! its data, and start a second cluster on them after the quarantine.

use std::sync::Arc;

use super::{MembershipRecordState, MembershipView};
use crate::membership_record::{IncarnationId, MembershipRecord, RecoveryReason, STANDBY};
use crate::quorum::NodeIndex;
use crate::reconfiguration::{self, NodeListMatch, is_same};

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
    pub(super) fn is_unclaimed(&self, node: NodeIndex, list: &[Arc<str>]) -> bool {
        match &self.nodes[node].connection().record_state {
            MembershipRecordState::Absent => true,
            MembershipRecordState::Unread | MembershipRecordState::Unreadable => false,
            MembershipRecordState::Record(record) => {
                let shares_a_node = record
                    .nodes
                    .iter()
                    .any(|name| *name != self.cluster.nodes[node] && list.contains(name));
                *record.run_id == *STANDBY
                    || (shares_a_node
                        && self.is_of_our_group(record)
                        && record.counter == self.cluster.counter)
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
    pub(super) fn must_join(&self, node: NodeIndex, record: &MembershipRecord) -> bool {
        let names = self.lists.names();
        let was_removed =
            || !record.nodes.contains(&self.cluster.nodes[node]) && self.is_unclaimed(node, names);
        let has_missed_changes = || {
            reconfiguration::difference(names, &record.nodes).len() > 1
                && self.is_outdated(node, record)
        };
        // A proxy that could reach no intact node has started this recovery with its configured
        // list.
        let has_wrong_recovery = || {
            record.joining.is_some()
                && self.match_node_list(node, record) == NodeListMatch::Follows
                && self.list_age_ms(node, record) >= self.youngest_age_ms(names)
                && self
                    .records()
                    .any(|(_, other)| other.joining.is_none() && is_same(names, &other.nodes))
        };
        *record.run_id == *STANDBY || was_removed() || has_missed_changes() || has_wrong_recovery()
    }

    /// Returns the membership record to write to a node that is not in the node list, or `None` if
    /// no write is due.
    pub(super) fn non_member_record(&self, node: NodeIndex) -> Option<MembershipRecord> {
        let names = self.lists.names();
        let Some(record) = self.record(node).filter(|record| *record.run_id != *STANDBY) else {
            let is_due = self.is_unclaimed(node, names)
                && self.is_stored_on_quorum(names)
                && !mutant!("no-standby-records");
            // Leave the standby record of another cluster alone, or the two would take turns.
            let is_ours = self
                .record(node)
                .is_none_or(|record| record.nodes.iter().any(|name| names.contains(name)));
            return (is_due && is_ours).then(|| self.standby_record(node));
        };
        match self.lists.previous() {
            Some(previous) => {
                let is_due = is_same(&previous.names, &record.nodes)
                    && self.is_intact(node)
                    && self.match_node_list(node, record) == NodeListMatch::Follows
                    && self.may_replace_list(node, record);
                is_due.then(|| self.updated_record(node, record))
            }
            None => {
                let is_retired = is_same(names, &record.nodes) && self.lists.is_committed();
                (is_retired || self.is_outdated(node, record)).then(|| self.standby_record(node))
            }
        }
    }

    fn standby_record(&self, node: NodeIndex) -> MembershipRecord {
        let stored = self.record(node).filter(|record| is_same(self.lists.names(), &record.nodes));
        let new = self.recovery_record(node, RecoveryReason::Missing, || 0);
        MembershipRecord {
            run_id: STANDBY.into(),
            joining: None,
            id: IncarnationId::NONE,
            seats: vec![IncarnationId::NONE; new.nodes.len()],
            replid: "".into(),
            // Keep the stored time, because the computed one varies with the clock readings.
            listed_ms: stored.map_or(new.listed_ms, |record| record.listed_ms),
            nodes: stored.map_or(new.nodes, |record| record.nodes.clone()),
            ..new
        }
    }
}
