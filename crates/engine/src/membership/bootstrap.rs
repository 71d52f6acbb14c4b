//! Verifies an operator's claim that the cluster is new.
//!
//! See `docs/design/protocol/recovery.md`, "Bootstrapping a new cluster".

use std::sync::Arc;

use super::MembershipRecordState;
use super::node::NodeMembership;
use crate::nodes::membership_record::{
    IncarnationId, MembershipRecord, RecordedRecovery, RecoveryReason,
};
use crate::quorum::NodeIndex;

/// The progress of verifying that the cluster is new.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BootstrapState {
    /// The operator has declared the cluster new, and the proxy has yet to verify it.
    Requested,
    /// The cluster was verified to be empty, so its nodes can vote without copying any locks.
    ///
    /// Contains the ID of each node's initial recovery. Any later recovery must copy the locks.
    Confirmed(Vec<Arc<str>>),
    /// No bootstrap was requested, or the cluster has been used before.
    NotNew,
}

/// The decision whether empty nodes may vote without a quarantine.
#[derive(Debug)]
pub(super) struct Bootstrap {
    state: BootstrapState,
    /// Whether the fencing counter has never been used. `None` until it has been checked.
    counter_is_unused: Option<bool>,
}

impl Bootstrap {
    pub(super) fn new(is_requested: bool) -> Self {
        let state = if is_requested { BootstrapState::Requested } else { BootstrapState::NotNew };
        Self { state, counter_is_unused: None }
    }

    pub(super) fn on_counter(&mut self, is_unused: bool) {
        self.counter_is_unused = Some(is_unused);
    }

    /// Verifies the operator's claim that the cluster is new. The claim is accepted once all nodes
    /// have replied, and no node or fencing counter shows earlier use.
    ///
    /// This is decided once per proxy process, because a cluster that has voted is no longer new.
    /// `is_left_over` is whether the request is known to date from an earlier start.
    pub(super) fn verify(&mut self, nodes: &[NodeMembership], is_left_over: bool) {
        if !self.is_pending() {
            return;
        }

        if is_left_over || self.counter_is_unused == Some(false) || nodes.iter().any(was_used) {
            self.state = BootstrapState::NotNew;
            return;
        }

        let are_counters_checked = self.counter_is_unused.is_some()
            && nodes.iter().all(|node| node.process().has_no_counters.is_some());
        // An unreachable node may have voted since its last reply.
        let live_ids = nodes.iter().map(|node| initial_recovery_id(node.live_record()?));
        if are_counters_checked && let Some(ids) = live_ids.collect() {
            debug_assert!(
                nodes.iter().all(|node| node.connection().incarnations.is_none()),
                "a cluster with a voting node is not new"
            );
            self.state = BootstrapState::Confirmed(ids);
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.state == BootstrapState::Requested
    }

    pub(super) fn is_confirmed(&self) -> bool {
        matches!(self.state, BootstrapState::Confirmed(_))
    }

    /// Returns whether `recovery` is the node's initial recovery in a verified new cluster.
    pub(super) fn covers(&self, node: NodeIndex, recovery: &RecordedRecovery) -> bool {
        matches!(&self.state, BootstrapState::Confirmed(ids) if ids[node] == recovery.recovery_id)
    }

    /// Returns whether `id` is the node's first incarnation in a verified new cluster.
    pub(super) fn has_created(&self, node: NodeIndex, id: IncarnationId) -> bool {
        let BootstrapState::Confirmed(ids) = &self.state else { return false };
        IncarnationId::parse(&ids[node]) == Some(id)
    }
}

/// Returns the ID of the recovery in `record`, if it began because the node was empty.
fn initial_recovery_id(record: &MembershipRecord) -> Option<Arc<str>> {
    let recovery = record.recovery.as_ref()?;
    match recovery.reason {
        RecoveryReason::Missing => Some(recovery.recovery_id.clone()),
        RecoveryReason::Restarted | RecoveryReason::Clock => None,
    }
}

/// Returns whether the node's last replies show earlier use. A timeout shows none.
fn was_used(node: &NodeMembership) -> bool {
    let process = node.process();
    let has_used_record = match &node.connection().record_state {
        MembershipRecordState::Unread | MembershipRecordState::Absent => false,
        MembershipRecordState::Unreadable => true,
        MembershipRecordState::Record(record) => {
            record.run_id != process.run_id || initial_recovery_id(record).is_none()
        }
    };

    has_used_record || process.has_no_counters == Some(false) || !process.block.text.is_empty()
}
