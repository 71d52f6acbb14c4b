//! Detects the resumptions that may have lost locks, for metrics and the status page.
//!
//! Only one proxy completes a resumption, and the record does not show how its node has recovered.
//! Every proxy therefore infers it: a resync needs a quorum that has kept its incarnations.

use std::collections::BTreeMap;

use crate::membership::MembershipView;
use crate::nodes::membership_record::{IncarnationId, RecoveryReason};
use crate::nodes::node_identity::DataLossPolicy;
use crate::quorum::NodeIndex;
use crate::quorum::node_incarnation::NodeSet;

/// An observer of a [`MembershipView`]. No protocol decision depends on it.
#[derive(Debug, Default)]
pub struct ResumptionDetector {
    /// The incarnation in which each node last voted, or [`IncarnationId::NONE`] if that was before
    /// this proxy started. A node without known earlier use has no entry.
    used: BTreeMap<NodeIndex, IncarnationId>,
    /// The value of [`MembershipView::last_long_clock_step`] when a quorum last voted.
    clock_step: Option<u64>,
}

impl ResumptionDetector {
    /// Returns the previously used nodes that have resumed since the last call.
    pub fn observe(&mut self, view: &MembershipView) -> NodeSet {
        for node in view.members() {
            self.observe_recovery(view, node);
        }

        let quorum = view.list_quorum();
        if !view.has_voting_quorum(quorum) {
            return NodeSet::default();
        }

        let has_stepped = self.clock_step != view.last_long_clock_step();
        self.clock_step = view.last_long_clock_step();

        let mut recovered = NodeSet::default();
        let mut intact = NodeSet::default();
        for node in view.voters_in(quorum) {
            let Some(record) = view.record(node) else { continue };
            match self.used.insert(node, record.id) {
                Some(previous) if previous != record.id => recovered = recovered.with(node),
                _ if has_stepped => recovered = recovered.with(node),
                _ => intact = intact.with(node),
            }
        }

        if view.data_loss_policy() != DataLossPolicy::Resume || view.are_enough_sources(intact) {
            return NodeSet::default();
        }
        recovered
    }

    fn observe_recovery(&mut self, view: &MembershipView, node: NodeIndex) {
        let Some(record) = view.record(node) else { return };
        let Some(recovery) = &record.joining else { return };

        if recovery.ahead_ms.is_some() {
            // The recovery from a clock step keeps the incarnation.
            self.used.insert(node, record.id);
            return;
        }

        // An empty node looks new, unless a voter has listed an earlier incarnation of it.
        let was_listed = view.incarnations.has_earlier(node, record.id);
        if was_listed || recovery.because != RecoveryReason::Missing {
            self.used.entry(node).or_insert(IncarnationId::NONE);
        }
    }
}
