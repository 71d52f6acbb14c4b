//! Runs two groups of nodes and three proxies, connected through TCP relays, and injects faults
//! into them. The default group has the quorum counter, and the other one a counter server.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::Signal;
use tempfile::NamedTempFile;
use tonic::transport::Channel;

use super::clients::LONGEST_TTL_MS;
use super::plan::{FaultAction, GROUPS, NODES, PROXIES, PlannedFault, Target};
use crate::cluster::groups::group_file;
use crate::support::clock::FakeWallClock;
use crate::support::fault_gate::{self, FaultGate, GateFaults};
use crate::support::foreign_keys::{self, ForeignKeys};
use crate::support::{DURABLE, Proxy, ProxyBuilder, Redis, node_names};

/// The proxy flags. Timeouts are short, so that a proxy detects a fault while it lasts.
const FLAGS: [&str; 10] = [
    "--nodes-failover-margin",
    "1s",
    "--nodes-timeout",
    "150ms",
    "--fencing-timeout",
    "200ms",
    "--limits-max-ttl",
    "5s",
    "--limits-default-ttl",
    "5s",
];

/// The longest lifetime of lease metadata: two minutes plus the lease's TTL.
const METADATA_TTL_MS: i64 = 120_000 + LONGEST_TTL_MS as i64;

/// The gRPC channel to each proxy. An entry is replaced when its proxy restarts on a new address.
pub type ProxyChannels = Arc<Mutex<Vec<Channel>>>;

/// The servers and proxies of a fault run, with the clocks and gates that inject its faults.
pub struct FaultDeployment {
    /// The nodes of all groups, followed by the counter server.
    servers: Vec<Redis>,
    /// The keys that another program has stored on each server.
    foreign_keys: Vec<ForeignKeys>,
    clocks: Vec<FakeWallClock>,
    /// The TCP relays of each proxy, one for each server.
    gates: Vec<Arc<Vec<FaultGate>>>,
    proxies: Vec<Proxy>,
    pub channels: ProxyChannels,
}

impl FaultDeployment {
    pub async fn start() -> Self {
        let clocks: Vec<FakeWallClock> = (0..NODES).map(|_| FakeWallClock::new()).collect();
        let nodes =
            clocks.iter().map(|clock| Redis::start_with_env(&DURABLE, &[], clock.environment()));
        let servers: Vec<Redis> = nodes.chain([Redis::start(&DURABLE)]).collect();
        let foreign_keys = servers.iter().map(ForeignKeys::write).collect();

        let mut gates = Vec::new();
        for _ in 0..PROXIES {
            gates.push(fault_gate::in_front_of_all(servers.iter().map(|server| server.port)).await);
        }

        let (builder, _config_file) = proxy_builder(&gates[0]);
        builder.patient().bootstrap().await;

        let mut proxies = Vec::new();
        for proxy_gates in &gates {
            let proxy = spawn_proxy(proxy_gates).await;
            proxy.wait_for_all_nodes().await;
            proxies.push(proxy);
        }

        let channels = Arc::new(Mutex::new(proxies.iter().map(channel).collect()));
        let deployment = Self { servers, foreign_keys, clocks, gates, proxies, channels };
        deployment.wait_until_idle().await;
        deployment
    }

    /// Waits until every proxy is ready and idle.
    pub async fn wait_until_idle(&self) {
        for proxy in &self.proxies {
            proxy.ready().await;
            proxy.idle().await;
        }
    }

    /// Returns the keys on the nodes that should have expired or been deleted after an idle period.
    pub fn leftovers(&self) -> Vec<(Target, String)> {
        let nodes = self.servers[..NODES].iter().enumerate();
        nodes
            .flat_map(|(index, node)| {
                leftovers(node).into_iter().map(move |key| (Target::Node(index), key))
            })
            .collect()
    }

    pub fn assert_foreign_keys_unchanged(&self) {
        for (keys, server) in self.foreign_keys.iter().zip(&self.servers) {
            keys.assert_unchanged(server);
        }
    }

    pub fn begin(&mut self, fault: &PlannedFault) {
        for target in &fault.targets {
            match (fault.kind.action, *target) {
                (FaultAction::Killed, Target::Proxy(index)) => self.proxies[index].process.kill(),
                (FaultAction::Paused | FaultAction::StoppedLong, Target::Proxy(index)) => {
                    self.signal(index, Signal::SIGSTOP)
                }
                (_, Target::Proxy(_)) => unreachable!("{fault:?}"),

                (FaultAction::Killed, server) => self.server(server).kill(),
                (FaultAction::Emptied, server) => {
                    let lost = std::mem::take(&mut self.foreign_keys[server_index(server)]);
                    lost.assert_unchanged(self.server(server));
                    self.server(server).kill();
                }
                (FaultAction::Paused | FaultAction::StoppedLong, server) => {
                    self.server(server).pause()
                }

                (FaultAction::ClockForward, Target::Node(index)) => {
                    self.clocks[index].set_offset(micros(fault.clock_step))
                }
                (FaultAction::ClockBack, Target::Node(index)) => {
                    self.clocks[index].set_offset(-micros(fault.clock_step))
                }

                (_, server) => {
                    self.gates_of(server, fault).for_each(|gate| inject_network_fault(gate, fault))
                }
            }
        }
    }

    pub async fn end(&mut self, fault: &PlannedFault) {
        for target in &fault.targets {
            match (fault.kind.action, *target) {
                (FaultAction::Killed, Target::Proxy(index)) => {
                    self.proxies[index] = spawn_proxy(&self.gates[index]).await;
                    self.channels.lock().unwrap()[index] = channel(&self.proxies[index]);
                }
                (_, Target::Proxy(index)) => self.signal(index, Signal::SIGCONT),

                (FaultAction::Killed, server) => self.server(server).restart(),
                (FaultAction::Emptied, server) => self.server(server).restart_empty(),
                (FaultAction::Paused | FaultAction::StoppedLong, server) => {
                    self.server(server).resume()
                }
                (FaultAction::ClockForward | FaultAction::ClockBack, Target::Node(index)) => {
                    self.clocks[index].set_offset(0)
                }

                (FaultAction::Discarded, server) => self.gates_of(server, fault).for_each(|gate| {
                    gate.reset();
                    gate.open();
                }),
                (_, server) => self.gates_of(server, fault).for_each(FaultGate::open),
            }
        }
    }

    fn signal(&self, proxy: usize, signal: Signal) {
        self.proxies[proxy].process.signal(signal);
    }

    fn server(&mut self, target: Target) -> &mut Redis {
        &mut self.servers[server_index(target)]
    }

    fn gates_of(&self, target: Target, fault: &PlannedFault) -> impl Iterator<Item = &FaultGate> {
        let server = server_index(target);
        let only_proxy = fault.only_proxy;
        let affected = self
            .gates
            .iter()
            .enumerate()
            .filter(move |(proxy, _)| only_proxy.is_none_or(|only| only == *proxy));
        affected.map(move |(_, gates)| &gates[server])
    }
}

fn server_index(target: Target) -> usize {
    match target {
        Target::Node(index) => index,
        Target::Counter => NODES,
        Target::Proxy(_) => unreachable!("a proxy is no Redis server"),
    }
}

fn leftovers(node: &Redis) -> Vec<String> {
    const ALL: &str = "local all = {} \
        for _, key in ipairs(redis.call('KEYS', '*')) do all[#all + 1] = redis.call('PTTL', key) .. ' ' .. key end \
        return all";
    let all = node.cli(&["EVAL", ALL, "0"]);
    let keys = all.lines().filter_map(|line| line.split_once(' '));

    let is_leftover = |(left_ms, key): &(&str, &str)| {
        let left: i64 = left_ms.parse().unwrap();
        match key.strip_prefix("redlockd:") {
            Some(own)
                if ["member", "identity", "migration", "ended"].contains(&own)
                    || own.starts_with("fence:")
                    || own.starts_with("in-use:") =>
            {
                false
            }
            // Lease metadata outlives its lease.
            Some(own) if own.starts_with("about:") => !(0..=METADATA_TTL_MS).contains(&left),
            _ => !key.contains(foreign_keys::MARK),
        }
    };
    keys.filter(is_leftover).map(|(_, key)| key.to_owned()).collect()
}

fn inject_network_fault(gate: &FaultGate, fault: &PlannedFault) {
    match fault.kind.action {
        FaultAction::RequestsHeld => gate.hold_requests(),
        FaultAction::RepliesHeld => gate.hold_replies(),
        FaultAction::BlackHoled | FaultAction::Discarded => {
            gate.set(GateFaults { requests: true, replies: true, ..GateFaults::default() })
        }
        FaultAction::Slow => gate.set(GateFaults { delay: fault.delay, ..GateFaults::default() }),
        FaultAction::Reset => gate.reset(),
        FaultAction::Refused => gate.refuse(),
        FaultAction::ReplySwallowed => gate.swallow_next_reply(),
        other => unreachable!("{other:?} is no fault of a connection"),
    }
}

/// Returns the builder of a proxy that connects through `gates`, and the file that it must read.
fn proxy_builder(gates: &[FaultGate]) -> (ProxyBuilder, NamedTempFile) {
    let urls: Vec<String> = gates.iter().map(FaultGate::url).collect();
    let [default, eu] = GROUPS.clone().map(|group| &urls[group]);

    // Each proxy reaches the nodes at other addresses, so the nodes need names.
    let names: Vec<String> = (1..=eu.len()).map(|number| format!("eu{number}")).collect();
    let file =
        group_file("", eu, &format!("nodes.names = {names:?}\nfencing.url = {:?}", urls[NODES]));
    let builder = Proxy::builder()
        .urls(default)
        .flags(&["--nodes-names", &node_names(default.len())])
        .flags(&FLAGS)
        .config_file(file.path());
    (builder, file)
}

/// Starts a proxy without waiting for its nodes, which can have active faults.
async fn spawn_proxy(gates: &[FaultGate]) -> Proxy {
    let (builder, _config_file) = proxy_builder(gates);
    builder.spawn().await
}

fn channel(proxy: &Proxy) -> Channel {
    Channel::from_shared(proxy.url()).unwrap().connect_lazy()
}

fn micros(clock_step: Duration) -> i64 {
    clock_step.as_micros() as i64
}

/// A running server observes a step of its fake clock, and the step changes when its keys expire.
#[tokio::test]
#[ignore = "slow fault run"]
async fn a_clock_can_be_set_while_its_server_runs() {
    let clock = FakeWallClock::new();
    let node = Redis::start_with_env(&[], &[], clock.environment());
    let unix_time =
        |node: &Redis| node.cli(&["TIME"]).lines().next().unwrap().parse::<i64>().unwrap();
    let before = unix_time(&node);
    node.cli(&["SET", "lock:a", "x", "PX", "3600000"]);

    clock.set_offset(3_000_000_000);
    assert!((before + 3_000..before + 3_300).contains(&unix_time(&node)));
    assert!((1..=600_000).contains(&node.pttl("a").unwrap()));

    clock.set_offset(-3_000_000_000);
    assert!(unix_time(&node) < before - 2_000);
    assert!(node.pttl("a").unwrap() > 6_000_000);

    clock.set_offset(7_200_000_000);
    assert_eq!(node.pttl("a"), None);
}
