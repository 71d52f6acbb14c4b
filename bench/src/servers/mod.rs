//! Manages the servers under test: Redis lock nodes, the token counter and proxies.
//!
//! Servers that the load generator starts are killed when it exits, even if it crashes.
//!
//! - [`proxy`] and [`etcd`] start those servers.
//! - [`redis_admin`] queries Redis directly, with the credentials in [`redis_access`].
//! - [`redis_cluster`] manages a Redis Cluster whose slots are the lock nodes.
//! - [`fault`] stops, kills or slows Redis nodes.
//! - [`process_stats`] reads the servers' resource use, and [`machine`] describes the host.
//! - [`external`] validates external servers that the user specifies. [`survey`] reads their
//!   state, and [`cleanup`] restores it. [`lock_log`] records the locks that a run uses on them.
//! - `redlockd::dev::process` ties child processes and directories to the lifetime of this process.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::{join_all, try_join_all};
use nix::unistd::Pid;
use redlockd::config::{KEYS, Layers, Origin};
use redlockd::dev::{self, Cluster, Server};
use redlockd_cli::platform::is_running;

use crate::transport::ServerAddress;
use crate::{Error, output};

mod cleanup;
pub mod delay_relay;
pub mod etcd;
pub mod external;
pub mod fault;
pub mod lock_log;
pub mod machine;
mod platform;
mod ports;
pub mod process_stats;
pub mod proxy;
pub mod redis_access;
pub mod redis_admin;
pub mod redis_cluster;
mod survey;

use cleanup::{Cleanup, KEY_PREFIX_SUFFIX};
use delay_relay::DelayRelay;
use external::ExternalServerArgs;
use lock_log::LockLog;
use process_stats::{ServerKind, ServerProcess};
use proxy::{ProxyLauncher, ProxyProcess};
use redis_access::RedisAccess;
use redis_admin::{QUERY_TIMEOUT, RedisAdminClient, RedisSnapshot};
use redis_cluster::BenchCluster;
use redis_cluster::local::{ClusterLayout, LocalCluster};
use survey::{NodeLocation, Survey};

/// The number of Redis lock nodes that `load` starts by default.
pub const DEFAULT_NODE_COUNT: u8 = 3;

/// The maximum time to wait for a server to become ready.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum time for lock keys to disappear after their release. A release returns once a quorum
/// has replied, so other nodes can lag. Must be below the lock TTL, or expiry would hide leaked
/// keys.
const KEY_CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The command-line options for the temporary proxies and Redis servers.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Temporary servers")]
pub struct ServersArgs {
    /// Path of the redlockd executable to measure [default: redlockd in this program's directory]
    #[arg(long, value_name = "PROGRAM")]
    redlockd: Option<PathBuf>,
    /// Path of the Redis server executable [default: redis-server or valkey-server on PATH]
    #[arg(long, value_name = "PROGRAM")]
    redis_server: Option<PathBuf>,
    /// Pass the arguments after `--` to `redlockd serve`, such as `--metrics-listen ADDRESS` to
    /// let Prometheus scrape the temporary proxy
    #[arg(last = true, value_name = "SERVE_ARGS")]
    pub serve: Vec<String>,
    /// Issue fencing tokens from a quorum of the lock nodes instead of a separate Redis server
    #[arg(long)]
    pub quorum_counter: bool,
}

impl ServersArgs {
    /// Returns the settings in the `serve` arguments and in their configuration file.
    ///
    /// Ignores unknown flags, because `--redlockd` can select another version.
    pub fn serve_settings(&self) -> Layers {
        let mut settings = Layers::default();
        if let Some(file) = self.serve_flag("config") {
            settings.add_file(Path::new(file));
        }

        for key in KEYS.iter() {
            if let Some(flag) = key.flag()
                && let Some(value) = self.serve_flag(&flag)
            {
                settings.set(key.path, value.to_owned(), Origin::Flag(flag));
            }
        }
        settings
    }

    /// Returns the value of the flag `--name` in the `serve` arguments.
    pub fn serve_flag(&self, name: &str) -> Option<&str> {
        proxy::find_flag(&self.serve, name)
    }

    /// Returns the path of the redlockd executable to measure.
    pub fn program(&self) -> Result<PathBuf, Error> {
        match &self.redlockd {
            Some(program) => Ok(program.clone()),
            None => Ok(std::env::current_exe()?.with_file_name("redlockd")),
        }
    }
}

/// The number of lock nodes and proxies to start.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    pub nodes: u8,
    pub proxies: usize,
}

impl ClusterSize {
    /// The size of the main deployment.
    pub const MAIN: Self = Self { nodes: DEFAULT_NODE_COUNT, proxies: 1 };
    /// The size for which the quorum counter's goals and the reference CPU time are defined.
    pub const FIVE_NODES: Self = Self { nodes: 5, proxies: 1 };
}

/// The number of nodes that were checked for leftover keys, and of the keys found.
pub struct KeyScan {
    pub nodes: u64,
    pub keys: u64,
}

/// The proxies and Redis servers that a benchmark runs against, either temporary or external.
pub struct BenchServers {
    /// The temporary proxies. Declared first so that they stop before Redis and log no connection
    /// errors.
    proxies: Vec<ProxyProcess>,
    /// The relays that delay the traffic to the Redis servers. Usually empty.
    _relays: Vec<DelayRelay>,
    /// The temporary plain Redis servers, or `None` if other servers are used.
    cluster: Option<Cluster>,
    /// The Redis Cluster, or `None` if the nodes are plain servers.
    redis_cluster: Option<BenchCluster>,
    external_proxies: Vec<ServerAddress>,
    /// The state of the external nodes before the run, or `None` for temporary ones.
    survey: Option<Survey>,
    /// The guard for external nodes that this run bootstraps. Declared after the proxies, which
    /// must stop first.
    cleanup: Option<Cleanup>,
    /// The locks that the run has used on external nodes.
    lock_log: Arc<LockLog>,
    node_access: RedisAccess,
    counter_access: RedisAccess,
    launcher: ProxyLauncher,
    key_prefix: String,
}

impl BenchServers {
    fn new(launcher: ProxyLauncher) -> Self {
        Self {
            proxies: vec![],
            _relays: vec![],
            cluster: None,
            redis_cluster: None,
            external_proxies: vec![],
            survey: None,
            cleanup: None,
            lock_log: Arc::default(),
            node_access: RedisAccess::default(),
            counter_access: RedisAccess::default(),
            launcher,
            key_prefix: "lock:".to_owned(),
        }
    }

    /// Starts temporary Redis servers and proxies. Must be called from the main thread; see
    /// [`dev::start`].
    pub fn start(args: &ServersArgs, size: ClusterSize) -> Result<Self, Error> {
        Self::start_at(args, size, &[])
    }

    /// Starts one proxy, and one node for each of `round_trips`, which a relay adds to its requests.
    /// A counter server is as far away as the first node.
    pub fn start_distant(args: &ServersArgs, round_trips: &[Duration]) -> Result<Self, Error> {
        let size = ClusterSize { nodes: round_trips.len().try_into()?, proxies: 1 };
        Self::start_at(args, size, round_trips)
    }

    fn start_at(
        args: &ServersArgs,
        size: ClusterSize,
        round_trips: &[Duration],
    ) -> Result<Self, Error> {
        let cluster = dev::start(size.nodes, !args.quorum_counter, args.redis_server.as_deref())?;
        let mut relays = Vec::new();
        let mut round_trips = round_trips.iter().cycle();
        let mut url = |server: &Server| delayed_url(server, round_trips.next(), &mut relays);

        let launcher = ProxyLauncher {
            program: args.program()?,
            nodes: cluster.nodes.iter().map(&mut url).collect::<Result<_, _>>()?,
            bootstraps: true,
            fencing_url: cluster.fence.as_ref().map(url).transpose()?,
            serve: args.serve.clone(),
        };

        let proxies = (0..size.proxies).map(|_| launcher.start()).collect::<Result<_, _>>()?;
        Ok(Self { proxies, _relays: relays, cluster: Some(cluster), ..Self::new(launcher) })
    }

    /// Starts a temporary Redis Cluster and proxies with the quorum counter. Must be called from
    /// the main thread.
    pub fn start_redis_cluster(
        args: &ServersArgs,
        layout: ClusterLayout,
        proxies: usize,
    ) -> Result<Self, Error> {
        let local = LocalCluster::start(args.redis_server.as_deref(), layout)?;
        let launcher = ProxyLauncher {
            program: args.program()?,
            nodes: vec![local.url().to_owned()],
            bootstraps: true,
            fencing_url: None,
            serve: args.serve.clone(),
        };

        Ok(Self {
            proxies: (0..proxies).map(|_| launcher.start()).collect::<Result<_, _>>()?,
            redis_cluster: Some(BenchCluster::temporary(local)?),
            ..Self::new(launcher)
        })
    }

    /// Reads the state of external servers, with the Redis Cluster at `cluster_url` if it is set.
    /// Must be called outside a runtime.
    pub fn external(
        args: &ServersArgs,
        external: &ExternalServerArgs,
        cluster_url: Option<&str>,
    ) -> Result<Self, Error> {
        let mut servers = Self::new(ProxyLauncher {
            program: args.program()?,
            nodes: cluster_url.map_or_else(|| external.nodes.clone(), |url| vec![url.to_owned()]),
            bootstraps: false,
            fencing_url: external.fencing_url.clone(),
            serve: args.serve.clone(),
        });
        servers.external_proxies = external.proxies()?;
        servers.key_prefix = external.key_prefix.clone();

        let settings = args.serve_settings();
        servers.node_access = RedisAccess::from_settings(&settings, "nodes");
        servers.counter_access = RedisAccess::from_settings(&settings, "fencing");
        if let Some(url) = cluster_url {
            let cluster = BenchCluster::external(url, servers.node_access)?;
            servers.node_access = cluster.url.access.clone();
            servers.redis_cluster = Some(cluster);
        }

        let survey = block_on(async { Ok(Survey::of(&servers.lock_nodes().await?).await) })?;
        survey.check_responses()?;
        if cluster_url.is_some() && survey.is_unused() {
            return Err(
                "the Redis Cluster is not bootstrapped for redlockd. If no proxy has ever \
                used it, run `redlockd bootstrap --nodes-urls URL` once, with the URL that you \
                passed to --cluster"
                    .into(),
            );
        }
        for failure in &survey.failures {
            output::note(&format!("Starting without a Redis node: {failure}."));
        }

        servers.survey = Some(survey);
        Ok(servers)
    }

    /// Prepares the external nodes for a coordinator of this run, and starts a temporary proxy if
    /// there is no external one. Must be called from the main thread, outside a runtime.
    ///
    /// Unused nodes are bootstrapped, and cleaned up on drop.
    pub fn join_nodes(&mut self, args: &ServersArgs) -> Result<(), Error> {
        if let Some(survey) = &self.survey
            && !survey.is_unused()
        {
            survey.adopt_settings(&mut self.launcher, &args.serve_settings())?;
        } else if self.has_external_proxies() {
            return Err("no proxy uses the servers in --nodes; list the nodes of --server".into());
        } else {
            self.key_prefix += KEY_PREFIX_SUFFIX;
            self.cleanup = Some(block_on(async {
                let (nodes, counter) = (self.lock_nodes().await?, self.counter_server());
                Cleanup::prepare(nodes, counter, self.key_prefix.clone(), self.lock_log.clone())
                    .await
            })?);
            self.launcher.bootstraps = true;
        }

        self.launcher.serve.extend(["--nodes-key-prefix".to_owned(), self.key_prefix.clone()]);
        if !self.has_external_proxies() {
            self.proxies.push(self.launcher.start()?);
        }
        Ok(())
    }

    /// Returns whether the run uses servers that it has not started.
    pub fn is_external(&self) -> bool {
        self.survey.is_some()
    }

    /// Returns the log in which the run must record its locks, or `None` unless it has external
    /// nodes.
    pub fn lock_log(&self) -> Option<&Arc<LockLog>> {
        (self.is_external() && self.node_count() > 0).then_some(&self.lock_log)
    }

    /// Returns whether the load goes to proxies that the run has not started.
    pub fn has_external_proxies(&self) -> bool {
        !self.external_proxies.is_empty()
    }

    /// Returns the address of the first proxy.
    pub fn proxy(&self) -> ServerAddress {
        self.proxies().swap_remove(0)
    }

    /// Returns the addresses of all proxies. The list is never empty.
    pub fn proxies(&self) -> Vec<ServerAddress> {
        let started = self.proxies.iter().map(ProxyProcess::address);
        self.external_proxies.iter().chain(started).cloned().collect()
    }

    /// Starts an additional proxy, which runs until it is dropped, and waits until it is ready.
    /// Must be called from the main thread.
    pub async fn start_extra_proxy(&self) -> Result<ProxyProcess, Error> {
        let proxy = self.launcher.start()?;
        proxy::wait_until_ready(proxy.address()).await?;
        Ok(proxy)
    }

    /// Returns the `redlockd serve` arguments for a proxy that uses these Redis servers.
    pub fn serve_arguments(&self) -> Vec<String> {
        self.launcher.arguments()
    }

    /// Returns the number of serving threads of each temporary proxy.
    pub fn proxy_threads(&self) -> u32 {
        let args = ServersArgs { serve: self.launcher.serve.clone(), ..ServersArgs::default() };
        args.serve_settings().value("threads").and_then(|count| count.parse().ok()).unwrap_or(1)
    }

    /// Returns the Redis Cluster, or `None` if the nodes are plain servers.
    pub fn redis_cluster(&self) -> Option<&BenchCluster> {
        self.redis_cluster.as_ref()
    }

    /// Returns the number of lock nodes. Zero if only external proxies were specified.
    pub fn node_count(&self) -> usize {
        self.redis_cluster()
            .map_or(self.launcher.nodes.len(), |cluster| cluster.url.lock_slots.len())
    }

    /// Returns the URLs of the lock nodes, or the one URL of the Redis Cluster. Empty if only
    /// external proxies were specified.
    pub fn urls(&self) -> Vec<String> {
        self.launcher.nodes.clone()
    }

    /// Returns the URL of the designated token counter, if there is one.
    pub fn fencing_url(&self) -> Option<&str> {
        self.launcher.fencing_url.as_deref()
    }

    /// Returns the prefix that the proxies add to lock names to form Redis keys.
    pub fn key_prefix(&self) -> &str {
        &self.key_prefix
    }

    /// Returns the credentials for the lock nodes.
    pub fn node_access(&self) -> &RedisAccess {
        &self.node_access
    }

    /// Returns the current locations of the lock nodes that the run has not killed.
    async fn lock_nodes(&self) -> Result<Vec<NodeLocation>, Error> {
        if let Some(cluster) = &self.redis_cluster {
            return cluster.lock_nodes().await;
        }

        let alive = self.launcher.nodes.iter().filter(|url| !self.is_dead(url));
        Ok(alive.map(|url| NodeLocation::plain(url, &self.node_access)).collect())
    }

    /// Returns the primaries of the Redis Cluster, or else the external nodes that responded at the
    /// start.
    pub async fn responsive_servers(&self) -> Vec<NodeLocation> {
        if let Some(cluster) = &self.redis_cluster {
            let urls = cluster.primary_urls().await.unwrap_or_default();
            return urls.iter().map(|url| NodeLocation::plain(url, &self.node_access)).collect();
        }

        let nodes = self.survey.iter().flat_map(|survey| &survey.nodes);
        nodes.map(|node| node.location.clone()).collect()
    }

    fn counter_server(&self) -> Option<NodeLocation> {
        Some(NodeLocation::plain(self.fencing_url()?, &self.counter_access))
    }

    /// Opens a direct connection to each lock node, or to each primary of the Redis Cluster.
    pub async fn connect_to_nodes(&self) -> Result<Vec<RedisAdminClient>, Error> {
        let urls = match &self.redis_cluster {
            Some(cluster) => cluster.primary_urls().await?,
            None => self.urls(),
        };
        try_join_all(urls.iter().map(|url| RedisAdminClient::open(url, &self.node_access))).await
    }

    /// Returns the product name and the version of a lock node, or `None` if they are unknown.
    pub async fn redis_version(&self) -> Option<(String, String)> {
        let node = match &self.survey {
            Some(survey) => survey.nodes.first()?.location.clone(),
            None => self.lock_nodes().await.ok()?.pop()?,
        };
        node.connect().await.ok()?.version().await.ok()
    }

    /// Returns the proxy and Redis processes that the load generator started.
    pub fn processes(&self) -> Vec<ServerProcess> {
        let process = |name: String, kind, pid| ServerProcess { name, kind, pid };
        let mut processes = Vec::new();
        for (number, proxy) in (1..).zip(&self.proxies) {
            processes.push(process(format!("proxy {number}"), ServerKind::Proxy, proxy.pid()));
        }

        if let Some(cluster) = &self.cluster {
            for (number, node) in (1..).zip(&cluster.nodes) {
                processes.push(process(format!("node {number}"), ServerKind::Redis, node.pid()));
            }
            if let Some(fence) = &cluster.fence {
                processes.push(process("fence".to_owned(), ServerKind::Redis, fence.pid()));
            }
        }

        if let Some(cluster) = &self.redis_cluster {
            for (number, pid) in (1..).zip(cluster.pids()) {
                processes.push(process(format!("member {number}"), ServerKind::Redis, pid));
            }
        }
        processes
    }

    /// Waits until every temporary proxy reports all Redis servers as up, with empty send queues.
    ///
    /// Does not wait for a cluster that existed before the run, because it may have a node down.
    pub async fn wait_until_ready(&self) -> Result<(), Error> {
        if self.launcher.bootstraps {
            for proxy in &self.proxies {
                proxy::wait_until_ready(proxy.address()).await?;
            }
        }
        Ok(())
    }

    /// Returns whether any proxy reports an unoptimized build.
    pub async fn has_unoptimized_proxy(&self) -> bool {
        for proxy in self.proxies() {
            if proxy::status(&proxy).await.is_some_and(|status| status.unoptimized_build) {
                return true;
            }
        }
        false
    }

    /// Returns the process IDs of the first `count` lock nodes for fault injection. Fails if the
    /// nodes are external or there are too few.
    pub fn node_pids(&self, count: usize) -> Result<Vec<Pid>, Error> {
        let Some(cluster) = &self.cluster else {
            return Err(
                "cannot inject faults into external servers; remove --server and --nodes".into()
            );
        };
        if count > cluster.nodes.len() {
            return Err(format!(
                "the cluster has only {} nodes, so a fault cannot be injected into {count}; lower \
                 --fault-nodes",
                cluster.nodes.len()
            )
            .into());
        }

        let pids =
            cluster.nodes.iter().take(count).map(|node| Ok(Pid::from_raw(node.pid().try_into()?)));
        pids.collect()
    }

    /// Returns the statistics of all Redis servers, or `None` if any of them cannot be queried.
    pub async fn redis_snapshot(&self) -> Option<RedisSnapshot> {
        match &self.survey {
            None => self.read_snapshot().await,
            Some(survey) if !survey.failures.is_empty() => None,
            Some(_) => tokio::time::timeout(QUERY_TIMEOUT, self.read_snapshot()).await.ok()?,
        }
    }

    async fn read_snapshot(&self) -> Option<RedisSnapshot> {
        let mut links = self.connect_to_nodes().await.ok()?;
        if let Some(server) = self.counter_server() {
            links.push(server.connect().await.ok()?);
        }

        if links.is_empty() {
            return None;
        }
        RedisSnapshot::read(&mut links).await.ok()
    }

    /// Counts the keys of locks with the given name prefix on all running nodes. Polls until none
    /// remain or the cleanup timeout elapses. All those locks must have been released.
    pub async fn count_leftover_keys(&self, prefix: &str) -> Result<KeyScan, Error> {
        let mut nodes = self.lock_nodes().await?;
        if let Some(before) = &self.survey {
            // A node that was down, has restarted or has failed over can have missed a release.
            let mut current = Survey::of(&nodes).await.nodes;
            current.retain(|node| before.has_same_process(node));
            nodes = current.into_iter().map(|node| node.location).collect();
        }

        let mut scan = KeyScan { nodes: 0, keys: 0 };
        for count in join_all(nodes.iter().map(|node| self.count_on_node(node, prefix))).await {
            match count {
                Ok(keys) => {
                    scan.nodes += 1;
                    scan.keys += keys as u64;
                }
                // The node can be in a slot migration, or its ACL can deny the lock keys.
                Err(error) if self.is_external() => {
                    output::note(&format!("Not checking a node for leftover keys: {error}."));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(scan)
    }

    async fn count_on_node(&self, node: &NodeLocation, name_prefix: &str) -> Result<usize, Error> {
        let mut link = node.connect().await?;
        let key_prefix = format!("{}{}", node.slot_prefix, self.key_prefix);
        let mut candidates = self.lock_log.keys(&key_prefix, name_prefix);

        let started = Instant::now();
        loop {
            let is_final = started.elapsed() > KEY_CLEANUP_TIMEOUT;
            let count = if self.is_external() {
                let existing = link.get_existing(&candidates).await?;
                candidates = existing.into_iter().map(|(key, _)| key).collect();
                candidates.len()
            } else {
                link.count_keys(&format!("{key_prefix}{name_prefix}")).await?
            };
            if count == 0 || is_final {
                return Ok(count);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn is_dead(&self, url: &str) -> bool {
        let nodes = self.cluster.iter().flat_map(|cluster| &cluster.nodes);
        nodes.filter(|node| node.url() == url).any(|node| !is_running(node.pid()))
    }
}

/// Returns the URL of `server`, or with a `round_trip` that of a new relay in front of it.
fn delayed_url(
    server: &Server,
    round_trip: Option<&Duration>,
    relays: &mut Vec<DelayRelay>,
) -> Result<String, Error> {
    let Some(&round_trip) = round_trip else { return Ok(server.url()) };

    let relay =
        DelayRelay::start(server.url().trim_start_matches("redis://").parse()?, round_trip)?;
    let url = format!("redis://{}", relay.address());
    relays.push(relay);
    Ok(url)
}

/// Runs `work` on a runtime of its own, whose connections close on return.
pub fn block_on<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}
