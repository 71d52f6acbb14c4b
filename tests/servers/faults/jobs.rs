//! Starts scheduled jobs in three regions at once, while nodes and proxies restart in turn.
//!
//! The machines have different time zones and share a rate limit, and half of the firings meet an
//! outage. Every period must have exactly one run. `make prove-jobs` runs 1,000.

use std::cell::Cell;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::api::access::permissions::AccessFixture;
use crate::support::clock::FakeWallClock;
use crate::support::fault_gate::{self, FaultGate, GateFaults};
use crate::support::*;

const REGIONS: usize = 3;

/// The time zone of each region's machine.
const TIME_ZONES: [&str; REGIONS] = ["UTC", "America/New_York", "Asia/Tokyo"];

const ONE_WAY_DELAY: Duration = Duration::from_millis(20);

/// The machines' requests per second at each proxy. One firing needs more than twice as many.
const RATE: u32 = 10;

/// The options of the jobs, which fire together. `PERIOD` is replaced by the firing's number.
const JOBS: [&str; 5] = [
    "--once-per minute report",
    "--once-per minute --and stock orders",
    "--at-most-every 4m sync-PERIOD",
    "--at-most-every 22h backup-PERIOD",
    NIGHTLY_JOB,
];

/// The job with a start time. Its time zone has no daylight saving time.
const NIGHTLY_JOB: &str = "--once-per day --time-zone Asia/Kolkata --not-before 03:00 nightly";

/// The Unix time of the first firing, which is 03:00 in Kolkata. Each later one is a day later.
const FIRST_FIRING: i64 = 1_800_048_600;

/// One proxy in each region, next to that region's node.
struct Regions {
    cluster: Cluster,
    proxies: Vec<Proxy>,
    /// The requests that the rate limit refused at proxies that have since been killed.
    refused: f64,
}

/// The connections of one region, which an outage interrupts.
struct Network {
    /// The gates between the region's proxy and each node.
    to_nodes: Arc<Vec<FaultGate>>,
    /// The gate between all machines and the region's proxy.
    to_proxy: FaultGate,
}

impl Network {
    fn restore(&self, region: usize) {
        self.to_proxy.open();
        for (node, gate) in self.to_nodes.iter().enumerate() {
            let delay = if node == region { Duration::ZERO } else { ONE_WAY_DELAY };
            gate.set(GateFaults { delay, ..GateFaults::default() });
        }
    }
}

/// The kind of outage, which affects every region.
#[derive(Clone, Copy, Debug)]
enum Outage {
    NodesRefuse,
    NodesAreSilent,
    ProxiesRefuse,
    ProxiesAreSilent,
}

impl Outage {
    const ALL: [Self; 4] =
        [Self::NodesRefuse, Self::NodesAreSilent, Self::ProxiesRefuse, Self::ProxiesAreSilent];

    async fn inject_for(self, length: Duration, networks: &[Network]) {
        for network in networks {
            match self {
                Self::NodesRefuse => network.to_nodes.iter().for_each(FaultGate::refuse),
                Self::NodesAreSilent => network.to_nodes.iter().for_each(FaultGate::hold_requests),
                Self::ProxiesRefuse => network.to_proxy.refuse(),
                Self::ProxiesAreSilent => network.to_proxy.hold_requests(),
            }
        }

        tokio::time::sleep(length).await;
        networks.iter().enumerate().for_each(|(region, network)| network.restore(region));
    }
}

async fn refused_requests(proxy: &Proxy) -> f64 {
    proxy.metric_sum("redlock_requests_total", "resource_exhausted").await
}

impl Regions {
    async fn start(access_file: &Path) -> (Self, Vec<Network>) {
        let cluster = Deployment::nodes(REGIONS).patient().named_nodes().bootstrap().await;

        let mut proxies = Vec::new();
        let mut networks = Vec::new();
        for region in 0..REGIONS {
            let to_nodes =
                fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
            let urls = Vec::from_iter(to_nodes.iter().map(FaultGate::url));
            let flags = ["--access-file", access_file.to_str().unwrap()];
            proxies.push(cluster.proxy().urls(&urls).flags(&flags).start().await);

            let to_proxy = FaultGate::in_front_of(proxies[region].grpc.port()).await;
            let network = Network { to_nodes, to_proxy };
            network.restore(region);
            networks.push(network);
        }

        let regions = Self { cluster, proxies, refused: 0.0 };
        regions.wait_for_votes().await;
        (regions, networks)
    }

    async fn wait_for_votes(&self) {
        for proxy in &self.proxies {
            proxy.wait_for_voting(REGIONS as u32).await;
        }
    }

    /// Kills and restarts the nodes and the proxies in turn until `is_done`. Returns their number.
    async fn restart_in_turn(&mut self, is_done: &Cell<bool>) -> usize {
        let mut restarts = 0;
        while !is_done.get() {
            let region = restarts / 2 % REGIONS;
            if restarts % 2 == 0 {
                self.cluster.nodes[region].kill();
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.cluster.nodes[region].restart_empty();

                // Every proxy must see the restart before it can report that the node votes again.
                until("the node to be resynced", || async {
                    let record = self.cluster.nodes[region].cli(&["GET", "redlockd:member"]);
                    (record.contains("run_id=") && !record.contains("joining=")).then_some(())
                })
                .await;
            } else {
                self.refused += refused_requests(&self.proxies[region]).await;
                self.proxies[region].process.kill();
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.proxies[region].restart().await;
            }

            self.wait_for_votes().await;
            restarts += 1;
        }
        restarts
    }
}

/// Waits until no running node stores a lock that `options` names.
///
/// A killed proxy can leave a key behind for one TTL. A real period outlasts that key, but the
/// periods of this test pass in seconds.
async fn wait_for_leftover_keys(options: &str, node_ports: &[u16]) {
    let keys = Vec::from_iter(options.split(' ').map(|word| format!("lock:{word}")));
    let has_key = |port: &u16| {
        let reply = Command::new("redis-cli")
            .args(["-p", &port.to_string(), "EXISTS"])
            .args(&keys)
            .output()
            .unwrap();
        String::from_utf8_lossy(&reply.stdout).trim().parse().is_ok_and(|count: u32| count > 0)
    };

    until("the keys of the previous period to expire", || async {
        (!node_ports.iter().any(has_key)).then_some(())
    })
    .await;
}

/// The machines of all regions.
struct Machines<'a> {
    clock: FakeWallClock,
    servers: Vec<String>,
    token_file: &'a Path,
}

/// The outcome of one job's firing on all machines.
struct Firing {
    runs: usize,
    has_error: bool,
    messages: String,
}

impl Machines<'_> {
    fn set_clocks(&self, unix_time: i64) {
        let now_us = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros();
        self.clock.set_offset(unix_time * 1_000_000 - i64::try_from(now_us).unwrap());
    }

    /// Starts one job on every machine. Each machine prefers the proxy in its own region.
    async fn fire(&self, options: String) -> Firing {
        let log = tempfile::NamedTempFile::new().unwrap();
        let messages = tempfile::NamedTempFile::new().unwrap();

        let mut machines = Vec::from_iter((0..REGIONS).map(|region| {
            let servers = [&self.servers[region..], &self.servers[..region]].concat().join(",");
            let mut command = redlockd();
            command.envs(self.clock.environment()).env("TZ", TIME_ZONES[region]);
            command.args(["run", "-E", "0", "--server", &servers, "--token-file"]);
            command.arg(self.token_file).args(options.split(' '));
            command.args(["--", "sh", "-c", "echo >> \"$0\""]).arg(log.path()).stdin(Stdio::null());
            command.stderr(std::fs::File::options().append(true).open(messages.path()).unwrap());
            Process::spawn(&mut command)
        }));

        let statuses = join_all(machines.iter_mut().map(Process::wait_for_exit)).await;
        Firing {
            runs: std::fs::read(log.path()).unwrap().len(),
            has_error: statuses.iter().any(|status| !status.success()),
            messages: std::fs::read_to_string(messages.path()).unwrap(),
        }
    }
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn a_job_runs_once_in_every_period() {
    let (periods, longest_outage) =
        env_number("PERIODS").map_or((10, 1_000), |count| (count, 5_000));
    let seed = env_number("SEED").unwrap_or_else(rand::random);
    let mut rng = StdRng::seed_from_u64(seed);

    let access = AccessFixture::new();
    access.write(&[("worker", &format!("lock = [\"*\"]\nrate = {RATE}"))]);
    let mut file = std::fs::File::options().append(true).open(access.file()).unwrap();
    writeln!(file, "[anybody]\noperate = true").unwrap();

    let (mut regions, networks) = Regions::start(&access.file()).await;
    let node_ports = Vec::from_iter(regions.cluster.nodes.iter().map(|node| node.port));
    let machines = Machines {
        clock: FakeWallClock::new(),
        servers: networks.iter().map(|network| network.to_proxy.address.to_string()).collect(),
        token_file: &access.token("worker"),
    };

    let is_done = Cell::new(false);
    let mut firings = Vec::new();
    let mut outages = 0;
    let jobs = async {
        for number in 0..periods.div_ceil(JOBS.len() as u64) {
            wait_for_leftover_keys(&JOBS.join(" "), &node_ports).await;
            let time = FIRST_FIRING + 86_400 * i64::try_from(number).unwrap();
            machines.set_clocks(time - 600 * rng.random_range(1..=18));
            let early = machines.fire(NIGHTLY_JOB.to_owned()).await;
            assert_eq!(early.runs, 0, "{}", early.messages);
            assert!(!early.has_error, "{}", early.messages);

            // The outage starts as the machines connect, acquire the lock or store the marker.
            let outage = (number % 2 == 0).then(|| {
                let [delay, length] = [1_500, longest_outage]
                    .map(|max_ms| Duration::from_millis(rng.random_range(0..=max_ms)));
                let delay = if rng.random() { Duration::ZERO } else { delay };
                (Outage::ALL[rng.random_range(0..Outage::ALL.len())], delay, length)
            });
            let interrupt = async {
                if let Some((outage, delay, length)) = outage {
                    tokio::time::sleep(delay).await;
                    outage.inject_for(length, &networks).await;
                    outages += 1;
                }
            };

            machines.set_clocks(time);
            let fire = |job: &str| machines.fire(job.replace("PERIOD", &number.to_string()));
            let ((), results) = tokio::join!(interrupt, join_all(JOBS.map(fire)));

            for (job, firing) in JOBS.iter().zip(&results) {
                if firing.runs != 1 || firing.has_error {
                    let Firing { runs, messages, .. } = firing;
                    println!("`{job}`, firing {number}, {outage:?}: {runs} runs\n{messages}");
                }
            }
            firings.extend(results);
        }
        is_done.set(true);
    };
    let ((), restarts) = tokio::join!(jobs, regions.restart_in_turn(&is_done));

    let refused = join_all(regions.proxies.iter().map(refused_requests)).await;
    let refused = regions.refused + refused.iter().sum::<f64>();
    let count =
        |matches: fn(&Firing) -> bool| firings.iter().filter(|firing| matches(firing)).count();
    let twice = count(|firing| firing.runs > 1);
    let never = count(|firing| firing.runs == 0);
    println!(
        "SEED={seed}: {} periods, {restarts} restarts, {outages} outages, {refused} requests over \
         the rate limit, {} periods with an error on a machine",
        firings.len(),
        count(|firing| firing.has_error)
    );
    println!("periods with two runs: {twice}\nperiods with no run: {never}");

    assert_eq!(twice, 0);
    assert_eq!(never, 0);
    assert!(periods < 100 || refused > 0.0, "the machines never reached the rate limit");
}
