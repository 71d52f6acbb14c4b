//! Routes requests to the groups of nodes behind one proxy. See
//! `docs/design/protocol/groups.md`, "Routing table".
//!
//! A group is a set of Redis nodes that form quorums together. A [`Coordinator`] runs the locking
//! protocol on one group, and each group has one per worker thread.
//!
//! [`builder`] creates the router and its groups, and `background` runs their periodic jobs.
//!
//! `lock_routing` routes acquires and reads, `lease_routing` routes operations on granted leases,
//! and `scatter_gather` and `watch` merge results from several groups. [`prefix_migration`],
//! `migration_driver` and `dual_write` move a prefix to another group. `long_holds` maintains lock
//! keys that outlive their lease. `stored_settings` and `routing_table_restore` write the settings
//! and the routing table that the nodes store. `quarantine_end` ends a quarantine for an operator.
//! `lease_events` records what happens to leases.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlockd_engine::keyspace::routing_table::{DEFAULT_GROUP, PrefixPlacement, RoutingTable};
use redlockd_engine::lease::LockName;
use redlockd_engine::lease::validity::DriftFactor;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_redis::metrics::Metrics;
use redlockd_redis::node::membership::routing::SharedRoutingTable;
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::coordinator::client_activity::ClientActivity;
use crate::coordinator::proxy_state::ProxyState;
use crate::coordinator::{Coordinator, NoQuorum, Outage, OutageCause, ReadinessCheck};

mod address_reload;
mod background;
pub mod builder;
mod dual_write;
pub mod hold_change;
mod lease_events;
mod lease_routing;
mod lock_routing;
mod long_holds;
mod migration_driver;
mod node_group;
pub mod prefix_migration;
mod quarantine_end;
mod routing_table_restore;
mod scatter_gather;
mod stored_settings;
mod watch;

pub use address_reload::AddressChangeError;
use address_reload::GroupVersions;
pub use background::HoldRepair;
pub use node_group::{NodeGroup, WorkerConnections};
pub use quarantine_end::QuarantineEndError;
pub use watch::MultiGroupWatch;

/// How long to retry a request that fails because the routing table is changing.
const REROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// All node groups of a proxy, with the routing table that assigns lock names to them.
pub struct NodeGroupRouter {
    proxy: Arc<ProxyState>,
    /// All groups, with the default group first.
    all: Vec<GroupVersions>,
    routing: Arc<SharedRoutingTable>,
    /// The prefix routes from this proxy's configuration file.
    configured: RoutingTable,
    /// The routing table's last observed change count, and when this proxy first saw it.
    ///
    /// Used to estimate the table's age.
    table_observed: Mutex<(u64, Instant)>,
    /// The error of the last attempt to copy the long holds of a migration, if it failed.
    last_hold_error: Mutex<Option<NodeErrorKind>>,
    /// The reason why the proxy has rejected its configuration file, if it has.
    rejected_config: Mutex<Option<String>>,
}

impl NodeGroupRouter {
    /// Creates the router. `all` must contain at least one group, with the default group first.
    fn new(proxy: Arc<ProxyState>, all: Vec<NodeGroup>, configured: RoutingTable) -> Arc<Self> {
        assert!(!all.is_empty(), "the default group is required");
        let routing = Arc::new(SharedRoutingTable::default());
        for group in &all {
            group.attach_routing(&routing);
        }

        let table_observed = Mutex::new((0, proxy.env.now()));
        let all = all.into_iter().map(GroupVersions::new).collect();
        Arc::new(Self {
            proxy,
            all,
            routing,
            configured,
            table_observed,
            last_hold_error: Mutex::default(),
            rejected_config: Mutex::default(),
        })
    }

    /// Returns all groups, with the default group first.
    pub fn iter(&self) -> impl Iterator<Item = &NodeGroup> {
        self.all.iter().map(GroupVersions::current)
    }

    fn default_group(&self) -> &NodeGroup {
        self.all[0].current()
    }

    fn coordinators(&self) -> impl Iterator<Item = &Arc<Coordinator>> {
        self.iter().flat_map(NodeGroup::coordinators)
    }

    /// Returns the group that serves the lock `name`. Until the routing table first changes, the
    /// default group serves every name.
    fn group_for(&self, name: &LockName) -> Result<&NodeGroup, NoQuorum> {
        if self.routing.changes() == 0 {
            return Ok(self.default_group());
        }

        let routes = self.routing.current();
        let group = routes.place(name.as_str()).map_or(DEFAULT_GROUP, |place| place.group());
        self.group_named(group)
    }

    /// Returns whether `group` serves the lock `name`. Used to ignore keys that remain in a group
    /// after their locks have moved to another.
    fn group_serves(&self, group: &str, name: &LockName) -> bool {
        self.group_for(name).is_ok_and(|found| *found.name == *group)
    }

    /// Returns the coordinator that handles the lock `name`, in the group that serves it.
    fn coordinator_for(&self, name: &LockName) -> Result<&Arc<Coordinator>, NoQuorum> {
        Ok(self.group_for(name)?.shard_for(name))
    }

    /// Returns the coordinator that records and reports the lock `name`. That is the first one if
    /// this proxy lacks the lock's group.
    fn reporter_for(&self, name: &LockName) -> &Arc<Coordinator> {
        self.coordinator_for(name).unwrap_or_else(|_| self.default_group().first())
    }

    fn group_named(&self, name: &str) -> Result<&NodeGroup, NoQuorum> {
        self.iter().find(|group| *group.name == *name).ok_or_else(|| unknown_group_error(name))
    }

    /// Returns an error message if a configured prefix is missing from the nodes' routing table.
    ///
    /// No lock is granted under such a prefix, because the nodes might have lost a table that other
    /// proxies still use.
    fn routing_mismatch(&self, (prefix, place): (&Arc<str>, &PrefixPlacement)) -> Option<String> {
        if self.routing.current().has_prefix(prefix) {
            return None;
        }
        Some(format!(
            "the configuration assigns prefix {prefix:?} to group {place}, but the routing \
             table on the nodes lacks this prefix; to grant locks under it, run `redlockd \
             groups move {prefix:?} {place}`"
        ))
    }

    /// Returns the tracker of recently active clients.
    pub fn client_activity(&self) -> &Arc<ClientActivity> {
        &self.proxy.client_activity
    }

    /// Returns the current monotonic time, for example to timestamp an incoming request.
    pub fn now(&self) -> Instant {
        self.proxy.env.now()
    }

    /// Returns the source of time and randomness.
    pub fn env(&self) -> &Arc<dyn Env> {
        &self.proxy.env
    }

    /// Returns the assumed upper bound on clock drift.
    pub fn drift(&self) -> DriftFactor {
        self.default_group().first().drift()
    }

    /// Sleeps until `deadline`, or forever if it is `None`.
    pub async fn deadline(&self, deadline: Option<Instant>) {
        match deadline {
            Some(deadline) => self.env().sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    /// Returns the proxy's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.proxy.metrics
    }

    /// Returns this proxy's random ID, which changes with each start.
    pub fn proxy_id(&self) -> &str {
        &self.proxy.id
    }

    /// Returns this proxy's display name.
    pub fn name(&self) -> &str {
        &self.proxy.name
    }

    /// Returns how many system suspends (such as a paused VM) the proxy has detected on its own
    /// machine, summed over all coordinators.
    pub fn suspend_count(&self) -> u32 {
        // Replaced coordinators count too, because callers take any change for a suspend.
        let coordinators =
            self.all.iter().flat_map(GroupVersions::all).flat_map(NodeGroup::coordinators);
        coordinators.map(|coordinator| coordinator.suspend_count()).sum()
    }

    /// Checks that at least one group has no [problems](Self::group_problems), and otherwise
    /// returns the problems of all groups.
    ///
    /// One healthy group is enough, because another proxy would not help callers of a failed group.
    pub fn ready(&self) -> Result<(), Vec<String>> {
        self.check_readiness(ReadinessCheck::GRANTS_LOCKS)
    }

    /// Checks the groups like [`Self::ready`], but ignores the outages in `check`.
    pub fn check_readiness(&self, check: ReadinessCheck) -> Result<(), Vec<String>> {
        let outages = Vec::from_iter(self.iter().map(|group| self.outages(group, check)));
        if outages.iter().any(Vec::is_empty) {
            return Ok(());
        }
        Err(Outage::all_reasons(&outages.concat()))
    }

    /// Returns the group that can lose the fewest nodes before it loses its quorum.
    pub fn weakest(&self) -> &NodeGroup {
        self.iter()
            .min_by_key(|group| group.voting() as i64 - group.quorum().size() as i64)
            .unwrap_or(self.default_group())
    }

    /// Returns the reasons why `group` cannot grant some or all of its locks. Empty if it is
    /// healthy.
    pub fn group_problems(&self, group: &NodeGroup) -> Vec<String> {
        Outage::all_reasons(&self.outages(group, ReadinessCheck::GRANTS_LOCKS))
    }

    /// Returns the outages of `group`, except those that `check` ignores.
    pub fn outages(&self, group: &NodeGroup, check: ReadinessCheck) -> Vec<Outage> {
        let mut by_thread = group.coordinators().map(|coordinator| coordinator.outages(check));
        let mut outages = by_thread.find(|outages| !outages.is_empty()).unwrap_or_default();

        let ours = self.configured.iter().filter(|(_, place)| place.involves(&group.name));
        for mismatch in ours.filter_map(|entry| self.routing_mismatch(entry)) {
            outages.push(group.first().outage(OutageCause::UnroutedPrefix, mismatch));
        }
        outages
    }

    /// Returns the name and the problems of each group that has any.
    pub fn problems(&self) -> Vec<(&Arc<str>, Vec<String>)> {
        self.iter()
            .map(|group| (&group.name, self.group_problems(group)))
            .filter(|(_, reasons)| !reasons.is_empty())
            .collect()
    }

    /// Updates the gauges for a metrics scrape.
    pub fn observe(&self) {
        self.metrics().margins(self.iter().map(|group| (&*group.name, group.observe())));
        for group in self.iter() {
            self.metrics().group_nodes(&group.name, group.quorum().listed());
        }

        let prefixes = self.metrics().prefixes();
        if !prefixes.is_empty() {
            let queues = Vec::from_iter(self.coordinators().flat_map(|it| it.wait_queue_lengths()));
            let named =
                queues.iter().map(|(key, n)| (key.subtree_root().unwrap_or(key.as_str()), *n));
            prefixes.set_waiters(named);
        }
    }

    /// Returns whether any thread has found, since the last call, that a node may have resumed
    /// without its locks.
    ///
    /// A thread reports that only once it has a quorum, which a renewal needs.
    pub fn take_resumption(&self) -> bool {
        let mut has_resumed = false;
        for shard in self.iter().flat_map(|group| &group.workers) {
            if shard.coordinator.quorum().reached(shard.coordinator.voting()) {
                has_resumed |= shard.membership.take_resumption();
            }
        }
        has_resumed
    }

    /// Fails the readiness check ahead of a shutdown. Requests are still served.
    pub fn announce_shutdown(&self) {
        self.proxy.announce_shutdown();
    }

    /// Starts draining: new acquires and current waiters fail with `AcquireError::Draining`.
    pub fn drain(&self) {
        self.proxy.draining.cancel();
    }

    /// Waits until the proxy starts draining.
    pub async fn draining(&self) {
        self.proxy.draining.cancelled().await;
    }

    /// Returns whether the proxy is draining.
    pub fn is_draining(&self) -> bool {
        self.proxy.draining.is_cancelled()
    }

    /// Returns an owned future that completes when the proxy starts draining.
    pub fn draining_owned(&self) -> WaitForCancellationFutureOwned {
        self.proxy.draining.clone().cancelled_owned()
    }

    /// Waits until all attempts have finished and every reachable node has processed its queued
    /// operations.
    pub async fn drained(&self) {
        for coordinator in self.coordinators() {
            coordinator.drained().await;
        }
    }

    /// Waits briefly for the routing table to change.
    ///
    /// `changes` is the table's last known change count. The wait ends after 100 ms or at `until`,
    /// whichever comes first.
    async fn wait_for_routing_change(&self, changes: u64, until: Instant) {
        let env = self.env();
        tokio::select! {
            biased;
            () = self.routing.changed_since(changes) => {}
            () = env.sleep_until(until.min(env.now() + Duration::from_millis(100))) => {}
        }
    }
}

/// Returns the error for a lock that the routing table assigns to a group which this proxy does not
/// have in its configuration.
fn unknown_group_error(group: &str) -> NoQuorum {
    let message = "the routing table assigns the lock to a group that is not configured on this \
        proxy; add that group to the proxy's configuration";
    group_error(group, message.to_owned())
}

/// Returns a `NoQuorum` error that is caused by `group` as a whole.
fn group_error(group: &str, message: String) -> NoQuorum {
    NoQuorum::no_group(format!("group {group}"), message)
}

/// Returns a `NoQuorum` error that is caused by routing and not by any node.
fn routing_error(message: String) -> NoQuorum {
    NoQuorum::no_group("groups", message)
}
