//! Thread-safe state that tracks which Redis nodes of one group may vote. The connections to all
//! nodes of the group share it.
//!
//! The rules are in `redlockd_engine::membership`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::fencing::TokenBlockEnd;
use redlockd_engine::keyspace::routing_table::RoutingTable;
use redlockd_engine::membership::{
    ClusterConfig, FencingCounterHandoff, MembershipProof, MembershipRecordChange, MembershipView,
    RecoveringNode, ResumptionDetector, ServedLockNames, SettingFlags, StoredSettings, VoteStatus,
};
use redlockd_engine::nodes::clock_step::ClockSample;
use redlockd_engine::nodes::node_identity::{
    ClusterId, DataLossPolicy, IdentityError, IdentityReading, IdentityUpdate, InUseEntry,
    StartOptions,
};
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::quorum::{NodeIndex, Quorum};
use redlockd_engine::voting::reply::Reply;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{Level, debug, info, warn};

use super::{BatchReplies, Operation, ServerInfo};
use distinct_servers::DistinctServers;
use routing::{RoutingTableListener, SharedRoutingTable};
use settings_in_use::SettingsInUse;

mod distinct_servers;
pub mod routing;
pub(super) mod settings_in_use;

/// This proxy's knowledge of which Redis nodes in one group may vote.
pub struct SharedMembershipState {
    members: Mutex<MembershipView>,
    servers: Mutex<DistinctServers>,
    /// The number of the incarnation in which [`Self::take_resumption`] last saw each node vote,
    /// and the latest long clock step at that time.
    seen_incarnations: Mutex<BTreeMap<NodeIndex, (u32, Option<u64>)>>,
    /// The phase of each node that the debug log last showed.
    logged_phases: Mutex<BTreeMap<NodeIndex, &'static str>>,
    epoch: Instant,
    /// The number of system suspends (such as a paused VM) that the proxy has detected on its own
    /// machine.
    ///
    /// It is cached outside the mutex because every acquire attempt reads it.
    suspend_count: AtomicU32,
    /// The result of [`MembershipView::quorum`] packed into an integer, cached because every
    /// operation reads it.
    quorum: AtomicU64,
    /// The `max_ttl` that an operator has set, in milliseconds, or zero if none is set. Cached
    /// because every request reads it.
    pinned_max_ttl_ms: AtomicU64,
    /// The result of [`MembershipView::tolerates_evictions`], cached because every call reads it.
    tolerates_evictions: AtomicBool,
    /// One signal per node, which triggers an immediate health check of that node.
    probe_requests: Vec<Notify>,
    /// The table that maps lock names to node groups, shared by all groups.
    ///
    /// `seen_route_changes` is the table's change count at the last sync.
    routing: OnceLock<Arc<SharedRoutingTable>>,
    seen_route_changes: AtomicU64,
    /// Whether this view writes no membership records, because the proxy uses other addresses.
    is_read_only: AtomicBool,
    checks_identity: AtomicBool,
}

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

impl SharedMembershipState {
    /// Creates the membership state for a group of nodes that have not been contacted yet. `seed`
    /// must be random.
    pub fn new(cluster: ClusterConfig, quorum: Quorum, now: Instant, seed: u64) -> Arc<Self> {
        let probe_requests = std::iter::repeat_with(Notify::new).take(quorum.nodes()).collect();
        let members = Mutex::new(MembershipView::new(cluster, quorum, seed));
        Arc::new(Self {
            members,
            servers: Mutex::default(),
            seen_incarnations: Mutex::default(),
            logged_phases: Mutex::default(),
            epoch: now,
            suspend_count: AtomicU32::new(0),
            quorum: AtomicU64::new(quorum.to_bits()),
            pinned_max_ttl_ms: AtomicU64::new(0),
            tolerates_evictions: AtomicBool::new(false),
            probe_requests,
            routing: OnceLock::new(),
            seen_route_changes: AtomicU64::new(0),
            is_read_only: AtomicBool::new(false),
            checks_identity: AtomicBool::new(false),
        })
    }

    fn members(&self) -> MutexGuard<'_, MembershipView> {
        self.members.lock()
    }

    /// Runs `change` on the membership state, and then refreshes the values cached outside the
    /// mutex.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut MembershipView) -> T) -> T {
        let mut members = self.members();
        let earlier_policy = members.data_loss_policy();
        let result = change(&mut members);
        self.publish(&mut members);

        let policy = members.data_loss_policy();
        if policy != earlier_policy {
            info!(policy = policy.as_str(), "applying the data loss policy that the nodes store");
        }
        result
    }

    /// Refreshes the values that are cached outside the mutex.
    ///
    /// If a cluster change must be sent to the nodes, also requests an immediate health check of
    /// each.
    fn publish(&self, members: &mut MembershipView) {
        self.suspend_count.store(members.suspend_count(), Ordering::Relaxed);
        self.quorum.store(members.quorum().to_bits(), Ordering::Relaxed);
        self.pinned_max_ttl_ms
            .store(members.pinned_max_ttl_ms().unwrap_or_default(), Ordering::Relaxed);
        self.tolerates_evictions.store(members.tolerates_evictions(), Ordering::Relaxed);
        if members.take_needs_broadcast() {
            self.call_all();
        }
        if tracing::enabled!(Level::DEBUG) {
            self.log_phase_changes(members);
        }
    }

    /// Logs each node whose phase differs from the last call. One node's reply can change the phase
    /// of any other.
    #[cold]
    fn log_phase_changes(&self, members: &MembershipView) {
        let mut logged = self.logged_phases.lock();
        for (node, name) in (0..self.probe_requests.len()).zip(members.node_names()) {
            let to = members.phase_name(node);
            let from = logged.insert(node, to).unwrap_or("unknown");
            if from != to {
                debug!(node = &**name, from, to, "node changed its phase");
            }
        }
    }

    /// Returns the quorum that new operations must reach. See [`MembershipView::quorum`].
    pub(crate) fn quorum(&self) -> Quorum {
        Quorum::from_bits(self.quorum.load(Ordering::Relaxed))
            .expect("the bits of a quorum are never zero")
    }

    /// Stops or resumes the updates of membership records from this view.
    ///
    /// A view is read-only until the proxy switches to its addresses, so that a rejected
    /// configuration changes no record. It is read-only again after the next switch, so that it
    /// cannot bring back a replaced server.
    #[doc(hidden)]
    pub fn set_read_only(&self, is_read_only: bool) {
        self.is_read_only.store(is_read_only, Ordering::Relaxed);
        self.call_all();
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    /// Returns the names of the configured nodes, in configuration order.
    pub(crate) fn node_names(&self) -> Vec<Arc<str>> {
        self.members().node_names().to_vec()
    }

    /// Applies the `nodes.failover_margin` setting. See [`MembershipView::set_failover_margin`].
    #[doc(hidden)]
    pub fn set_failover_margin(&self, margin: Duration) {
        self.members().set_failover_margin(margin);
    }

    /// Applies `options`. Call this before [`Self::check_identities`].
    #[doc(hidden)]
    pub fn set_start_options(&self, options: StartOptions) {
        self.members().set_start_options(options);
    }

    /// Makes the links check every server's identity. Call this before they run.
    ///
    /// `id` and `policy` are the configured values. `previous` is the state that this one is to
    /// replace after a reload, which makes this one read-only until the switch.
    #[doc(hidden)]
    pub fn check_identities(
        &self,
        id: Option<ClusterId>,
        policy: DataLossPolicy,
        previous: Option<&Self>,
    ) {
        self.checks_identity.store(true, Ordering::Relaxed);
        self.members().configure_identity(id, policy);
        if let Some(previous) = previous {
            self.members().inherit_identity(&previous.members());
            self.set_read_only(true);
        }
    }

    /// Returns whether this state reaches a server of the cluster that `previous` uses.
    pub(crate) fn continues(
        &self,
        previous: &Self,
        is_retry: bool,
        has_new_primary: impl Fn(NodeIndex) -> bool,
    ) -> bool {
        self.members().continues(&previous.members(), is_retry, has_new_primary)
    }

    /// Returns the lock key prefixes that proxies have registered on the nodes.
    pub(crate) fn stored_key_prefixes(&self) -> Vec<Arc<str>> {
        self.members().stored_key_prefixes()
    }

    /// Returns the key prefixes to scan when recovering a node.
    ///
    /// These are this proxy's prefix, `own`, and the prefixes of other proxies.
    pub(crate) fn prefixes_to_recover(&self, own: &Arc<str>) -> Vec<Arc<str>> {
        self.members().prefixes_to_recover(own)
    }

    /// Returns the quorum to use when copying data from `sources` to a recovering node.
    ///
    /// See [`MembershipView::resync_quorum`].
    pub(crate) fn resync_quorum(&self, sources: NodeSet) -> Option<Quorum> {
        self.members().resync_quorum(sources)
    }

    /// Returns the `max_ttl` that an operator has set, in milliseconds.
    pub(crate) fn pinned_max_ttl_ms(&self) -> Option<u64> {
        Some(self.pinned_max_ttl_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    /// Returns the settings that the nodes store, or `None` if no node stores membership data for
    /// this group.
    pub(crate) fn stored_settings(&self) -> Option<StoredSettings> {
        self.members().stored_settings()
    }

    /// Records which of the settings stored on the nodes are no longer used by any running proxy.
    pub(crate) fn on_unused_settings(&self, unused: SettingFlags) {
        self.update(|members| members.on_unused_settings(unused));
    }

    /// Converts `now` to the time scale of the membership view.
    pub(crate) fn since_epoch(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.epoch)
    }

    /// Records whether the counter server has never been used, which suggests that the cluster is
    /// new.
    pub fn on_counter(&self, untouched: bool) {
        self.update_bootstrap_state(|members| members.on_counter(untouched));
    }

    /// Applies `update` to the membership state.
    ///
    /// If the update settles whether the cluster is new, requests an immediate health check of all
    /// nodes.
    fn update_bootstrap_state(&self, update: impl FnOnce(&mut MembershipView)) {
        let mut members = self.members();
        let waited = members.may_be_new();
        update(&mut members);
        if waited && !members.may_be_new() {
            self.call_all();
        }
    }

    /// Returns the nodes that this proxy is recovering after data loss, with the next step for
    /// each.
    pub fn recovering_nodes(&self, now: Instant) -> Vec<RecoveringNode> {
        self.members().recovering_nodes(self.since_epoch(now))
    }

    /// Returns the recovering nodes that must wait until the leases they lost have expired.
    ///
    /// This wait (a quarantine) is needed when too few voting nodes are left to copy the data from.
    pub(crate) fn quarantined_nodes(&self) -> Vec<RecoveringNode> {
        self.members().quarantined_nodes()
    }

    /// Returns whether a recovering node might be missing valid leases. See
    /// [`MembershipView::may_lack_leases`].
    pub(crate) fn may_lack_leases(&self, recovering: &RecoveringNode, now: Instant) -> bool {
        self.members().may_lack_leases(recovering.node, &recovering.mark, self.since_epoch(now))
    }

    /// Returns the wait after a clock step. See [`MembershipView::clock_step_wait_ms`].
    pub(crate) fn clock_step_wait_ms(&self, step_ms: u64) -> u64 {
        self.members().clock_step_wait_ms(step_ms)
    }

    /// Returns the Unix time in microseconds above which a resumption must restart the tokens.
    pub(crate) fn resumption_time_us(&self, now: Instant) -> u64 {
        self.members().resumption_time_us(self.since_epoch(now))
    }

    /// Returns the base from which the quorum counter restarts, which is at least `least`.
    pub(crate) fn choose_token_base(&self, least: u64, now: Instant) -> u64 {
        let now = self.since_epoch(now);
        let mut members = self.members();
        let base = least.max(members.token_floor(now));
        members.on_token(base, now);
        base
    }

    /// Returns the wait before a token block is reserved. See [`MembershipView::token_block_delay`].
    pub(crate) fn token_block_delay(&self, end: u64, now: Instant) -> Option<Duration> {
        self.members().token_block_delay(end, self.since_epoch(now))
    }

    /// Returns the previously used nodes that have resumed since `detector` was last passed.
    pub(crate) fn detect_resumptions(&self, detector: &mut ResumptionDetector) -> NodeSet {
        detector.observe(&self.members())
    }

    /// Returns whether the policy is `resume`, and a node has begun to vote in a new incarnation or
    /// after a long clock step since the last call.
    ///
    /// This includes a resync, because a record does not show how its node has recovered.
    pub(crate) fn take_resumption(&self) -> bool {
        let members = self.members();
        let mut seen = self.seen_incarnations.lock();
        let mut has_changed = false;
        for node in members.quorum().members() {
            if let Some(vote) = members.vote(node) {
                let current = (vote.names.get(node), members.last_long_clock_step());
                has_changed |= seen.insert(node, current) != Some(current);
            }
        }
        has_changed && members.data_loss_policy() == DataLossPolicy::Resume
    }

    /// Starts copying the fencing token counters in preparation for adding or removing a node.
    ///
    /// The highest counter values are copied to a quorum of nodes.
    ///
    /// Returns `None` unless a pending change of the node list requires the copy. See
    /// [`MembershipView::begin_handoff`].
    pub(crate) fn begin_handoff(&self) -> Option<FencingCounterHandoff> {
        self.members().begin_handoff()
    }

    /// Records that the fencing token counters have been copied to a quorum of nodes. Nodes can now
    /// be added or removed.
    ///
    /// Also requests an immediate check of all nodes. See [`MembershipView::complete_handoff`].
    pub(crate) fn complete_handoff(&self, handoff: &FencingCounterHandoff) {
        self.members().complete_handoff(handoff);
        self.call_all();
    }

    /// Records the progress of `node`'s recovery. `read` is the number of locks read from healthy
    /// nodes so far.
    pub fn on_progress(&self, node: NodeIndex, read: u64) {
        self.members().on_progress(node, read);
    }

    /// Returns the membership update that lets a recovered node vote again.
    ///
    /// `mark` is the ID of the recovery. Returns `None` if that is no longer the node's current
    /// recovery.
    pub fn admission(
        &self,
        node: NodeIndex,
        mark: &str,
        lift: Option<Arc<str>>,
    ) -> Option<MembershipRecordChange> {
        self.members().admission_change(node, mark, lift)
    }

    /// Returns the highest reserved fencing token that any node has reported, as unparsed text.
    ///
    /// This is the end of the latest token block. Empty if there is none.
    pub fn latest_block(&self) -> Arc<str> {
        self.members().latest_block()
    }

    /// Requests an immediate health check of `node`.
    pub fn request_probe(&self, node: NodeIndex) {
        self.probe_requests[node].notify_one();
    }

    /// Keeps this node group's copy of the routing table in sync with the proxy-wide table,
    /// `routing`.
    ///
    /// Whichever table is newer replaces the other.
    pub fn attach_routing(self: &Arc<Self>, routing: &Arc<SharedRoutingTable>) {
        // Only the first call sets the table.
        let _ = self.routing.set(routing.clone());
        let this: Weak<Self> = Arc::downgrade(self);
        routing.subscribe(this);
    }

    /// Returns the number of nodes that store this routing table.
    pub fn count_with_routes(&self, routes: &RoutingTable) -> usize {
        self.members().count_nodes_with_routes(routes)
    }

    /// Builds a compare-and-swap that replaces the routing table `present` with `next`.
    ///
    /// Also returns the node that must run it first. See [`MembershipView::propose_routes`].
    pub fn proposal(
        &self,
        present: &RoutingTable,
        next: &Arc<RoutingTable>,
    ) -> Option<(NodeIndex, MembershipRecordChange)> {
        self.members().propose_routes(present, next)
    }

    /// Returns the longest time for which a lease granted by any proxy can stay valid.
    pub fn longest_lease(&self) -> Duration {
        self.members().quarantine()
    }

    /// Returns the lowest `max_ttl` setting stored on the nodes.
    ///
    /// Every proxy assumes that a lease can last at least this long.
    pub(crate) fn stored_max_ttl(&self) -> Duration {
        Duration::from_millis(self.members().longest_lease_ms())
    }

    /// Returns whether every node in the group has lost its data.
    ///
    /// That is the case if every node responds, is still recovering and has no routing table.
    pub(crate) fn has_lost_everything(&self) -> bool {
        self.members().has_lost_everything()
    }

    /// Records whether the routing table is missing from all other node groups.
    ///
    /// Only then is this group allowed to restore the table from the configuration. See
    /// [`MembershipView::on_other_groups`].
    pub(crate) fn on_other_groups(&self, have_no_table: bool) {
        self.members().on_other_groups(have_no_table);
    }

    fn sync_routes(&self, members: &mut MembershipView) {
        let Some(routing) = self.routing.get() else { return };
        if members.routes().is_later_than(&routing.current()) {
            routing.learn(members.routes());
        }
        let changes = routing.changes();
        if self.seen_route_changes.swap(changes, Ordering::Relaxed) != changes {
            members.learn_routes(&routing.current());
        }
    }
}

impl RoutingTableListener for SharedMembershipState {
    fn call_all(&self) {
        for request in &self.probe_requests {
            request.notify_one();
        }
    }
}

/// The decision on whether a node's replies in one batch count as votes.
#[derive(Clone, Debug)]
pub struct VoteEligibility {
    /// Evidence that the node was allowed to vote when it replied, or the reason why it was not.
    pub vote: Result<MembershipProof, VoteStatus>,
    /// The maximum lease TTL in milliseconds. Votes for a longer TTL are discarded.
    longest_ms: u64,
    /// Whether the cluster membership data stored on the node might need to be updated.
    pub is_unsettled: bool,
    /// Whether the proxy must resolve the node's hostname again and reconnect.
    pub must_reconnect: bool,
    /// The locks for which this node's votes count, or `None` for all locks.
    serves: Option<ServedLockNames>,
}

impl VoteEligibility {
    /// Creates a `VoteEligibility` that accepts every reply. Used for the counter server, which
    /// needs no membership checks.
    pub fn for_counter_server(replies: &BatchReplies) -> Self {
        let block_end = TokenBlockEnd::parse(&replies.block).map_or(0, |end| end.number);
        let vote = Ok(MembershipProof { block_end, ..MembershipProof::default() });
        Self {
            vote,
            longest_ms: u64::MAX,
            is_unsettled: false,
            must_reconnect: false,
            serves: None,
        }
    }

    /// Returns why the node's reply to `op` does not count as a vote, or `None` if it counts.
    ///
    /// `is_migrating` means that the lock is moving between node groups, so a second group must
    /// also grant it.
    pub(crate) fn rejection_of(&self, op: &Operation, is_migrating: bool) -> Option<&VoteStatus> {
        if let Err(status) = &self.vote {
            let needs_vote =
                op.granted_ttl().is_some() || matches!(op, Operation::RaiseBucket { .. });
            return if needs_vote { Some(status) } else { None };
        }

        let ttl = op.granted_ttl()?;
        if ttl.as_millis() > self.longest_ms {
            return Some(&VoteStatus::Raising);
        }
        if let Some(served) = &self.serves
            && !served.includes(op.key(), is_migrating)
        {
            return Some(&VoteStatus::Elsewhere);
        }
        None
    }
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

    /// Forgets the `run_id` of this node's last server.
    ///
    /// Another node can then connect to that server without being reported as a duplicate.
    pub(super) fn forget_server(&self) {
        self.membership.servers.lock().forget(self.node);
    }

    /// Runs `change` with the membership view and this node's index.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut MembershipView, NodeIndex) -> T) -> T {
        self.membership.update(|view| change(view, self.node))
    }

    /// Converts `now` to the time scale of the membership view.
    pub(super) fn elapsed(&self, now: Instant) -> Duration {
        self.membership.since_epoch(now)
    }

    pub(super) fn tolerates_evictions(&self) -> bool {
        self.membership.tolerates_evictions.load(Ordering::Relaxed)
    }

    pub(super) fn checks_identity(&self) -> bool {
        self.membership.checks_identity.load(Ordering::Relaxed)
    }

    pub(super) fn on_identity(
        &self,
        reading: &IdentityReading,
        sent: Instant,
    ) -> Result<(), IdentityError> {
        // Even if this server is refused, the node has left its previous one.
        self.membership.servers.lock().forget_if_changed(self.node, &reading.run_id);

        self.update(|view, node| {
            view.on_identity(node, reading, self.elapsed(sent))?;
            if view.revert_unwanted_rollout() {
                warn!(
                    "a rollout has stored `resume`, but this proxy relies on `wait`; restoring it"
                );
            }
            Ok(())
        })
    }

    pub(super) fn due_identity_update(&self, now: Instant) -> IdentityUpdate {
        let mut update =
            self.membership.members().due_identity_update(self.node, self.elapsed(now));
        if update.new.is_some() && self.membership.is_read_only() {
            update.new = None;
        }
        update
    }

    pub(super) fn due_rename(&self) -> Option<IdentityUpdate> {
        if self.membership.is_read_only() {
            return None;
        }
        self.membership.members().due_rename(self.node)
    }

    pub(super) fn own_in_use_entries(&self, probe_interval: Duration) -> Vec<InUseEntry> {
        match self.membership.is_read_only() {
            true => Vec::new(),
            false => self.membership.members().own_in_use_entries(probe_interval),
        }
    }

    /// Records the server's `repl-backlog-ttl` setting. See [`MembershipView::on_backlog_ttl`].
    pub(super) fn on_backlog_ttl(&self, backlog_ttl: Option<Duration>) {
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
                Reply::Replication(state) => members.on_replication(self.node, state.clone()),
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

        membership.sync_routes(&mut members);
        membership.publish(&mut members);
        if members.needs_clock_samples() && !needed_clock_samples {
            membership.call_all();
        }

        VoteEligibility {
            must_reconnect: vote.is_none() && members.must_reconnect(self.node, received),
            vote: vote.ok_or_else(|| members.vote_status(self.node, received)),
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

    pub(super) fn quorum(&self) -> Quorum {
        self.membership.quorum()
    }

    /// Returns the announcements of the stored settings on which this proxy relies.
    pub(super) fn settings_in_use(&self) -> SettingsInUse {
        if self.membership.is_read_only() {
            return SettingsInUse::default();
        }

        let view = self.membership.members();
        let mut announcements = view.own_announcements();
        // The policy is part of the identity.
        announcements.retain(|it| self.checks_identity() || !it.is_policy());
        SettingsInUse { announcements, incarnation: view.incarnation(self.node) }
    }

    pub(super) fn previous_quorum(&self) -> Option<Quorum> {
        self.membership.members().previous_quorum()
    }

    /// Returns whether any node of the group is still recovering.
    pub fn has_recovering_nodes(&self) -> bool {
        self.membership.members().has_unsettled_nodes()
    }

    /// Returns whether the proxy is still verifying that the cluster is new.
    ///
    /// The operator has asked to set up a new cluster, so the nodes must hold no fencing token
    /// counters from an earlier one.
    pub fn may_be_new(&self) -> bool {
        self.membership.members().may_be_new()
    }

    /// Records whether the node has never been used.
    ///
    /// A used node still stores fencing token counters from an earlier cluster.
    pub fn on_untouched(&self, untouched: bool) {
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

    pub(super) fn longest_lease(&self) -> Duration {
        self.membership.longest_lease()
    }

    /// Returns the lowest `max_ttl` that a node of the group stores.
    pub(super) fn stored_max_ttl(&self) -> Duration {
        self.membership.stored_max_ttl()
    }

    /// Records that the node has rejected a request because it stores a different routing table.
    pub(super) fn on_routing_mismatch(&self) {
        if let Some(routing) = self.membership.routing.get() {
            routing.on_mismatch();
        }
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
    pub async fn probe_requested(&self) {
        self.membership.probe_requests[self.node].notified().await;
    }

    /// Returns whether the node may vote, according to its latest reply.
    pub fn may_vote(&self) -> bool {
        let members = self.membership.members();
        members.votes_in(self.node, members.quorum())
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
