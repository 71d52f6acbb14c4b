//! Manages the servers under test: Redis lock nodes, the token counter and proxies.
//!
//! Servers that the load generator starts are killed when it exits, even if it crashes.
//!
//! - [`proxy`] and [`etcd`] start those servers.
//! - [`redis_admin`] queries Redis directly.
//! - [`redis_cluster`] manages a Redis Cluster whose slots are the lock nodes.
//! - [`fault`] stops, kills or slows Redis nodes.
//! - [`process_stats`] reads the servers' resource use, and [`machine`] describes the host.
//! - [`external`] validates external servers that the user specifies.
//! - `redlockd::dev::process` ties child processes and directories to the lifetime of this process.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use nix::unistd::Pid;
use redlockd::dev::{self, Cluster, Server};

use crate::Error;

pub mod delay_relay;
pub mod etcd;
pub mod external;
pub mod fault;
pub mod machine;
mod ports;
pub mod process_stats;
pub mod proxy;
pub mod redis_admin;
pub mod redis_cluster;

use delay_relay::DelayRelay;
use external::ExternalServerArgs;
use process_stats::{ServerKind, ServerProcess};
use proxy::{ProxyLauncher, ProxyProcess};
use redis_admin::{RedisAdminClient, RedisCounters};
use redis_cluster::BenchCluster;
use redis_cluster::local::{ClusterLayout, LocalCluster};

/// The default number of Redis lock nodes.
pub const DEFAULT_NODE_COUNT: u8 = 5;

/// The maximum time to wait for a server to become ready.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// Pass the arguments after `--` to `redlockd serve`
    #[arg(last = true, value_name = "SERVE_ARGS")]
    pub serve: Vec<String>,
    /// Issue fencing tokens from a quorum of the lock nodes instead of a separate Redis server
    #[arg(long)]
    pub quorum_counter: bool,
}

impl ServersArgs {
    /// Returns the Redis server executable that was specified, or else the usual name.
    pub fn redis_program(&self) -> &Path {
        self.redis_server.as_deref().unwrap_or(Path::new("redis-server"))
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

impl Default for ClusterSize {
    fn default() -> Self {
        Self { nodes: DEFAULT_NODE_COUNT, proxies: 1 }
    }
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
    /// The URLs of the external proxies.
    external_proxies: Vec<String>,
    launcher: ProxyLauncher,
    key_prefix: String,
}

impl BenchServers {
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
        let (mut relays, mut round_trips) = (Vec::new(), round_trips.iter().cycle());
        let mut url = |server: &Server| -> Result<String, Error> {
            let Some(&round_trip) = round_trips.next() else { return Ok(server.url()) };
            let relay = DelayRelay::start(
                server.url().trim_start_matches("redis://").parse()?,
                round_trip,
            )?;
            let url = format!("redis://{}", relay.address());
            relays.push(relay);
            Ok(url)
        };
        let launcher = ProxyLauncher {
            program: args.program()?,
            nodes: cluster.nodes.iter().map(&mut url).collect::<Result<_, _>>()?,
            bootstraps: true,
            fencing_url: cluster.fence.as_ref().map(url).transpose()?,
            serve: args.serve.clone(),
        };
        let proxies = (0..size.proxies).map(|_| launcher.start()).collect::<Result<_, _>>()?;
        Ok(Self {
            proxies,
            _relays: relays,
            cluster: Some(cluster),
            redis_cluster: None,
            external_proxies: vec![],
            launcher,
            key_prefix: "lock:".to_owned(),
        })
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
            _relays: vec![],
            cluster: None,
            redis_cluster: Some(BenchCluster::temporary(local)?),
            external_proxies: vec![],
            launcher,
            key_prefix: "lock:".to_owned(),
        })
    }

    /// Validates and uses external servers, with the Redis Cluster at `cluster_url` if it is set.
    /// Starts a temporary proxy if none was specified. Must be called from the main thread.
    pub fn external(
        args: &ServersArgs,
        external: &ExternalServerArgs,
        cluster_url: Option<&str>,
    ) -> Result<Self, Error> {
        external.check(args.quorum_counter)?;
        let redis_cluster = cluster_url.map(BenchCluster::external).transpose()?;
        let launcher = ProxyLauncher {
            program: args.program()?,
            nodes: cluster_url.map_or_else(|| external.nodes.clone(), |url| vec![url.to_owned()]),
            bootstraps: cluster_url.is_none(),
            fencing_url: external.fencing_url.clone(),
            serve: [
                vec!["--nodes-key-prefix".to_owned(), external.key_prefix.clone()],
                args.serve.clone(),
            ]
            .concat(),
        };
        let proxies = if external.server.is_empty() { vec![launcher.start()?] } else { vec![] };
        Ok(Self {
            proxies,
            _relays: vec![],
            cluster: None,
            redis_cluster,
            external_proxies: external.server.clone(),
            launcher,
            key_prefix: external.key_prefix.clone(),
        })
    }

    /// Returns the URL of the first proxy.
    pub fn proxy(&self) -> String {
        self.proxies().swap_remove(0)
    }

    /// Returns the URLs of all proxies. The list is never empty.
    pub fn proxies(&self) -> Vec<String> {
        let started = self.proxies.iter().map(|proxy| proxy.url().to_owned());
        self.external_proxies.iter().cloned().chain(started).collect()
    }

    /// Starts an additional proxy, which runs until it is dropped, and waits until it is ready.
    /// Must be called from the main thread.
    pub async fn start_extra_proxy(&self) -> Result<ProxyProcess, Error> {
        let proxy = self.launcher.start()?;
        proxy::wait_until_ready(proxy.url()).await?;
        Ok(proxy)
    }

    /// Returns the `redlockd serve` arguments for a proxy that uses these Redis servers.
    pub fn serve_arguments(&self) -> Vec<String> {
        self.launcher.arguments()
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

    /// Returns the URLs of the lock nodes, or of all primaries of the Redis Cluster.
    async fn server_urls(&self) -> Result<Vec<String>, Error> {
        match &self.redis_cluster {
            Some(cluster) => cluster.primary_urls().await,
            None => Ok(self.urls()),
        }
    }

    /// Opens a direct connection to each lock node, or to each primary of the Redis Cluster.
    pub async fn connect_to_nodes(&self) -> Result<Vec<RedisAdminClient>, Error> {
        open(self.server_urls().await?.iter()).await
    }

    /// Opens a direct connection to each lock node and to the designated token counter.
    pub async fn connect_to_all_redis(&self) -> Result<Vec<RedisAdminClient>, Error> {
        open(self.server_urls().await?.iter().chain(&self.launcher.fencing_url)).await
    }

    /// Returns the proxy and Redis processes that the load generator started.
    pub fn processes(&self) -> Vec<ServerProcess> {
        let process = |name: String, kind, pid| ServerProcess { name, kind, pid };
        let proxies = self.proxies.iter().enumerate();
        let proxies = proxies
            .map(|(i, proxy)| process(format!("proxy {}", i + 1), ServerKind::Proxy, proxy.pid()));
        let cluster = self.cluster.iter();
        let nodes = cluster.clone().flat_map(|cluster| cluster.nodes.iter().enumerate());
        let nodes = nodes
            .map(|(i, node)| process(format!("node {}", i + 1), ServerKind::Redis, node.pid()));
        let fences = cluster.filter_map(|cluster| cluster.fence.as_ref());
        let fences =
            fences.map(|fence| process("fence".to_owned(), ServerKind::Redis, fence.pid()));
        let members = self.redis_cluster.iter().flat_map(BenchCluster::pids).enumerate();
        let members =
            members.map(|(i, pid)| process(format!("member {}", i + 1), ServerKind::Redis, pid));
        proxies.chain(nodes).chain(fences).chain(members).collect()
    }

    /// Waits until every proxy reports all Redis servers as up, with empty send queues.
    pub async fn wait_until_ready(&self) -> Result<(), Error> {
        for proxy in self.proxies() {
            proxy::wait_until_ready(&proxy).await?;
        }
        Ok(())
    }

    /// Returns whether any proxy reports an unoptimized build.
    pub async fn has_unoptimized_proxy(&self) -> Result<bool, Error> {
        for proxy in self.proxies() {
            if proxy::is_unoptimized(&proxy).await? {
                return Ok(true);
            }
        }
        Ok(false)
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

    /// Returns the sum of the counters of all Redis servers, or `None` if any of them cannot be
    /// queried.
    pub async fn counters(&self) -> Option<RedisCounters> {
        let mut links = self.connect_to_all_redis().await.ok()?;
        let mut sum: Option<RedisCounters> = None;
        for link in &mut links {
            let counters = link.counters().await.ok()?;
            sum = Some(sum.map_or(counters, |sum| sum.plus(counters)));
        }
        sum
    }

    /// Counts the keys of locks with the given name prefix on all running nodes. Polls until none
    /// remain or the cleanup timeout elapses. All those locks must have been released.
    pub async fn count_leftover_keys(&self, prefix: &str) -> Result<u64, Error> {
        let mut links = match &self.redis_cluster {
            Some(cluster) => cluster.connect_to_lock_slots().await?,
            None => {
                let alive = self.launcher.nodes.iter().filter(|url| !self.is_dead(url));
                open(alive).await?.into_iter().map(|link| (String::new(), link)).collect()
            }
        };
        let started = Instant::now();
        loop {
            let mut left = 0;
            for (slot_prefix, link) in &mut links {
                let pattern = format!("{slot_prefix}{}{prefix}*", self.key_prefix);
                left += link.count_keys(&pattern).await?;
            }
            if left == 0 || started.elapsed() > KEY_CLEANUP_TIMEOUT {
                return Ok(left);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the number of lock nodes that have not been killed.
    pub fn nodes_alive(&self) -> usize {
        self.node_count() - self.launcher.nodes.iter().filter(|url| self.is_dead(url)).count()
    }

    fn is_dead(&self, url: &str) -> bool {
        let nodes = self.cluster.iter().flat_map(|cluster| &cluster.nodes);
        let mut pids = nodes
            .filter(|node| node.url() == url)
            .filter_map(|node| i32::try_from(node.pid()).ok());
        // A killed node remains a zombie until the cluster is dropped and reaps it.
        pids.any(|pid| {
            std::fs::read_to_string(format!("/proc/{pid}/stat"))
                .map_or(true, |stat| is_zombie(&stat))
        })
    }
}

/// Returns whether the state field of `/proc/PID/stat` shows an exited process.
fn is_zombie(stat: &str) -> bool {
    stat.rsplit_once(')').is_none_or(|(_, fields)| fields.trim_start().starts_with(['Z', 'X']))
}

async fn open(urls: impl Iterator<Item = &String>) -> Result<Vec<RedisAdminClient>, Error> {
    let mut links = Vec::new();
    for url in urls {
        links.push(RedisAdminClient::open(url).await?);
    }
    Ok(links)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_zombie_processes() {
        assert!(
            is_zombie("7 (redis-server) Z 1 7") && is_zombie("") && !is_zombie("7 (a) Z (b) S 1 7")
        );
    }
}
