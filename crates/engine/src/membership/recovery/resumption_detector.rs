//! Detects the resumptions that may have lost locks, for metrics and the status page.
//!
//! Only one proxy completes a resumption, and the record does not show how its node has recovered.
//! Every proxy therefore infers it: a resync needs a quorum that has kept its incarnations.
//! Under `wait`, a proxy reports only what it can prove, because resumptions are rare there.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::membership::MembershipView;
use crate::nodes::membership_record::{IncarnationId, RecoveryReason};
use crate::nodes::node_identity::DataLossPolicy;
use crate::quorum::NodeIndex;
use crate::quorum::node_incarnation::NodeSet;

/// The time by which two proxies may disagree about the end of a quarantine, in milliseconds.
const QUARANTINE_TOLERANCE_MS: u64 = 1_000;

/// An observer of a [`MembershipView`]. No protocol decision depends on it.
#[derive(Debug, Default)]
pub struct ResumptionDetector {
    /// The incarnation in which each node last voted, or [`IncarnationId::NONE`] if that was before
    /// this proxy started. A node without known earlier use has no entry.
    used: BTreeMap<NodeIndex, IncarnationId>,
    /// The value of [`MembershipView::last_long_clock_step`] when a quorum last voted.
    clock_step: Option<u64>,
    /// The latest outage since a quorum last voted.
    outage: Option<Outage>,
}

/// A state in which so many nodes are recovering that none of them can be resynced.
#[derive(Debug)]
struct Outage {
    /// The incarnation of each recovering node.
    incarnations: Vec<(NodeIndex, IncarnationId)>,
    /// The time at which the proxy first saw all these recoveries.
    seen_at: Duration,
    /// The end of each node's quarantine, in Unix milliseconds on its clock.
    ///
    /// It is empty until every node has been read again, because the first readings can be from two
    /// steps of a rolling restart.
    ends_ms: Vec<(NodeIndex, u64)>,
}

impl Outage {
    /// Returns whether `node` votes in its incarnation of the outage, although no quarantine is over.
    fn has_resumed(&self, view: &MembershipView, node: NodeIndex) -> bool {
        let is_running = |&(node, end_ms): &(NodeIndex, u64)| {
            view.now_ms(node, view.last_reply()) + QUARANTINE_TOLERANCE_MS < end_ms
        };
        view.record(node).is_some_and(|record| self.incarnations.contains(&(node, record.id)))
            && !self.ends_ms.is_empty()
            && self.ends_ms.iter().all(is_running)
    }
}

impl ResumptionDetector {
    /// Returns the previously used nodes that have resumed since the last call.
    pub fn observe(&mut self, view: &MembershipView) -> NodeSet {
        for node in view.members() {
            self.observe_recovery(view, node);
        }

        let quorum = view.list_quorum();
        if !view.has_voting_quorum(quorum) {
            self.observe_outage(view);
            return NodeSet::default();
        }
        let outage = self.outage.take();

        let has_stepped = self.clock_step != view.last_long_clock_step();
        self.clock_step = view.last_long_clock_step();

        let mut recovered = NodeSet::default();
        let mut intact = NodeSet::default();
        for node in view.voters_in(quorum) {
            let Some(record) = view.record(node) else { continue };
            match self.used.insert(node, record.id) {
                Some(previous) if previous != record.id => recovered = recovered.with(node),
                None if has_resumed_by_command(view, node) => recovered = recovered.with(node),
                _ if has_stepped => recovered = recovered.with(node),
                _ => intact = intact.with(node),
            }
        }

        if view.are_enough_sources(intact) {
            return NodeSet::default();
        }
        if view.data_loss_policy() == DataLossPolicy::Resume {
            return recovered;
        }

        let resumed = recovered.iter().filter(|node| {
            has_resumed_by_command(view, *node)
                || outage.as_ref().is_some_and(|outage| outage.has_resumed(view, *node))
        });
        resumed.fold(NodeSet::default(), NodeSet::with)
    }

    fn observe_outage(&mut self, view: &MembershipView) {
        let mut incarnations = Vec::new();
        let mut ends_ms = Vec::new();
        let mut possible_sources = NodeSet::default();
        for node in view.members() {
            if let Some(record) = view.nodes[node].live_record()
                && let Some(recovery) = &record.recovery
                && recovery.reason != RecoveryReason::Clock
            {
                incarnations.push((node, record.id));
                ends_ms.push((node, recovery.since_ms.saturating_add(view.quarantine_ms())));
            } else {
                possible_sources = possible_sources.with(node);
            }
        }
        if incarnations.is_empty() || view.are_enough_sources(possible_sources) {
            return;
        }

        // The nodes of an outage resume one after the other, so some of them do not replace it.
        let is_known = |outage: &&mut Outage| {
            incarnations.iter().all(|incarnation| outage.incarnations.contains(incarnation))
        };
        let Some(outage) = self.outage.as_mut().filter(is_known) else {
            let seen_at = view.last_reply();
            self.outage = Some(Outage { incarnations, seen_at, ends_ms: Vec::new() });
            return;
        };

        let is_read_again = |node: NodeIndex| view.nodes[node].last_request_at() > outage.seen_at;
        if incarnations == outage.incarnations && ends_ms.iter().all(|it| is_read_again(it.0)) {
            outage.ends_ms = ends_ms;
        }
    }

    fn observe_recovery(&mut self, view: &MembershipView, node: NodeIndex) {
        let Some(record) = view.record(node) else { return };
        let Some(recovery) = &record.recovery else { return };

        if recovery.ahead_ms.is_some() {
            // The recovery from a clock step keeps the incarnation.
            self.used.insert(node, record.id);
            return;
        }

        // An empty node looks new, unless a voter has listed an earlier incarnation of it.
        let was_listed = view.incarnations.has_earlier(node, record.id);
        if was_listed || recovery.reason != RecoveryReason::Missing {
            self.used.entry(node).or_insert(IncarnationId::NONE);
        }
    }
}

/// Returns whether the node votes early, because an operator has ended its quarantine at this proxy.
fn has_resumed_by_command(view: &MembershipView, node: NodeIndex) -> bool {
    let Some(ended) = view.nodes[node].recovery.ended() else { return false };
    let incarnation = IncarnationId::parse(&ended.recovery_id);
    view.record(node).is_some_and(|record| incarnation == Some(record.id))
        && view.now_ms(node, view.last_reply()) < ended.regular_end_ms
}
