//! The queries and updates with which the coordinator recovers a node that has lost data.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlockd_engine::membership::{MembershipRecordChange, RecoveringNode, ResumptionDetector};
use redlockd_engine::nodes::node_identity::DataLossPolicy;
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::quorum::{NodeIndex, Quorum};
use tokio::time::Instant;

use super::SharedMembershipState;

impl SharedMembershipState {
    /// Returns the nodes that this proxy is recovering after data loss, with the next step for
    /// each.
    pub fn recovering_nodes(&self, now: Instant) -> Vec<RecoveringNode> {
        self.members().recovering_nodes(self.since_epoch(now))
    }

    /// Returns the recovering nodes that must wait until the leases they lost have expired.
    ///
    /// This wait (a quarantine) is needed when too few voting nodes are left to copy the data from.
    pub fn quarantined_nodes(&self) -> Vec<RecoveringNode> {
        self.members().quarantined_nodes()
    }

    /// Returns whether a recovering node might be missing valid leases. See
    /// `MembershipView::may_lack_leases`.
    pub fn may_lack_leases(&self, recovering: &RecoveringNode, now: Instant) -> bool {
        self.members().may_lack_leases(
            recovering.node,
            &recovering.recovery_id,
            self.since_epoch(now),
        )
    }

    /// Returns the wait after a clock step. See `MembershipView::clock_step_wait_ms`.
    pub fn clock_step_wait_ms(&self, step_ms: u64) -> u64 {
        self.members().clock_step_wait_ms(step_ms)
    }

    /// Returns the Unix time in microseconds above which a resumption must restart the tokens.
    pub fn resumption_time_us(&self, now: Instant) -> u64 {
        self.members().resumption_time_us(self.since_epoch(now))
    }

    /// Returns the base from which the quorum counter restarts, which is at least `least`.
    pub fn choose_token_base(&self, least: u64, now: Instant) -> u64 {
        let now = self.since_epoch(now);
        let mut members = self.members();
        let base = least.max(members.token_floor(now));
        members.on_token(base, now);
        base
    }

    /// Returns the wait before a token block is reserved. See `MembershipView::token_block_delay`.
    pub fn token_block_delay(&self, end: u64, now: Instant) -> Option<Duration> {
        self.members().token_block_delay(end, self.since_epoch(now))
    }

    /// Returns the previously used nodes that have resumed since `detector` was last passed.
    pub fn detect_resumptions(&self, detector: &mut ResumptionDetector) -> NodeSet {
        let members = self.members();
        let resumed = detector.observe(&members);
        if resumed.count() > 0 && members.data_loss_policy() == DataLossPolicy::Wait {
            self.has_ended_quarantine.store(true, Ordering::Relaxed);
        }
        resumed
    }

    /// Returns whether a node may have resumed since the last call.
    ///
    /// Under `resume`, that is any node that has begun to vote in a new incarnation or after a long
    /// clock step. This includes a resync, because a record does not show how its node has recovered.
    pub fn take_resumption(&self) -> bool {
        let members = self.members();
        let mut seen = self.seen_incarnations.lock();
        let mut has_changed = false;
        for node in members.quorum().members() {
            if let Some(vote) = members.vote(node) {
                let current = (vote.incarnations.get(node), members.last_long_clock_step());
                has_changed |= seen.insert(node, current) != Some(current);
            }
        }

        let has_ended_quarantine = self.has_ended_quarantine.swap(false, Ordering::Relaxed);
        has_ended_quarantine
            || (has_changed && members.data_loss_policy() == DataLossPolicy::Resume)
    }

    /// Returns the key prefixes to scan when recovering a node.
    ///
    /// These are this proxy's prefix, `own`, and the prefixes of other proxies.
    pub fn prefixes_to_recover(&self, own: &Arc<str>) -> Vec<Arc<str>> {
        self.members().prefixes_to_recover(own)
    }

    /// Returns the quorum to use when copying data from `sources` to a recovering node.
    ///
    /// See `MembershipView::resync_quorum`.
    pub fn resync_quorum(&self, sources: NodeSet) -> Option<Quorum> {
        self.members().resync_quorum(sources)
    }

    /// See `MembershipView::tolerates_evictions`.
    pub fn tolerates_evictions(&self) -> bool {
        self.members().tolerates_evictions()
    }

    /// See `MembershipView::are_recent_quorum`.
    pub fn are_recent_quorum(&self, voters: NodeSet) -> bool {
        self.members().are_recent_quorum(voters)
    }

    /// Records the progress of `node`'s recovery. `read` is the number of locks read from healthy
    /// nodes so far.
    pub fn on_progress(&self, node: NodeIndex, read: u64) {
        self.members().on_progress(node, read);
    }

    /// Returns the membership update that lets a recovered node vote again.
    ///
    /// Returns `None` if the recovery with the ID `recovery_id` is no longer the node's current
    /// recovery.
    pub fn admission(
        &self,
        node: NodeIndex,
        recovery_id: &str,
        block_end: Option<Arc<str>>,
    ) -> Option<MembershipRecordChange> {
        self.members().admission_change(node, recovery_id, block_end)
    }
}
