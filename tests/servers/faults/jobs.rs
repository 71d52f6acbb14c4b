//! Starts a scheduled job in three regions at once, while nodes and proxies restart in turn. Every
//! period must have one run, or an error that somebody can notice. `make prove-jobs` runs 1,000.

use std::cell::Cell;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;

use crate::support::clock::FakeWallClock;
use crate::support::fault_gate::{self, FaultGate, GateFaults};
use crate::support::*;

const REGIONS: usize = 3;

const ONE_WAY_DELAY: Duration = Duration::from_millis(20);

/// The options of the jobs, which run side by side. `PERIOD` is replaced by the period's number.
const JOBS: [&str; 4] = [
    "--once-per minute report",
    "--once-per minute --and stock orders",
    "--at-most-every 4m sync-PERIOD",
    "--at-most-every 22h backup-PERIOD",
];

/// One proxy in each region, next to that region's node.
struct Regions {
    cluster: Cluster,
    proxies: Vec<Proxy>,
    _gates: Vec<Arc<Vec<FaultGate>>>,
}

impl Regions {
    async fn start() -> Self {
        let (cluster, mut proxies, mut all_gates) =
            (Cluster::start(REGIONS), Vec::new(), Vec::new());
        for region in 0..REGIONS {
            let gates =
                fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
            for (_, gate) in gates.iter().enumerate().filter(|(node, _)| *node != region) {
                gate.set(GateFaults { delay: ONE_WAY_DELAY, ..GateFaults::default() });
            }
            let urls = Vec::from_iter(gates.iter().map(FaultGate::url));
            proxies.push(Proxy::start_unready(&urls, &cluster.fence.url(), &[]).await);
            all_gates.push(gates);
        }
        let regions = Self { cluster, proxies, _gates: all_gates };
        regions.wait_for_votes().await;
        regions
    }

    async fn wait_for_votes(&self) {
        for proxy in &self.proxies {
            until("every node to vote", || async {
                (proxy.nodes().await.voting as usize == REGIONS).then_some(())
            })
            .await;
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

/// The outcome of one firing on all machines.
struct Firing {
    runs: usize,
    has_error: bool,
}

/// Waits until no running node stores a lock that `options` names.
///
/// A killed proxy can leave a key behind for one TTL. A real minute outlasts that key, but the
/// minutes of this test pass in about a second.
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

/// Fires one job `periods` times. Each machine prefers the proxy in its own region.
async fn fire(
    options: &str,
    periods: usize,
    servers: &[String],
    node_ports: &[u16],
) -> Vec<Firing> {
    let (clock, log, mut firings) =
        (FakeWallClock::new(), tempfile::NamedTempFile::new().unwrap(), Vec::new());
    let messages = tempfile::NamedTempFile::new().unwrap();
    let command = |region: usize, period: usize| -> Command {
        let servers =
            Vec::from_iter((0..REGIONS).map(|next| servers[(region + next) % REGIONS].as_str()))
                .join(",");
        let mut command = redlockd();
        command.envs(clock.environment()).args(["run", "-E", "0", "--server", &servers]);
        command.args(options.replace("PERIOD", &period.to_string()).split(' '));
        command.args(["--", "sh", "-c", "echo >> \"$0\""]).arg(log.path()).stdin(Stdio::null());
        command.stderr(std::fs::File::options().append(true).open(messages.path()).unwrap());
        command
    };
    for period in 0..periods {
        wait_for_leftover_keys(options, node_ports).await;
        // Each firing starts a new minute on the machines' clock.
        let now_us = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros();
        clock.set_offset(
            (1_800_000_000 + 60 * period as i64) * 1_000_000 - i64::try_from(now_us).unwrap(),
        );
        [&log, &messages].map(|file| std::fs::write(file, "")).into_iter().for_each(Result::unwrap);
        let mut machines =
            Vec::from_iter((0..REGIONS).map(|region| Process::spawn(&mut command(region, period))));
        let has_error = join_all(machines.iter_mut().map(Process::wait_for_exit))
            .await
            .iter()
            .any(|status| !status.success());
        let runs = std::fs::read(log.path()).unwrap().len();
        if runs != 1 {
            println!(
                "`{options}`, period {period}: {runs} runs\n{}",
                std::fs::read_to_string(messages.path()).unwrap()
            );
        }
        firings.push(Firing { runs, has_error });
    }
    firings
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_runs_once_in_every_period() {
    let periods: usize = std::env::var("PERIODS").map_or(40, |periods| periods.parse().unwrap());
    let (mut regions, is_done) = (Regions::start().await, Cell::new(false));
    let servers = Vec::from_iter(regions.proxies.iter().map(Proxy::url));
    let node_ports = Vec::from_iter(regions.cluster.nodes.iter().map(|node| node.port));
    let jobs = async {
        let firings = join_all(
            JOBS.map(|options| fire(options, periods.div_ceil(JOBS.len()), &servers, &node_ports)),
        )
        .await;
        is_done.set(true);
        firings
    };
    let (firings, restarts) = tokio::join!(jobs, regions.restart_in_turn(&is_done));
    let count = |matches: fn(&Firing) -> bool| {
        firings.iter().flatten().filter(|firing| matches(firing)).count()
    };
    let (all, once, twice) =
        (count(|_| true), count(|firing| firing.runs == 1), count(|firing| firing.runs > 1));
    let unnoticed = count(|firing| firing.runs == 0 && !firing.has_error);
    println!(
        "{all} periods, {restarts} restarts: {once} with one run, {} with an error",
        count(|firing| firing.has_error)
    );
    println!("periods with two runs: {twice}\nperiods with no run and no error: {unnoticed}");
    assert_eq!((twice, unnoticed), (0, 0));
    assert!(once * 2 > all, "most periods must have a run");
}
