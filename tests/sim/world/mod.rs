//! The simulated cluster, whose behaviour is fully determined by one seed.
//!
//! In-memory servers run the production Lua scripts, proxies run the real coordinator and links,
//! the network delays and loses messages, and clients write to a fenced register.

pub mod client;
pub mod clock;
pub mod env;
mod messages;
pub mod net;
pub mod operator;
pub mod proxy;
pub mod redis_host;
mod seen_tokens;
pub mod session_client;
mod split_wait;
pub mod stream;
pub mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use clock::{MAX_RATE_PPM, MonotonicClock, ReferenceTime};
use net::NetworkRoute;
use proxy::Proxy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis_host::RedisHost;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::groups::HoldRepair;
use redlockd_engine::lease::Ttl;
use redlockd_engine::lease::validity::DriftFactor;
use redlockd_engine::membership::{
    ClusterConfig, FencingCounterKind, NodeGroupConfig, SafetyCheck,
};
use redlockd_engine::nodes::node_identity::ClusterId;
use tokio::sync::mpsc;

use crate::fake_redis::Snapshot;
use crate::oracle::Violation;
use crate::oracle::history::{Fault, History, LeaseId, RunTime};
use crate::oracle::resource::FencedRegisters;

/// The size and configuration of a simulated cluster.
#[derive(Clone, Copy, Debug)]
pub struct WorldConfig {
    pub nodes: usize,
    pub proxies: usize,
    /// The timeout for calls to a node, at every proxy.
    pub node_timeout: Duration,
    /// The maximum normal one-way delay between a proxy and a server.
    pub latency: Duration,
    /// The longest TTL that the proxies grant, which is also the length of a quarantine.
    pub max_ttl: Ttl,
    /// Whether the nodes already have membership records. If not, the first proxies bootstrap them.
    pub established: bool,
    /// The source of fencing tokens.
    pub counter: FencingCounterKind,
    /// The way in which the second proxy's configuration differs from the others.
    pub second: SecondProxyConfig,
    /// Whether there is a second node group for prefix migrations.
    pub moves: bool,
    /// Whether the proxies repair long holds, or the scenario starts the repair at a chosen time.
    pub hold_repair: HoldRepair,
}

/// The name of the second node group.
pub const EU: &str = "eu";

/// A deliberate difference between the second proxy's configuration and that of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecondProxyConfig {
    Same,
    /// The proxy has a different `max_ttl`.
    OwnMaxTtl(Ttl),
    /// The proxy's node list shares only its first node with the other proxies' list.
    OtherNodes,
    /// The proxy, and every second one after it, has another key prefix than the others.
    OwnKeyPrefix,
}

impl WorldConfig {
    /// Returns the given proxy's key prefix. Every prefix starts with `lock:`.
    pub fn key_prefix(&self, proxy: usize) -> &'static str {
        if self.second == SecondProxyConfig::OwnKeyPrefix {
            ["lock:a:", "lock:b:"][proxy % 2]
        } else {
            "lock:"
        }
    }

    /// Returns the given proxy's configuration of the default node group.
    pub fn cluster(&self, proxy: usize, bootstrap: bool) -> ClusterConfig {
        let second = if proxy == 1 { self.second } else { SecondProxyConfig::Same };
        let name = |node| {
            if node > 0 && second == SecondProxyConfig::OtherNodes {
                format!("o{node}")
            } else {
                format!("n{node}")
            }
        };

        ClusterConfig {
            nodes: (0..self.nodes).map(|node| name(node).into()).collect(),
            counter: self.counter,
            max_ttl: if let SecondProxyConfig::OwnMaxTtl(longest) = second {
                longest
            } else {
                self.max_ttl
            },
            drift: DriftFactor::DEFAULT,
            bootstrap,
            can_resync: true,
            group: NodeGroupConfig {
                key_prefix: self.key_prefix(proxy).into(),
                ..NodeGroupConfig::default()
            },
        }
    }

    /// Returns the given proxy's configuration of the second node group.
    pub fn second_group(&self, proxy: usize) -> ClusterConfig {
        let group = NodeGroupConfig {
            name: EU.into(),
            key_prefix: "lock:".into(),
            ..NodeGroupConfig::default()
        };
        ClusterConfig { group, ..self.cluster(proxy, false) }
    }
}

/// The reference time and mutable state that all parts of the simulation share.
pub struct SharedWorld {
    pub time: ReferenceTime,
    state: Mutex<WorldState>,
}

pub struct WorldState {
    /// The start time of the latest process of each proxy.
    pub proxy_starts: BTreeMap<usize, RunTime>,
    rng: StdRng,
    pub history: History,
    /// The number of given-up requests that have yet to arrive at their proxy.
    pub late_requests: usize,
    /// All servers: the lock nodes, the designated counter, and then one spare server for each.
    pub sites: Vec<RedisHost>,
    /// The server to which each hostname resolves, indexed by proxy and then by hostname.
    pub dns: Vec<Vec<usize>>,
    /// The network routes, indexed by proxy and then by server.
    pub routes: Vec<Vec<NetworkRoute>>,
    pub register: FencedRegisters,
    /// The times at which each lock value was set on a node.
    pub landed: BTreeMap<String, Vec<RunTime>>,
    /// The values of leases that were granted and have not been successfully released.
    pub owned: BTreeSet<String>,
    /// The session leases that their clients have started to release.
    pub returned: BTreeSet<LeaseId>,
    /// The keys of leases revoked on at least one node, which may be reported lost
    /// early.
    pub revoked: BTreeSet<String>,
    /// The keys of leases whose revocation succeeded, which can no longer be renewed.
    pub ending: BTreeSet<String>,
    /// The number of session streams opened so far.
    pub streams: usize,
    /// The proxy that set each lock value.
    pub set_by: BTreeMap<String, usize>,
    /// The proxies that received a release request for each lock value.
    pub released: BTreeMap<String, BTreeSet<usize>>,
    /// The sum of all backward clock steps, by which keys may outlive their TTL.
    pub set_back: Duration,
    /// The reason why a fault may have left a value behind, by server and value.
    pub excused: BTreeMap<(usize, String), &'static str>,
    /// The shared leases whose release has failed in a call of its own, by server.
    pub failed_releases: BTreeSet<(usize, String)>,
    /// Whether an operator has requested another node list.
    pub has_changed_list: bool,
    pub topology: topology::Topology,
    /// The proxies whose file has `on_data_loss = "resume"`.
    pub resuming_proxies: BTreeSet<usize>,
    /// The `nodes.failover_margin` of starting proxies.
    pub failover_margin: Duration,
    /// The checks that starting proxies do not enforce. By default, a server with an `allkeys`
    /// policy grants locks, so that runs test the detection of its evictions.
    pub lifted_checks: Vec<SafetyCheck>,
    /// The proxies that stand for `redlockd bootstrap`.
    pub bootstrap_commands: BTreeSet<usize>,
    seen_tokens: seen_tokens::SeenTokens,
    /// The `nodes.cluster_id` of the proxies that have one.
    pub configured_ids: BTreeMap<usize, ClusterId>,
    /// The violations that the run itself has found.
    pub violations: Vec<Violation>,
    /// The events of the run that a coverage assertion requires.
    pub events: BTreeSet<String>,
    /// The receiver of the proxy's number for each write of a membership record.
    pub record_writers: Option<mpsc::UnboundedSender<usize>>,
}

impl WorldState {
    /// Returns whether an operator has revoked any key of the lease.
    pub fn is_revoked(&self, id: &LockId) -> bool {
        lock_parts(id).iter().any(|id| self.revoked.contains(lease_of(id.value.as_str())))
    }

    /// Calls `draw` with the seeded random number generator.
    pub fn with_rng<T>(&mut self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut self.rng)
    }
}

impl SharedWorld {
    pub fn state(&self) -> MutexGuard<'_, WorldState> {
        self.state.lock().expect("nobody panics with it")
    }

    pub fn now(&self) -> RunTime {
        self.time.now()
    }

    /// Calls `draw` with the seeded random number generator.
    pub fn with_rng<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        self.state().with_rng(draw)
    }

    pub fn one_in(&self, n: u32) -> bool {
        self.with_rng(|rng| rng.random_ratio(1, n))
    }

    /// Returns a random duration up to `longest`, in steps of 50 microseconds.
    pub fn up_to(&self, longest: Duration) -> Duration {
        Duration::from_micros(
            50 * self.with_rng(|rng| rng.random_range(0..=longest.as_micros() as u64 / 50)),
        )
    }

    /// Returns a random duration between `from_ms` and `to_ms`, in steps of 50 microseconds.
    pub fn span(&self, from_ms: u64, to_ms: u64) -> Duration {
        Duration::from_micros(50 * self.with_rng(|rng| rng.random_range(from_ms * 20..=to_ms * 20)))
    }

    pub async fn sleep(&self, span: Duration) {
        self.time.until(self.now() + span).await;
    }

    pub fn note(&self, what: fmt::Arguments<'_>) {
        let now = self.now();
        self.state().history.note(now, what);
    }

    /// Records a fault that starts now and lasts for `span`. Returns its end.
    pub fn fault(&self, to: String, what: impl fmt::Display, span: Duration) -> RunTime {
        let from = self.now();
        let until = self.now() + span;
        self.note(format_args!("fault {to}: {what} for {span:?}"));
        self.state().history.faults.push(Fault { what: what.to_string(), to, from, until });
        until
    }
}

/// A simulated cluster with its servers, network and proxies.
pub struct World {
    pub shared: Arc<SharedWorld>,
    pub size: WorldConfig,
    pub proxies: Mutex<Vec<Arc<Proxy>>>,
}

impl World {
    /// Creates the servers and starts the proxies. All randomness derives from `seed`.
    pub fn new(seed: u64, size: WorldConfig, verbose: bool) -> Arc<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut sites: Vec<RedisHost> =
            (0..=size.nodes).map(|number| RedisHost::new(number, &size, &mut rng)).collect();
        // Most runs never use the spare servers, so they get a separate generator.
        let others = &mut StdRng::seed_from_u64(seed);
        sites.extend(
            (size.nodes + 1..=2 * size.nodes + 1)
                .map(|number| RedisHost::new(number, &size, others)),
        );

        let state = WorldState {
            rng,
            history: if verbose { History::verbose() } else { History::default() },
            sites,
            dns: vec![(0..2 * size.nodes + 2).collect(); size.proxies],
            routes: vec![vec![NetworkRoute::usual(size.latency); 2 * size.nodes + 2]; size.proxies],
            register: FencedRegisters::default(),
            proxy_starts: BTreeMap::new(),
            landed: BTreeMap::new(),
            revoked: BTreeSet::new(),
            ending: BTreeSet::new(),
            owned: BTreeSet::new(),
            returned: BTreeSet::new(),
            streams: 0,
            set_by: BTreeMap::new(),
            released: BTreeMap::new(),
            set_back: Duration::ZERO,
            excused: BTreeMap::new(),
            late_requests: 0,
            failed_releases: BTreeSet::new(),
            has_changed_list: false,
            topology: Default::default(),
            resuming_proxies: BTreeSet::new(),
            failover_margin: proxy::FAILOVER_MARGIN,
            lifted_checks: vec![SafetyCheck::Eviction],
            bootstrap_commands: BTreeSet::new(),
            seen_tokens: Default::default(),
            configured_ids: BTreeMap::new(),
            violations: Vec::new(),
            events: BTreeSet::new(),
            record_writers: None,
        };

        let shared =
            Arc::new(SharedWorld { time: ReferenceTime::begin(), state: Mutex::new(state) });
        let world = Arc::new(Self { shared, size, proxies: Mutex::default() });
        for number in 0..size.proxies {
            let proxy = Proxy::start(&world, number, !size.established);
            world.proxies.lock().expect("nobody panics with it").push(proxy);
        }
        world
    }

    pub fn proxy(&self, number: usize) -> Arc<Proxy> {
        self.proxies.lock().expect("nobody panics with it")[number].clone()
    }

    /// Starts one more proxy, with the servers at `sites` as its node list.
    pub fn add_proxy(self: &Arc<Self>, sites: &[usize], line: NetworkRoute) -> Arc<Proxy> {
        self.add_configured_proxy(sites, line, self.next_config())
    }

    /// Starts one more proxy, with the initial nodes and its own `max_ttl`.
    pub fn add_proxy_with_max_ttl(self: &Arc<Self>, max_ttl: Ttl) -> Arc<Proxy> {
        self.add_configured_proxy(
            &Vec::from_iter(0..self.size.nodes),
            NetworkRoute::usual(self.size.latency),
            ClusterConfig { max_ttl, ..self.next_config() },
        )
    }

    fn next_config(&self) -> ClusterConfig {
        ClusterConfig {
            max_ttl: self.size.max_ttl,
            ..self.size.cluster(self.shared.state().routes.len(), false)
        }
    }

    /// Starts one more proxy, with `config` and the servers at `sites` as its node list.
    pub fn add_configured_proxy(
        self: &Arc<Self>,
        sites: &[usize],
        line: NetworkRoute,
        config: ClusterConfig,
    ) -> Arc<Proxy> {
        let number = {
            let state = &mut *self.shared.state();
            state.dns.push((0..state.sites.len()).collect());
            state.routes.push(vec![line; state.sites.len()]);
            state.routes.len() - 1
        };
        let nodes = sites.iter().map(|site| format!("n{site}").into()).collect();
        let proxy = Proxy::start_with(self, number, ClusterConfig { nodes, ..config }, sites);
        self.proxies.lock().expect("the mutex is not poisoned").push(proxy.clone());
        proxy
    }

    /// Puts a restarted proxy in the place of the one with its number.
    pub fn install_proxy(&self, proxy: Arc<Proxy>) {
        let number = proxy.number;
        self.proxies.lock().expect("the mutex is not poisoned")[number] = proxy;
    }

    /// Kills a proxy and starts a replacement process after `span`.
    pub async fn replace_proxy(self: &Arc<Self>, number: usize, span: Duration) {
        self.shared.fault(format!("proxy {number}"), "killed", span);
        let killed = self.proxy(number);
        killed.kill();
        self.shared.sleep(span).await;
        // An overlapping fault may have restarted the proxy already. Keep one process per number.
        if Arc::ptr_eq(&killed, &self.proxy(number)) {
            let proxy = Proxy::start(self, number, false);
            self.proxies.lock().expect("nobody panics with it")[number] = proxy;
        }
    }

    /// Makes one proxy resolve a server's hostname to its spare, and cuts that proxy's connections
    /// to the old server, which keeps running.
    pub fn repoint_hostname(&self, proxy: usize, node: usize) {
        self.point_hostname(proxy, node, node + self.size.nodes + 1);
    }

    /// Gives every node a replica, and restarts the proxies with a failover margin that is long
    /// enough to stop old primaries. Returns once the nodes store their replica flags.
    pub async fn attach_replicas(self: &Arc<Self>) {
        {
            let state = &mut *self.shared.state();
            state.failover_margin = proxy::FENCING_MARGIN;
            for host in &mut state.sites[..self.size.nodes] {
                host.server.replica.is_connected = true;
            }
        }
        for number in 0..self.size.proxies {
            self.proxy(number).kill();
            self.install_proxy(Proxy::start(self, number, false));
        }
        self.shared.sleep(Duration::from_secs(3)).await;
    }

    /// Promotes the spare server of `node`, as a replica with `data`. The old primary keeps running
    /// without its replica, and no hostname changes.
    pub fn promote_replica(&self, node: usize, data: Snapshot) {
        let replica = node + self.size.nodes + 1;
        self.shared.fault(format!("node {node}"), "its replica is promoted", Duration::ZERO);
        let sites = &mut self.shared.state().sites;
        // After a total loss, tokens restart from the clock, so the replica's must not be behind.
        sites[replica].clock = sites[node].clock;
        sites[node].server.replica.is_cut_off = true;
        sites[replica].server.fail_over(data, &format!("promoted-{node}"));
    }

    /// Deletes the keys of a running server that start with `prefix`.
    pub fn delete_keys(&self, site: usize, prefix: &str) {
        let now = self.shared.now();
        let host = &mut self.shared.state().sites[site];
        for (key, ..) in host.server.keys(host.wall_clock(now)) {
            if key.starts_with(prefix) {
                host.server.delete(&key);
            }
        }
    }

    /// Stops a server for good, and lets its address drop all packets, as that of a deleted pod does.
    pub fn silence_server(&self, site: usize) {
        self.stop_server(site);
        let until = self.shared.now() + Duration::from_secs(600);
        for routes in &mut self.shared.state().routes {
            routes[site].requests_held_until = until;
        }
    }

    /// Stops a server for good.
    pub fn stop_server(&self, site: usize) {
        let wires = self.shared.state().sites[site].crash();
        wires.iter().for_each(|wire| {
            wire.cut(&self.shared, &self.proxy(wire.proxy).gate, "the server stopped")
        });
    }

    /// Waits for `count` writes of membership records, and returns the proxy that made the last one.
    pub async fn next_record_writer(&self, count: usize) -> usize {
        let (sender, mut writers) = mpsc::unbounded_channel();
        self.shared.state().record_writers = Some(sender);
        for _ in 1..count {
            writers.recv().await;
        }
        writers.recv().await.expect("the sender stays in the world's state")
    }

    /// Restarts all servers without data, and restarts all proxies in bootstrap mode.
    pub fn restart_all_empty(self: &Arc<Self>) {
        for number in 0..self.size.proxies {
            self.proxy(number).kill();
        }
        for site in &mut self.shared.state().sites {
            site.crash();
            site.restart(|_| false);
        }
        for number in 0..self.size.proxies {
            self.proxies.lock().expect("nobody panics with it")[number] =
                Proxy::start(self, number, true);
        }
    }

    /// Returns a new monotonic clock with a random rate error.
    pub fn monotonic(&self) -> MonotonicClock {
        MonotonicClock::new(
            self.shared.time,
            self.shared.with_rng(|rng| rng.random_range(-MAX_RATE_PPM..=MAX_RATE_PPM)),
        )
    }
}

/// Splits a lock ID into one ID for each key of its lease.
pub fn lock_parts(id: &LockId) -> Vec<LockId> {
    id.parts().unwrap_or_else(|| vec![id.clone()])
}

/// Returns the lease secret of a lock value, which adoption and revocation do not change.
pub fn lease_of(value: &str) -> &str {
    let nonce =
        value.split(';').next().and_then(|secret| secret.rsplit('.').next()).unwrap_or(value);
    nonce.get(..24).unwrap_or(value)
}
