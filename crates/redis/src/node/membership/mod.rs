//! Thread-safe state that tracks which Redis nodes of one group may vote. The connections to all
//! nodes of the group share it.
//!
//! The rules are in `redlockd_engine::membership`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::membership::{
    ClusterConfig, FencingCounterHandoff, MembershipView, SettingFlags, StoredSettings,
};
use redlockd_engine::nodes::node_identity::{ClusterId, DataLossPolicy, StartOptions};
use redlockd_engine::quorum::{NodeIndex, Quorum};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{Level, debug, error, info};

mod distinct_servers;
mod handle;
mod recovery;
pub mod routing;
mod routing_sync;
pub(super) mod settings_in_use;
mod vote_eligibility;

use distinct_servers::DistinctServers;
use routing::RoutingTableListener;
use routing_sync::RoutingSync;

pub use handle::{ClockEstimate, MembershipHandle};
pub use vote_eligibility::VoteEligibility;

/// The log target of phase changes. The documented filter `redlockd_cluster=debug` selects it.
const PHASE_LOG_TARGET: &str = "redlockd_cluster::node_phase";

/// This proxy's knowledge of which Redis nodes in one group may vote.
pub struct SharedMembershipState {
    members: Mutex<MembershipView>,
    servers: Mutex<DistinctServers>,
    /// The number of the incarnation in which [`Self::take_resumption`] last saw each node vote,
    /// and the latest long clock step at that time.
    seen_incarnations: Mutex<BTreeMap<NodeIndex, (u32, Option<u64>)>>,
    /// Whether a resumption under `wait` has been detected since [`Self::take_resumption`].
    has_ended_quarantine: AtomicBool,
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
    /// The result of [`MembershipView::has_policy_conflict`], cached because every grant reads it.
    has_policy_conflict: AtomicBool,
    /// The bits of the cluster ID, or zero if there is none. Cached because every response has it.
    cluster_id: AtomicU64,
    /// One signal per node, which triggers an immediate health check of that node.
    probe_requests: Vec<Notify>,
    routing: RoutingSync,
    /// Whether this view writes no membership records, because the proxy uses other addresses.
    is_read_only: AtomicBool,
    checks_identity: AtomicBool,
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
            has_ended_quarantine: AtomicBool::new(false),
            logged_phases: Mutex::default(),
            epoch: now,
            suspend_count: AtomicU32::new(0),
            quorum: AtomicU64::new(quorum.to_bits()),
            pinned_max_ttl_ms: AtomicU64::new(0),
            tolerates_evictions: AtomicBool::new(false),
            cluster_id: AtomicU64::new(0),
            has_policy_conflict: AtomicBool::new(false),
            probe_requests,
            routing: RoutingSync::default(),
            is_read_only: AtomicBool::new(false),
            checks_identity: AtomicBool::new(false),
        })
    }

    fn members(&self) -> MutexGuard<'_, MembershipView> {
        self.members.lock()
    }

    /// Runs `change` on the membership state, and then refreshes the values cached outside the
    /// mutex.
    pub fn update<T>(&self, change: impl FnOnce(&mut MembershipView) -> T) -> T {
        let mut members = self.members();
        let earlier_policy = members.data_loss_policy();
        let result = change(&mut members);
        self.publish(&mut members);

        let policy = members.data_loss_policy();
        let has_conflict = members.has_policy_conflict();
        let had_conflict = self.has_policy_conflict.swap(has_conflict, Ordering::Relaxed);
        if has_conflict && !had_conflict {
            error!("{}", members.policy_conflict_message());
        } else if policy != earlier_policy || has_conflict != had_conflict {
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
        self.cluster_id.store(members.cluster_id().map_or(0, ClusterId::bits), Ordering::Relaxed);
        if members.take_needs_broadcast() {
            self.call_all();
        }
        if tracing::enabled!(target: PHASE_LOG_TARGET, Level::DEBUG) {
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
                debug!(target: PHASE_LOG_TARGET, node = &**name, from, to, "node changed its phase");
            }
        }
    }

    /// Returns the cluster's ID, or `None` until it is known.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        let bits = self.cluster_id.load(Ordering::Relaxed);
        (bits != 0).then(|| ClusterId::new(bits))
    }

    /// Returns the quorum that new operations must reach. See [`MembershipView::quorum`].
    pub fn quorum(&self) -> Quorum {
        Quorum::from_bits(self.quorum.load(Ordering::Relaxed))
            .expect("the bits of a quorum are never zero")
    }

    /// Stops or resumes the updates of membership records from this view.
    ///
    /// A view is read-only until the proxy switches to its addresses, so that a rejected
    /// configuration changes no record. It is read-only again after the next switch, so that it
    /// cannot bring back a replaced server.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.is_read_only.store(is_read_only, Ordering::Relaxed);
        self.call_all();
    }

    /// Returns whether this view writes no membership records.
    pub fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    /// Returns the names of the configured nodes, in configuration order.
    pub fn node_names(&self) -> Vec<Arc<str>> {
        self.members().node_names().to_vec()
    }

    /// Applies the `nodes.failover_margin` setting. See [`MembershipView::set_failover_margin`].
    pub fn set_failover_margin(&self, margin: Duration) {
        self.members().set_failover_margin(margin);
    }

    /// Applies `options`. Call this before [`Self::check_identities`].
    pub fn set_start_options(&self, options: StartOptions) {
        self.members().set_start_options(options);
    }

    /// Makes the links check every server's identity. Call this before they run.
    ///
    /// `id` and `policy` are the configured values. `previous` is the state that this one is to
    /// replace after a reload, which makes this one read-only until the switch.
    pub fn check_identities(
        &self,
        id: Option<ClusterId>,
        policy: DataLossPolicy,
        previous: Option<&Self>,
    ) {
        self.checks_identity.store(true, Ordering::Relaxed);
        self.members().configure_identity(id, policy);
        if let Some(previous) = previous {
            self.update(|view| view.inherit_identity(&previous.members()));
            self.set_read_only(true);
        }
    }

    /// Returns whether this state reaches a server of the cluster that `previous` uses.
    pub fn continues(
        &self,
        previous: &Self,
        is_retry: bool,
        has_new_primary: impl Fn(NodeIndex) -> bool,
    ) -> bool {
        self.members().continues(&previous.members(), is_retry, has_new_primary)
    }

    /// Returns the lock key prefixes that proxies have registered on the nodes.
    pub fn stored_key_prefixes(&self) -> Vec<Arc<str>> {
        self.members().stored_key_prefixes()
    }

    /// Returns the `max_ttl` that an operator has set, in milliseconds.
    pub fn pinned_max_ttl_ms(&self) -> Option<u64> {
        Some(self.pinned_max_ttl_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    /// Returns the settings that the nodes store, or `None` if no node stores membership data for
    /// this group.
    pub fn stored_settings(&self) -> Option<StoredSettings> {
        self.members().stored_settings()
    }

    /// Records which of the settings stored on the nodes are no longer used by any running proxy.
    pub fn on_unused_settings(&self, unused: SettingFlags) {
        self.update(|members| members.on_unused_settings(unused));
    }

    /// Converts `now` to the time scale of the membership view.
    pub fn since_epoch(&self, now: Instant) -> Duration {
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

    /// Starts copying the fencing token counters in preparation for adding or removing a node.
    ///
    /// The highest counter values are copied to a quorum of nodes.
    ///
    /// Returns `None` unless a pending change of the node list requires the copy. See
    /// [`MembershipView::begin_handoff`].
    pub fn begin_handoff(&self) -> Option<FencingCounterHandoff> {
        self.members().begin_handoff()
    }

    /// Records that the fencing token counters have been copied to a quorum of nodes. Nodes can now
    /// be added or removed.
    ///
    /// Also requests an immediate check of all nodes. See [`MembershipView::complete_handoff`].
    pub fn complete_handoff(&self, handoff: &FencingCounterHandoff) {
        self.members().complete_handoff(handoff);
        self.call_all();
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

    /// Returns the longest time for which a lease granted by any proxy can stay valid.
    pub fn longest_lease(&self) -> Duration {
        self.members().quarantine()
    }

    /// Returns the lowest `max_ttl` setting stored on the nodes.
    ///
    /// Every proxy assumes that a lease can last at least this long.
    pub fn stored_max_ttl(&self) -> Duration {
        Duration::from_millis(self.members().longest_lease_ms())
    }
}

impl RoutingTableListener for SharedMembershipState {
    fn call_all(&self) {
        for request in &self.probe_requests {
            request.notify_one();
        }
    }
}
