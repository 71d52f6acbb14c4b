//! Passes the events of one node's link to the membership state of its group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlockd_engine::membership::{
    LostReplica, MembershipRecordChange, MembershipView, ReplicaFlagAction, ReplicaProbe,
    ServerState, VoteStatus,
};
use redlockd_engine::nodes::clock_step::ClockSample;
use redlockd_engine::nodes::node_identity::{
    IdentityError, IdentityReading, IdentityUpdate, InUseEntry,
};
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::voting::reply::Reply;
use tokio::time::Instant;

use super::routing::RoutingTableListener;
use super::settings_in_use::SettingsInUse;
use super::{SharedMembershipState, VoteEligibility};
use crate::node::{BatchReplies, ServerInfo, ServerSettings};

/// The estimated offset and drift of a node's clock relative to the proxy's.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClockEstimate {
    /// The number of seconds by which the node's wall clock is ahead of the proxy's. For display
    /// only.
    pub offset: Option<f64>,
    /// The recent drift of the node's clock relative to the proxy's. 0.001 means that the node
    /// gains 1 ms per second.
    pub rate: Option<f64>,
}

/// One node's handle to the membership state of its group.
#[derive(Clone)]
pub struct MembershipHandle {
    membership: Arc<SharedMembershipState>,
    node: NodeIndex,
}

impl MembershipHandle {
    /// Creates the handle for `node`.
    pub fn new(membership: &Arc<SharedMembershipState>, node: NodeIndex) -> Self {
        Self { membership: membership.clone(), node }
    }

    /// Records a new connection to the node. If the same Redis server is configured twice, returns
    /// its other address.
    pub fn on_connected(
        &self,
        address: &Arc<str>,
        probe: &ServerInfo,
        now: Instant,
    ) -> Option<Arc<str>> {
        let duplicate = self.membership.servers.lock().register(self.node, address, &probe.run_id);
        if duplicate.is_none() {
            let now = self.membership.since_epoch(now);
            self.membership.members().on_connected(
                self.node,
                probe.run_id.clone(),
                probe.replication.clone(),
                now,
            );
        }
        duplicate
    }

    /// Applies the safety checks to a new connection. Call this before its first batch.
    pub(in crate::node) fn on_first_probe(
        &self,
        settings: &ServerSettings,
        state: &ServerState,
        sent: Instant,
    ) {
        self.update(|view, node| {
            view.on_settings(node, settings.append_only.is_none(), settings.eviction.clone());
            view.on_server_state(node, state, self.elapsed(sent));
        });
    }

    /// Forgets the `run_id` of this node's last server.
    ///
    /// Another node can then connect to that server without being reported as a duplicate.
    pub(in crate::node) fn forget_server(&self) {
        self.membership.servers.lock().forget(self.node);
    }

    /// Runs `change` with the membership view and this node's index.
    pub(in crate::node) fn update<T>(
        &self,
        change: impl FnOnce(&mut MembershipView, NodeIndex) -> T,
    ) -> T {
        self.membership.update(|view| change(view, self.node))
    }

    /// Converts `now` to the time scale of the membership view.
    pub(in crate::node) fn elapsed(&self, now: Instant) -> Duration {
        self.membership.since_epoch(now)
    }

    pub(in crate::node) fn tolerates_evictions(&self) -> bool {
        self.membership.tolerates_evictions.load(Ordering::Relaxed)
    }

    /// Returns the message of a [policy conflict](MembershipView::has_policy_conflict), if any.
    pub(in crate::node) fn policy_conflict(&self) -> Option<String> {
        let has_conflict = self.membership.has_policy_conflict.load(Ordering::Relaxed);
        has_conflict.then(|| self.membership.members().policy_conflict_message())
    }

    pub(in crate::node) fn checks_identity(&self) -> bool {
        self.membership.checks_identity.load(Ordering::Relaxed)
    }

    pub(in crate::node) fn on_identity(
        &self,
        reading: &IdentityReading,
        sent: Instant,
    ) -> Result<(), IdentityError> {
        // Even if this server is refused, the node has left its previous one.
        self.membership.servers.lock().forget_if_changed(self.node, &reading.run_id);

        self.update(|view, node| view.on_identity(node, reading, self.elapsed(sent)))
    }

    pub(in crate::node) fn due_identity_update(&self, now: Instant) -> IdentityUpdate {
        let mut update =
            self.membership.members().due_identity_update(self.node, self.elapsed(now));
        if update.new.is_some() && self.membership.is_read_only() {
            update.new = None;
        }
        update
    }

    pub(in crate::node) fn due_rename(&self) -> Option<IdentityUpdate> {
        if self.membership.is_read_only() {
            return None;
        }
        self.membership.members().due_rename(self.node)
    }

    pub(in crate::node) fn own_in_use_entries(&self, probe_interval: Duration) -> Vec<InUseEntry> {
        match self.membership.is_read_only() {
            true => Vec::new(),
            false => self.membership.members().own_in_use_entries(probe_interval),
        }
    }

    /// Records the server's `repl-backlog-ttl` setting. See [`MembershipView::on_backlog_ttl`].
    pub(in crate::node) fn on_backlog_ttl(&self, backlog_ttl: Option<Duration>) {
        self.membership.members().on_backlog_ttl(self.node, backlog_ttl);
    }

    /// Records whether the node is responding.
    pub fn on_reach(&self, is_reachable: bool, now: Instant) {
        self.membership.update(|members| match is_reachable {
            true => members.on_reachable(self.node),
            false => members.on_lost(self.node, self.membership.since_epoch(now)),
        });
    }

    /// Updates the node's membership and clock state from its replies to one batch. Returns whether
    /// those replies count as votes.
    pub fn on_batch(
        &self,
        replies: &BatchReplies,
        sent: Instant,
        received: Instant,
    ) -> VoteEligibility {
        let membership = &*self.membership;
        let sent = membership.since_epoch(sent);
        let received = membership.since_epoch(received);
        let mut members = membership.members();

        let needed_clock_samples = members.needs_clock_samples();
        for reply in &replies.replies {
            match reply {
                Reply::Replication(replication, state) => {
                    members.on_replication(self.node, replication.clone());
                    members.on_server_state(self.node, state, sent);
                }
                Reply::ReplicaFlag(flag) => members.on_replica_flag(self.node, flag, sent),
                Reply::Counted { number }
                | Reply::HandedOver { number: Some(number), .. }
                | Reply::Counters { base: number, .. } => members.on_token(*number, received),
                _ => {}
            }
        }

        // The replies count only if the node could vote in every round trip of the batch.
        let mut could_vote_earlier = true;
        for time in &replies.earlier {
            let sample = ClockSample { sent, received, node_us: time.micros };
            let vote = members.on_batch(self.node, &replies.record, &replies.block, sample);
            could_vote_earlier &= vote.is_some();
        }
        let sample = ClockSample { sent, received, node_us: replies.time.micros };
        let last_vote = members.on_batch(self.node, &replies.record, &replies.block, sample);
        let vote = if could_vote_earlier { last_vote } else { None };

        membership.routing.sync(&mut members);
        membership.publish(&mut members);
        if members.needs_clock_samples() && !needed_clock_samples {
            membership.call_all();
        }

        VoteEligibility {
            must_reconnect: vote.is_none() && members.must_reconnect(self.node, received),
            vote: vote.ok_or_else(|| members.refusal_status(self.node, received)),
            grant_refusal: members.hazard(self.node).map(VoteStatus::Unsafe),
            longest_ms: members.longest_lease_ms(),
            is_unsettled: members.is_unsettled(self.node),
            serves: members.served_names(self.node),
        }
    }

    /// Re-evaluates which nodes may vote. Called periodically, because the result also depends on
    /// elapsed time.
    pub fn review(&self) {
        self.membership.update(MembershipView::review);
    }

    pub(in crate::node) fn quorum(&self) -> Quorum {
        self.membership.quorum()
    }

    /// Returns the announcements of the stored settings on which this proxy relies.
    pub(in crate::node) fn settings_in_use(&self) -> SettingsInUse {
        if self.membership.is_read_only() {
            return SettingsInUse::default();
        }

        let view = self.membership.members();
        let mut announcements = view.own_announcements();
        // The policy is part of the identity.
        announcements.retain(|it| self.checks_identity() || !it.is_policy());
        SettingsInUse { announcements, incarnation: view.incarnation(self.node) }
    }

    pub(in crate::node) fn previous_quorum(&self) -> Option<Quorum> {
        self.membership.members().previous_quorum()
    }

    /// Returns whether any node of the group is still recovering.
    pub(crate) fn has_recovering_nodes(&self) -> bool {
        self.membership.members().has_unsettled_nodes()
    }

    /// Returns whether the proxy is still verifying that the cluster is new.
    ///
    /// The operator has asked to set up a new cluster, so the nodes must hold no fencing token
    /// counters from an earlier one.
    pub(crate) fn may_be_new(&self) -> bool {
        self.membership.members().may_be_new()
    }

    /// Records whether the node has never been used.
    ///
    /// A used node still stores fencing token counters from an earlier cluster.
    pub(crate) fn set_unused(&self, untouched: bool) {
        self.membership
            .update_bootstrap_state(|members| members.on_node_counters(self.node, untouched));
    }

    /// Returns the next update to the node's membership record, if one is due.
    ///
    /// `fresh` generates random bits for new IDs.
    pub fn due_change(
        &self,
        now: Instant,
        fresh: impl FnOnce() -> u128,
    ) -> Option<MembershipRecordChange> {
        if self.membership.is_read_only() {
            return None;
        }

        let mut members = self.membership.members();
        let change = members.due_change(self.node, self.membership.since_epoch(now), fresh)?;
        members.on_change(self.node, &change);
        Some(change)
    }

    pub(in crate::node) fn longest_lease(&self) -> Duration {
        self.membership.longest_lease()
    }

    pub(in crate::node) fn prefixes_to_recover(&self, own: &Arc<str>) -> Vec<Arc<str>> {
        self.membership.prefixes_to_recover(own)
    }

    /// Returns the lowest `max_ttl` that a node of the group stores.
    pub(in crate::node) fn stored_max_ttl(&self) -> Duration {
        self.membership.stored_max_ttl()
    }

    /// Records that the node has rejected a request because it stores a different routing table.
    pub(in crate::node) fn on_routing_mismatch(&self) {
        self.membership.routing.on_mismatch();
    }

    /// Returns how many system suspends (such as a paused VM) the proxy has detected on its own
    /// machine.
    pub fn suspend_count(&self) -> u32 {
        self.membership.suspend_count.load(Ordering::Relaxed)
    }

    /// Requests an immediate health check of the node.
    pub fn request_probe(&self) {
        self.membership.probe_requests[self.node].notify_one();
    }

    /// Waits until an immediate health check of the node is requested.
    pub(crate) async fn probe_requested(&self) {
        self.membership.probe_requests[self.node].notified().await;
    }

    /// Returns whether the node may vote, according to its latest reply.
    pub(crate) fn may_vote(&self) -> bool {
        let members = self.membership.members();
        members.votes_in(self.node, members.quorum()) && !members.may_be_old_primary(self.node)
    }

    /// See [`MembershipView::replica_probe`].
    pub(in crate::node) fn replica_probe(&self) -> Option<ReplicaProbe> {
        let mut probe = self.membership.members().replica_probe(self.node)?;
        if self.membership.is_read_only() && probe.action != ReplicaFlagAction::Refresh {
            probe.action = ReplicaFlagAction::Read;
        }
        Some(probe)
    }

    pub(in crate::node) fn lost_replica(&self) -> Option<LostReplica> {
        self.membership.members().lost_replica(self.node)
    }

    pub(crate) fn is_unsafe(&self) -> bool {
        self.membership.members().hazard(self.node).is_some()
    }

    pub(crate) fn has_been_safe(&self) -> bool {
        self.membership.members().has_been_safe(self.node)
    }

    /// Returns the node's vote status, including the reason if it cannot vote.
    pub fn vote_status(&self, now: Instant) -> VoteStatus {
        self.membership.members().vote_status(self.node, self.membership.since_epoch(now))
    }

    /// Returns the offset and drift of the node's clock. `wall_us` is the proxy's wall clock at
    /// `now`, as Unix time in microseconds.
    pub fn clock(&self, now: Instant, wall_us: u128) -> ClockEstimate {
        let members = self.membership.members();
        let clock = members.clock(self.node);
        let epoch_us = i128::try_from(wall_us).unwrap_or(i128::MAX)
            - i128::try_from(self.membership.since_epoch(now).as_micros()).unwrap_or_default();
        ClockEstimate {
            offset: clock.offset_us().map(|us| (us - epoch_us) as f64 / 1e6),
            rate: clock.rate(),
        }
    }
}
