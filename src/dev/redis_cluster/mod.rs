//! Starts a real Redis Cluster on loopback ports.
//!
//! `redlockd dev --cluster`, the benchmarks and the tests share this module. It is not a stable API.
//! All its functions block.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::child_process::TempDirectory;
use super::{
    Cluster, DevError, Server, failed, find_program, free_address, redis_command, start_server,
};

mod faults;
mod version;

pub use version::plain_bus_options;
use version::{OLDEST_REDIS, redis_version};

/// Timeout for the Redis Cluster to reach an expected state, for example after a failover.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a server may take to answer one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

const SLOT_COUNT: usize = 16_384;

/// The `redis-server` options of every server in the cluster. They disable automatic replica
/// migration between primaries.
const MEMBER_OPTIONS: [[&str; 2]; 9] = [
    ["--save", ""],
    ["--appendonly", "no"],
    ["--cluster-enabled", "yes"],
    ["--cluster-node-timeout", "5000"],
    ["--cluster-require-full-coverage", "no"],
    ["--cluster-allow-replica-migration", "no"],
    ["--cluster-replica-validity-factor", "0"],
    ["--repl-diskless-sync-delay", "0"],
    ["--repl-ping-replica-period", "1"],
];

/// A running local Redis Cluster.
///
/// Its servers are called *members* and are identified by index. The members with the lowest
/// indexes start as primaries.
#[derive(Debug)]
pub struct RedisCluster {
    servers: Cluster,
    program: PathBuf,
}

/// One line of `CLUSTER NODES`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClusterNodesLine {
    id: String,
    /// The cluster node ID of this server's primary, or `-` if this server is a primary.
    primary_id: String,
    slots: Vec<String>,
}

impl ClusterNodesLine {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split(' ').collect();
        let slots = words.get(8..)?.iter().filter(|slots| !slots.starts_with('['));
        let slots = slots.map(ToString::to_string).collect();
        Some(Self { id: words[0].to_owned(), primary_id: words[3].to_owned(), slots })
    }

    fn owns(&self, slot: u16) -> bool {
        self.slots.iter().filter_map(|text| slot_range(text)).any(|range| range.contains(&slot))
    }
}

/// Parses `FIRST-LAST` or a single hash slot.
fn slot_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns [`MEMBER_OPTIONS`], `bus_options` and a free port for the cluster bus.
fn member_options(bus_options: &[&str]) -> Result<Vec<String>, DevError> {
    let bus = ["--cluster-port".to_owned(), free_address()?.port().to_string()];
    let common = MEMBER_OPTIONS.as_flattened().iter().chain(bus_options).map(ToString::to_string);
    Ok(common.chain(bus).collect())
}

impl RedisCluster {
    /// Starts `shards` primaries with `replicas` replicas each, and splits the hash slots evenly.
    /// `options` returns further server options for each member.
    ///
    /// The servers are killed when the *thread* that started them exits.
    pub fn start(
        program: Option<&Path>,
        shards: usize,
        replicas: usize,
        options: impl Fn(usize) -> Vec<String>,
    ) -> Result<Self, DevError> {
        let program = find_program(program)?;
        if let Some((major, minor)) = redis_version(&program)
            && (major, minor) < OLDEST_REDIS
        {
            return Err(failed(format!(
                "{} is Redis {major}.{minor}, but a cluster needs Redis 7.0 or newer, or Valkey; \
                 select one with --redis-server",
                program.display()
            )));
        }

        let bus_options = plain_bus_options(&program);
        let directory = TempDirectory::create(&std::env::temp_dir(), "redlockd-dev")
            .map_err(|error| failed(error.to_string()))?;

        let mut nodes = Vec::new();
        for index in 0..shards * (1 + replicas) {
            let name = format!("member-{}", index + 1);
            nodes.push(start_server(&program, directory.path(), &name, &|| {
                Ok([member_options(bus_options)?, options(index)].concat())
            })?);
        }

        let servers = Cluster { nodes, fence: None, _directory: directory };
        let cluster = Self { servers, program };
        cluster.assign_epochs_and_slots(shards)?;
        cluster.connect_members()?;
        cluster.attach_replicas(shards)?;
        cluster.wait_until_stable()?;
        Ok(cluster)
    }

    fn assign_epochs_and_slots(&self, shards: usize) -> Result<(), DevError> {
        for member in 0..self.members().len() {
            // A replica announces its primary's epoch. If that is below its own earlier one, Valkey
            // ignores its messages as stale, so the primaries get the highest epochs.
            let epoch = self.members().len() - member;
            self.command(member, &["CLUSTER", "SET-CONFIG-EPOCH", &epoch.to_string()])?;

            if member < shards {
                let first = (member * SLOT_COUNT / shards).to_string();
                let last = ((member + 1) * SLOT_COUNT / shards - 1).to_string();
                self.command(member, &["CLUSTER", "ADDSLOTSRANGE", &first, &last])?;
            }
        }
        Ok(())
    }

    fn connect_members(&self) -> Result<(), DevError> {
        for (member, server) in self.members().iter().enumerate() {
            let port = server.address().port().to_string();
            let bus =
                self.command(member, &["CONFIG", "GET", "cluster-port"])?.pop().unwrap_or_default();
            for other in 0..member {
                self.command(other, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus])?;
            }
        }
        Ok(())
    }

    fn attach_replicas(&self, shards: usize) -> Result<(), DevError> {
        for replica in shards..self.members().len() {
            let primary = self.id(replica % shards)?;
            wait_for("a replica to discover its primary", || {
                self.command(replica, &["CLUSTER", "REPLICATE", &primary]).ok()
            })?;
        }
        Ok(())
    }

    /// Returns the cluster's Redis server processes.
    pub fn members(&self) -> &[Server] {
        &self.servers.nodes
    }

    /// Returns a `redis+cluster://` URL with every member as a seed.
    pub fn url(&self) -> String {
        let seeds: Vec<String> =
            self.members().iter().map(|member| member.address().to_string()).collect();
        format!("redis+cluster://{}", seeds.join(","))
    }

    /// Returns ownership of the server processes. They keep running until the result is dropped.
    pub fn into_servers(self) -> Cluster {
        self.servers
    }

    /// Runs a command on one member, and returns the strings and numbers of its reply.
    pub fn command(&self, member: usize, words: &[&str]) -> Result<Vec<String>, DevError> {
        let address = self.members()[member].address();
        redis_command::send(address, words, COMMAND_TIMEOUT)
            .map_err(|why| failed(format!("{} failed on {address}: {why}", words.join(" "))))
    }

    /// Returns a member's cluster node ID.
    pub fn id(&self, member: usize) -> Result<String, DevError> {
        Ok(self.command(member, &["CLUSTER", "MYID"])?.concat())
    }

    /// Returns each running server's index and its own entry in `CLUSTER NODES`.
    fn own_lines(&self) -> impl Iterator<Item = (usize, ClusterNodesLine)> {
        (0..self.members().len()).filter_map(|member| {
            let lines = self.command(member, &["CLUSTER", "NODES"]).ok()?.concat();
            let own_line = lines.lines().find(|line| line.contains("myself"))?;
            Some((member, ClusterNodesLine::parse(own_line)?))
        })
    }

    /// Returns the index of the first running Redis server that reports itself as the primary of
    /// `slot`. Waits if there is none yet.
    pub fn primary_of(&self, slot: u16) -> Result<usize, DevError> {
        wait_for(&format!("a primary of slot {slot}"), || {
            self.own_lines().find(|(_, line)| line.owns(slot)).map(|(member, _)| member)
        })
    }

    /// Returns a running replica of the member `primary`.
    pub fn replica_of(&self, primary: usize) -> Result<usize, DevError> {
        let id = self.id(primary)?;
        let replica = self.own_lines().find(|(_, line)| line.primary_id == id);
        replica
            .map(|(member, _)| member)
            .ok_or_else(|| failed(format!("member {primary} has no replica")))
    }

    /// Returns the running primaries.
    pub fn primaries(&self) -> Vec<usize> {
        self.own_lines()
            .filter(|(_, line)| line.primary_id == "-")
            .map(|(member, _)| member)
            .collect()
    }

    /// Waits until all members run and agree on every role and slot, and all replicas are in sync.
    pub fn wait_until_stable(&self) -> Result<(), DevError> {
        wait_for("the Redis Cluster's members to agree", || {
            let mut views = Vec::new();
            for member in 0..self.members().len() {
                views.push(self.healthy_view(member)?);
            }

            if views.iter().all(|view| *view == views[0]) { Some(()) } else { None }
        })
    }

    /// Returns the sorted `CLUSTER NODES` of `member`, or `None` unless it reports a complete and
    /// healthy cluster.
    fn healthy_view(&self, member: usize) -> Option<Vec<ClusterNodesLine>> {
        let nodes = self.command(member, &["CLUSTER", "NODES"]).ok()?.concat();
        let info = self.command(member, &["CLUSTER", "INFO"]).ok()?.concat();
        if !info.contains("cluster_state:ok") {
            return None;
        }

        let replication = self.command(member, &["INFO", "replication"]).ok()?.concat();
        let has_unready_peer = nodes.contains("fail") || nodes.contains("handshake");
        if replication.contains("master_link_status:down") || has_unready_peer {
            return None;
        }

        let mut lines: Vec<_> = nodes.lines().filter_map(ClusterNodesLine::parse).collect();
        if lines.len() != self.members().len() {
            return None;
        }
        lines.sort();
        Some(lines)
    }
}

/// Calls `check` until it returns a value, for at most `SETTLE_TIMEOUT`.
#[expect(clippy::disallowed_methods, reason = "this timeout does not measure a lease")]
fn wait_for<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> Result<T, DevError> {
    let started = Instant::now();
    loop {
        if let Some(value) = check() {
            return Ok(value);
        }
        if started.elapsed() > SETTLE_TIMEOUT {
            return Err(failed(format!("timed out after {SETTLE_TIMEOUT:?} waiting for {what}")));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
