//! Builds a proxy's router, coordinators and node links.
//!
//! The binary, the simulation, the paused tests and `make micro` all use this builder. Each passes
//! its own [`Env`] and [`Node`]s, and the last two turn off the periodic jobs.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::membership::{ClusterConfig, DEFAULT_FAILOVER_MARGIN, SafetyCheck};
use redlockd_engine::nodes::node_identity::{ClusterId, DataLossPolicy, StartOptions};
use redlockd_engine::quorum::Quorum;
use redlockd_redis::metrics::{NodeMetrics, Registry};
use redlockd_redis::node::Node;
use redlockd_redis::node::link::{LinkConfig, LinkObserver, NodeLink};
use redlockd_redis::node::membership::{MembershipHandle, SharedMembershipState};
use redlockd_redis::node::time_and_random::Env;
use tokio::runtime::Handle;

use super::{NodeGroup, NodeGroupRouter, WorkerConnections};
use crate::coordinator::health::node_observer::{NodeObserver, RequestMetricsObserver};
use crate::coordinator::node_recovery::NodeRecovery;
use crate::coordinator::proxy_state::ProxyState;
use crate::coordinator::token::block_allocator::TokenBlockAllocator;
use crate::coordinator::token::designated_counter::CounterServerClient;
use crate::coordinator::{Coordinator, CoordinatorSettings, FencingCounter};

/// A Redis connection or a periodic job of a node group.
///
/// The builder passes it to its caller inside the runtime of the thread that must run it. A group
/// contacts no server until its tasks run.
pub type GroupTask = BoxFuture<'static, ()>;

/// A Redis server, and the way to reach it.
pub struct Server {
    /// The address in metrics, logs and errors. It must not contain credentials.
    pub address: Arc<str>,
    /// The source of connections to the server.
    pub node: Box<dyn Node>,
    /// The timeouts and limits of those connections.
    pub link: LinkConfig,
}

/// The servers of one node group.
pub struct GroupServers {
    /// The lock nodes, in configuration order. Their number must be valid for [`Quorum::of`].
    pub nodes: Vec<Server>,
    /// The counter server, or `None` if a quorum of the lock nodes issues the fencing tokens.
    pub counter: Option<Server>,
}

/// The configuration of one node group.
pub struct GroupSettings<'a> {
    /// The settings that the proxy compares with the membership records.
    pub cluster: ClusterConfig,
    /// The function that creates the servers. Each thread calls it once.
    pub servers: Box<dyn Fn() -> GroupServers + Send + Sync + 'a>,
    /// `nodes.cluster_id`, or `None` if the proxy accepts the ID that the nodes store.
    pub cluster_id: Option<ClusterId>,
    /// `nodes.on_data_loss`.
    pub on_data_loss: DataLossPolicy,
    /// `nodes.failover_margin`.
    pub failover_margin: Duration,
    /// The safety checks that `allow_unsafe` lifts.
    pub lifted_checks: Vec<SafetyCheck>,
    /// The way in which the proxy was started.
    pub start_options: StartOptions,
    /// `limits.max_waiters_per_name`.
    pub max_waiters_per_name: usize,
    /// `limits.handover_limit`.
    pub handover_limit: u32,
    /// Whether the group recovers nodes, refreshes their identities and probes its counter server.
    /// A test that counts or times the operations of one request turns this off.
    pub runs_periodic_jobs: bool,
}

impl<'a> GroupSettings<'a> {
    /// Creates settings for a test or a benchmark, which enforce every safety check.
    pub fn new(
        cluster: ClusterConfig,
        servers: impl Fn() -> GroupServers + Send + Sync + 'a,
    ) -> Self {
        Self {
            cluster,
            servers: Box::new(servers),
            cluster_id: None,
            on_data_loss: DataLossPolicy::Wait,
            failover_margin: DEFAULT_FAILOVER_MARGIN,
            lifted_checks: Vec::new(),
            start_options: StartOptions::default(),
            max_waiters_per_name: 100,
            handover_limit: 16,
            runs_periodic_jobs: true,
        }
    }

    fn name(&self) -> Arc<str> {
        let name = &self.cluster.group.name;
        if name.is_empty() { DEFAULT_GROUP.into() } else { name.clone() }
    }
}

/// The environment in which a proxy runs.
#[derive(Clone)]
pub struct ProxyBuilder {
    env: Arc<dyn Env>,
    registry: Arc<Registry>,
    threads: Vec<Handle>,
}

impl ProxyBuilder {
    /// Creates a builder for a proxy that runs on the current runtime.
    pub fn new(env: Arc<dyn Env>, registry: Arc<Registry>) -> Self {
        Self { env, registry, threads: vec![Handle::current()] }
    }

    /// Gives each of `threads` its own coordinators and connections.
    pub fn with_threads(self, threads: Vec<Handle>) -> Self {
        Self { threads, ..self }
    }

    /// Returns the registry of the proxy's metrics.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Builds the proxy with the display name `name`. The first of `groups` is the default group.
    ///
    /// `spawn` receives each task with the index of its group. The caller must also run
    /// [`NodeGroupRouter::run_background_tasks`].
    pub fn build(
        &self,
        name: String,
        groups: &[GroupSettings<'_>],
        spawn: &mut dyn FnMut(usize, GroupTask),
    ) -> Arc<NodeGroupRouter> {
        let names = Vec::from_iter(groups.iter().map(GroupSettings::name));
        let metrics = self.registry.metrics_with_groups(&[], None, &names);
        let proxy = Arc::new(ProxyState::new(name, self.env.clone(), metrics));

        let mut all = Vec::with_capacity(groups.len());
        for (index, settings) in groups.iter().enumerate() {
            all.push(self.group(&proxy, settings, None, &mut |task| spawn(index, task)));
        }
        NodeGroupRouter::new(proxy, all, (*groups[0].cluster.group.initial_routes).clone())
    }

    /// Builds a group with new addresses, which [`NodeGroupRouter::replace_group`] can put in the
    /// place of `previous`.
    pub fn build_replacement(
        &self,
        previous: &NodeGroup,
        settings: &GroupSettings<'_>,
        spawn: &mut dyn FnMut(GroupTask),
    ) -> NodeGroup {
        self.group(previous.first().proxy(), settings, Some(previous), spawn)
    }

    fn group(
        &self,
        proxy: &Arc<ProxyState>,
        settings: &GroupSettings<'_>,
        previous: Option<&NodeGroup>,
        spawn: &mut dyn FnMut(GroupTask),
    ) -> NodeGroup {
        let mut workers = Vec::with_capacity(self.threads.len());
        for (index, thread) in self.threads.iter().enumerate() {
            let _runtime_guard = thread.enter();
            let previous = previous.map(|group| &group.workers[index]);
            workers.push(self.worker(proxy, settings, previous, index == 0, spawn));
        }
        NodeGroup { name: settings.name(), workers }
    }

    /// Builds the coordinator of one node group for the current thread, with its links.
    fn worker(
        &self,
        proxy: &Arc<ProxyState>,
        settings: &GroupSettings<'_>,
        previous: Option<&WorkerConnections>,
        is_first_thread: bool,
        spawn: &mut dyn FnMut(GroupTask),
    ) -> WorkerConnections {
        let (env, cluster) = (&self.env, &settings.cluster);
        let GroupServers { nodes, counter } = (settings.servers)();
        let quorum = Quorum::of(nodes.len()).expect("a group must have a valid number of nodes");
        let membership = self.membership(settings, quorum, previous);

        let addresses = Vec::from_iter(nodes.iter().map(|server| server.address.clone()));
        let counter_address = counter.as_ref().map(|server| &server.address);
        let metrics = Arc::new(self.registry.metrics(&addresses, counter_address));

        let link = |index, server: Server, metrics, membership| {
            let observer = observer(metrics, is_first_thread);
            let Server { address, node, link } = server;
            Arc::new(NodeLink::new(index, address, node, link, env.clone(), observer, membership))
        };
        let links = Vec::from_iter(nodes.into_iter().enumerate().map(|(index, server)| {
            let handle = MembershipHandle::new(&membership, index);
            link(index, server, metrics.node(index), Some(handle))
        }));

        let mut all_links = links.clone();
        let mut tasks = Vec::<GroupTask>::new();
        let counter = match counter.zip(metrics.fence()) {
            // The counter can share a server with a lock node, because its link does not vote.
            Some((server, server_metrics)) => {
                let counter_link = link(0, server, server_metrics, None);
                all_links.push(counter_link.clone());

                let client = CounterServerClient::new(
                    counter_link,
                    TokenBlockAllocator::new(links.clone(), quorum, env.clone()),
                    membership.clone(),
                    env.clone(),
                    metrics.clone(),
                );
                tasks.push(client.clone().run(cluster.bootstrap).boxed());
                FencingCounter::Designated(client)
            }
            None => {
                membership.on_counter(true);
                FencingCounter::Quorum
            }
        };

        let key_prefix = &cluster.group.key_prefix;
        let recovery = NodeRecovery::new(
            links.clone(),
            quorum,
            membership.clone(),
            env.clone(),
            cluster.counter,
            key_prefix,
        );
        tasks.push(recovery.run());
        if !settings.runs_periodic_jobs {
            tasks.clear();
        }

        let settings = CoordinatorSettings {
            quorum,
            key_prefix: key_prefix.to_string(),
            drift: cluster.drift,
            max_waiters_per_name: settings.max_waiters_per_name,
            handover_limit: settings.handover_limit,
        };
        let previous = previous.map(|previous| &*previous.coordinator);
        let coordinator = Coordinator::new(proxy, previous, settings, links, counter, metrics);
        for node in 0..quorum.nodes() {
            tasks.push(coordinator.clone().run_subscription(node).boxed());
        }

        for link in all_links {
            let stopped = coordinator.stopped();
            spawn(async move { link.run_until(stopped).await }.boxed());
        }
        for task in tasks {
            spawn(coordinator.until_stopped(task));
        }
        WorkerConnections { coordinator, membership }
    }

    fn membership(
        &self,
        settings: &GroupSettings<'_>,
        quorum: Quorum,
        previous: Option<&WorkerConnections>,
    ) -> Arc<SharedMembershipState> {
        let cluster = settings.cluster.clone();
        let state = SharedMembershipState::new(cluster, quorum, self.env.now(), self.env.random());
        state.set_failover_margin(settings.failover_margin);
        state.set_start_options(settings.start_options);

        let checks = SafetyCheck::ALL.into_iter();
        state.update(|view| view.enforce(checks.filter(|it| !settings.lifted_checks.contains(it))));

        if settings.runs_periodic_jobs {
            let previous = previous.map(|previous| &*previous.membership);
            state.check_identities(settings.cluster_id, settings.on_data_loss, previous);
        }
        state
    }
}

/// Returns the observer of a link. Only the first thread reports a server's state, because every
/// thread would log the same changes.
fn observer(metrics: NodeMetrics, is_first_thread: bool) -> Box<dyn LinkObserver> {
    if is_first_thread {
        Box::new(NodeObserver::new(metrics))
    } else {
        Box::new(RequestMetricsObserver(metrics))
    }
}
