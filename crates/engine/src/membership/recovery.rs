//! Chooses the next step for each recovering node, and verifies that a bootstrapped cluster is new.

use std::sync::Arc;
use std::time::Duration;

use super::{
    BootstrapState, MembershipProof, MembershipRecordChange, MembershipRecordState, MembershipView,
    NodeMembership, RecoveringNode, RecoveryAction, SUPERSEDED_REJOIN_DELAY,
};
use crate::membership_record::{MembershipRecord, RecordedRecovery, RecoveryReason};
use crate::node_identity::DataLossPolicy;
use crate::node_incarnation::{NodeSet, largest_agreeing_set};
use crate::quorum::{NodeIndex, Quorum};

/// The delay before locks are copied from a healthy node to one that lost data.
///
/// The delay starts when the healthy node stored the recovering node's new incarnation ID. Requests
/// sent before the ID was stored have arrived by then.
pub(super) const RESYNC_DELAY: Duration = Duration::from_secs(1);

impl MembershipView {
    /// Returns the recovery of `node` if this proxy runs it and can write to the node.
    ///
    /// The returned `bool` is `true` if the node belongs to a new cluster.
    fn owned_recovery(&self, node: NodeIndex) -> Option<(&RecordedRecovery, bool)> {
        let known = &self.nodes[node];
        let MembershipRecordState::Record(record) = &known.record_state else { return None };
        let joining = record.joining.as_ref()?;
        let is_new = matches!(&self.bootstrap, BootstrapState::Confirmed(recovery_ids) if recovery_ids[node] == joining.mark);
        // A resumption is short, so no proxy waits for the one that began it.
        let is_owned = is_new
            || (joining.ahead_ms.is_none() && self.may_resume(node))
            || known.owned_recovery.as_ref() == Some(&joining.mark);
        let is_ready = known.reachable
            && !self.is_blocked(node)
            && !self.must_restart_recovery(node)
            && !self.clocks.is_untrusted(node)
            && !self.may_have_lost_data(node, record);
        (is_owned && is_ready && record.id >= self.latest[node] && self.is_list_committed())
            .then_some((joining, is_new))
    }

    /// Returns whether this recovery may copy the locks from other nodes.
    ///
    /// That is not allowed if a proxy of an older release (format 1) started the recovery after a
    /// clock jump, because such proxies do not record the jump's size. The node must then wait
    /// until its leases have expired.
    fn allows_resync(&self, joining: &RecordedRecovery) -> bool {
        self.can_scan_locks() && joining.because != RecoveryReason::Clock
    }

    fn recovering_node(
        &self,
        node: NodeIndex,
        joining: &RecordedRecovery,
        care: RecoveryAction,
    ) -> RecoveringNode {
        RecoveringNode {
            node,
            mark: joining.mark.clone(),
            number: self.view_of(&self.latest).get(node),
            care,
        }
    }

    /// Returns the nodes whose recovery this proxy runs and can advance now, each with its next
    /// action.
    pub fn recovering_nodes(&self, now: Duration) -> Vec<RecoveringNode> {
        let recovering = |node: NodeIndex| {
            let (joining, is_new) = self.owned_recovery(node)?;
            let passed_ms = self.now_ms(node, now).saturating_sub(joining.since_ms);
            let source_nodes =
                if self.allows_resync(joining) { self.source_nodes(node, now) } else { None };
            let care = match (joining.ahead_ms, source_nodes) {
                (Some(ms), _) => RecoveryAction::Lengthen { ms, over: passed_ms >= ms },
                _ if is_new => RecoveryAction::Nothing,
                (None, Some(source_nodes)) => RecoveryAction::Teach(source_nodes),
                (None, None) if self.may_resume(node) => RecoveryAction::Counters,
                (None, None) if self.must_restore_table() && !self.has_no_leases() => return None,
                (None, None) if passed_ms >= self.longest_ms() && self.has_read_quorum() => {
                    RecoveryAction::Counters
                }
                _ => return None,
            };
            Some(self.recovering_node(node, joining, care))
        };
        self.members().filter_map(recovering).collect()
    }

    /// Returns the nodes whose recovery this proxy runs, but whose locks cannot be copied from
    /// other nodes. They must wait until the lost leases have expired.
    #[doc(hidden)]
    pub fn quarantined_nodes(&self) -> Vec<RecoveringNode> {
        let quarantined = |node: NodeIndex| {
            let (joining, _) = self
                .owned_recovery(node)
                .filter(|(joining, _)| joining.ahead_ms.is_none() && !self.seems_new(node))?;
            let voters = self.voters_in(self.list_quorum()).fold(NodeSet::default(), NodeSet::with);
            let can_resync = self.allows_resync(joining) && self.are_enough_sources(voters);
            (!can_resync).then(|| self.recovering_node(node, joining, RecoveryAction::Counters))
        };
        self.members().filter_map(quarantined).collect()
    }

    /// Returns a quorum of healthy nodes from which the locks can be copied to the recovering
    /// `node`, or `None` if there is none yet.
    ///
    /// These nodes can vote, agree with each other on their incarnation IDs, and have stored the
    /// new ID of `node` for `RESYNC_DELAY`.
    pub(super) fn source_nodes(&self, node: NodeIndex, now: Duration) -> Option<NodeSet> {
        let has_recorded_id = |known: &NodeMembership| {
            let (id, since) = known.recorded_ids[node];
            mutant!("resync-precedes-incarnation-id")
                || (id == self.latest[node] && now.saturating_sub(since) >= RESYNC_DELAY)
        };
        let others = self
            .voters_in(self.list_quorum())
            .filter(|other| *other != node && has_recorded_id(&self.nodes[*other]));
        let votes: Vec<(NodeIndex, MembershipProof)> =
            others.filter_map(|other| Some((other, self.vote(other)?))).collect();
        let source_nodes =
            largest_agreeing_set(votes.iter().map(|(other, vote)| (*other, &vote.names)));
        let enough = if mutant!("one-source-node-is-enough") {
            source_nodes.count() > 0
        } else {
            self.are_enough_sources(source_nodes)
        };
        enough.then_some(source_nodes)
    }

    /// Returns whether the set `sources` is large enough that every valid lease is stored on at
    /// least one of its nodes.
    ///
    /// That normally takes a quorum. If the list has grown from one node to two, the first node is
    /// enough, because it is in every quorum of both lists.
    pub(super) fn are_enough_sources(&self, sources: NodeSet) -> bool {
        let was_only_node = |node: NodeIndex| {
            self.record(node).is_some_and(|record| {
                record.before == self.cluster.nodes[node..=node] || mutant!("half-of-two-is-enough")
            })
        };
        self.list_quorum().reached(sources.count())
            || (self.list_quorum().listed() == 2 && sources.iter().any(was_only_node))
    }

    /// Returns the current quorum if `sources` are still enough to restore a node's locks.
    ///
    /// Returns `None` otherwise, for example after a change of the node list.
    pub fn resync_quorum(&self, sources: NodeSet) -> Option<Quorum> {
        Some(self.list_quorum()).filter(|quorum| {
            sources.iter().all(|node| quorum.includes(node)) && self.are_enough_sources(sources)
        })
    }

    /// Returns whether a recovering node might have lost leases that are still valid.
    ///
    /// Returns `false` once the recovery `recovery_id` has ended or been replaced.
    pub fn may_lack_leases(&self, node: NodeIndex, recovery_id: &str, now: Duration) -> bool {
        let MembershipRecordState::Record(record) = &self.nodes[node].record_state else {
            return true;
        };
        record.joining.as_ref().filter(|joining| *joining.mark == *recovery_id).is_some_and(
            |joining| {
                self.clocks.is_untrusted(node)
                    || self.now_ms(node, now).saturating_sub(joining.since_ms) < self.longest_ms()
            },
        )
    }

    /// Returns whether a quorum of the nodes has replied to this proxy.
    ///
    /// Only then does the proxy know the largest `max_ttl` ever recorded.
    fn has_read_quorum(&self) -> bool {
        let read = self.members().filter(|node| self.clocks.sampled(*node).is_some());
        self.list_quorum().reached(read.count())
    }

    /// Returns the update of a node's membership record that completes its recovery and lets it
    /// vote again.
    ///
    /// Returns `None` if the recovery has been replaced or the node has lost data again.
    ///
    /// `block_end` is the highest reserved fencing token, which the node must store before it
    /// votes.
    pub fn admission_change(
        &self,
        node: NodeIndex,
        recovery_id: &str,
        block_end: Option<Arc<str>>,
    ) -> Option<MembershipRecordChange> {
        let known = &self.nodes[node];
        let MembershipRecordState::Record(record) = &known.record_state else { return None };
        record.joining.as_ref().filter(|joining| {
            *joining.mark == *recovery_id
                && !self.may_have_lost_data(node, record)
                && !self.must_restart_recovery(node)
        })?;
        let mut new = MembershipRecord { joining: None, ..self.updated_record(node, record) };
        if new.before.is_empty() {
            new.listed_ms = new.listed_ms.max(self.latest_list_change_ms(node));
        }
        // Only a default group without leases may write the first routing table. Without a table
        // all names belong to it, and they may be held there even if another group is new.
        let is_unused = matches!(self.bootstrap, BootstrapState::Confirmed(_))
            || (self.must_restore_table() && (self.has_no_leases() || self.resumes()));
        if is_unused && self.cluster.group.name.is_empty() && new.routes.is_empty() {
            new.routes.clone_from(&self.cluster.group.first);
        }
        let new = self.record_text(node, &new);
        Some(MembershipRecordChange { expected: known.text.clone(), new, lift: block_end })
    }

    /// Returns the highest reserved fencing token that any node has reported, in the text form that
    /// nodes store. Empty if there is none.
    pub fn latest_block(&self) -> Arc<str> {
        self.latest_block.1.clone()
    }

    /// Records how many locks have been read so far from healthy nodes for this node's recovery.
    pub fn on_progress(&mut self, node: NodeIndex, read: u64) {
        self.nodes[node].progress = read;
    }

    /// Returns whether the proxy must resolve the node's hostname again and reconnect, because a
    /// newer Redis server has replaced the connected one.
    pub fn must_reconnect(&self, node: NodeIndex, now: Duration) -> bool {
        let known = &self.nodes[node];
        let is_due = now.saturating_sub(known.connected) >= SUPERSEDED_REJOIN_DELAY.0;
        match known.superseded_since {
            Some(since) => known.connected < since || is_due,
            None => is_due && self.has_blocked_record(node),
        }
    }

    /// Returns whether the node must receive no renewals, because it is in a quarantine after a data
    /// loss. They could keep an ended lease from a snapshot alive until the node votes again.
    #[doc(hidden)]
    pub fn withholds_renewals(&self, node: NodeIndex) -> bool {
        let has_lost_data = |record: &MembershipRecord| {
            self.may_have_lost_data(node, record)
                || record.joining.as_ref().is_some_and(|it| it.because != RecoveryReason::Clock)
        };
        self.record(node).is_some_and(has_lost_data)
            && !self.has_other_voters(node)
            && !self.resumes()
            && !mutant!("quarantine-renews-stale-keys")
    }

    /// Records whether the fencing token counter is unused, to help verify that the cluster is new.
    pub fn on_counter(&mut self, is_unused: bool) {
        self.counter_is_unused = Some(is_unused);
        self.verify_bootstrap();
    }

    /// Returns whether the operator has declared the cluster new, and the proxy is still verifying
    /// that claim.
    pub fn may_be_new(&self) -> bool {
        self.bootstrap == BootstrapState::Requested
    }

    /// Returns whether the node might be empty because the cluster is new, not because it lost
    /// data.
    pub(super) fn seems_new(&self, node: NodeIndex) -> bool {
        match (&self.bootstrap, &self.nodes[node].record_state) {
            (BootstrapState::Requested, _) => true,
            (
                BootstrapState::Confirmed(recovery_ids),
                MembershipRecordState::Record(MembershipRecord { joining: Some(joining), .. }),
            ) => joining.mark == recovery_ids[node],
            (BootstrapState::Confirmed(_) | BootstrapState::NotNew, _) => false,
        }
    }

    /// Records whether a node's fencing counters are unused, to help verify that the cluster is
    /// new.
    pub fn on_node_counters(&mut self, node: NodeIndex, is_unused: bool) {
        self.nodes[node].has_no_counters = Some(is_unused);
        self.verify_bootstrap();
    }

    /// Returns whether a node shows, or has shown, that the cluster is not new.
    #[doc(hidden)]
    pub fn shows_earlier_use(&self) -> bool {
        // A new cluster stores no `wait`, and running proxies restore it after a loss of all data.
        self.has_read_voter || matches!(self.policy, Some((_, DataLossPolicy::Wait)))
    }

    /// Returns whether `nodes.bootstrap` is left over from the first start of a used cluster.
    fn is_bootstrap_left_over(&self) -> bool {
        self.shows_earlier_use()
            && !self.options.is_bootstrap_command
            && !mutant!("leftover-flag-ends-a-quarantine")
    }

    /// Verifies the operator's claim that the cluster is new. The claim is accepted once all nodes
    /// have replied, and no node or fencing counter shows earlier use.
    ///
    /// This is decided once per proxy process, because a cluster that has voted is no longer new.
    pub(super) fn verify_bootstrap(&mut self) {
        if self.bootstrap != BootstrapState::Requested {
            return;
        }
        let mark = |known: &NodeMembership| match &known.record_state {
            MembershipRecordState::Record(MembershipRecord {
                joining: Some(RecordedRecovery { because: RecoveryReason::Missing, mark, .. }),
                run_id,
                ..
            }) if *run_id == known.run_id && known.reachable => Some(mark.clone()),
            _ => None,
        };
        let recovery_ids: Option<Vec<Arc<str>>> = self.nodes.iter().map(mark).collect();
        let was_used = |known: &NodeMembership| {
            let in_record = match &known.record_state {
                MembershipRecordState::Unread | MembershipRecordState::Absent => false,
                MembershipRecordState::Unreadable => true,
                MembershipRecordState::Record(_) => mark(known).is_none(),
            };
            in_record || known.has_no_counters == Some(false) || !known.block_text.is_empty()
        };
        let all_checked = self.nodes.iter().all(|known| known.has_no_counters.is_some());
        if self.is_bootstrap_left_over()
            || self.counter_is_unused == Some(false)
            || self.nodes.iter().any(was_used)
        {
            self.bootstrap = BootstrapState::NotNew;
        } else if let (Some(recovery_ids), Some(true), true) =
            (recovery_ids, self.counter_is_unused, all_checked)
        {
            self.bootstrap = BootstrapState::Confirmed(recovery_ids);
        }
    }
}
