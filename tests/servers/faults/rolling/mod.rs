//! Tests rolling restarts of three proxies and then of every node, while Rust clients acquire and
//! release locks at a steady rate. No request may fail, leases must not overlap, and tokens must
//! increase.
//!
//! `make prove-rolling` repeats the restarts. The submodules cover node replacement
//! (`make prove-replace`), proxy upgrades (`make prove-upgrade`) and prefix migrations
//! (`make prove-groups`).
mod groups;
mod lease_compatibility;
mod load;
mod recorder;
mod replace;
mod upgrade;
mod upgrade_policy;

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::oracle::history::Fault;
use crate::oracle::{Assumptions, check_history};
use crate::support::{Cluster, Deployment, Proxy, Redis, until, until_within};
use load::SteadyLoad;
use nix::sys::signal::Signal;
use recorder::CycleRecorder;

/// Allows for copying a full set of tombstones on a busy machine. It is below the default `max_ttl`,
/// so a quarantine cannot pass for a resync.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(240);

const NODES: usize = 5;
const PROXIES: usize = 3;

/// Redis options that fsync every write before replying, even during an AOF rewrite, so that a
/// restart loses no data.
const ALWAYS_FSYNC: [&str; 6] =
    ["--appendonly", "yes", "--appendfsync", "always", "--no-appendfsync-on-rewrite", "no"];

/// Number of acquire/release cycles that must complete while a process is down, and again before
/// the next one stops.
const CYCLES_PER_PHASE: usize = 50;

/// Returns the number of restarts per process and the cycles per second. Both are small unless
/// `ROLLS` is set.
fn rolls_and_pace() -> (usize, u32) {
    match std::env::var("ROLLS").ok().filter(|text| !text.is_empty()) {
        Some(text) => {
            (text.parse().unwrap_or_else(|_| panic!("ROLLS={text} is not a number")), 500)
        }
        None => (1, 100),
    }
}

/// A cluster, its three proxies and the recorded history of one rolling test.
struct RollingDeployment {
    cluster: Cluster,
    proxies: Vec<Proxy>,
    record: CycleRecorder,
}

impl RollingDeployment {
    async fn start(counter: CounterType) -> Self {
        let nodes = (0..NODES).map(|_| Redis::start(&ALWAYS_FSYNC)).collect();
        let builder = Deployment::on(nodes).patient();
        let cluster = match counter {
            CounterType::Designated => builder.counter_server().bootstrap().await,
            CounterType::Quorum => builder.bootstrap().await,
        };

        let mut proxies = Vec::new();
        for _ in 0..PROXIES {
            proxies.push(cluster.proxy().start().await);
        }
        Self::new(cluster, proxies).await
    }

    /// Starts the record, and waits until the running proxies are healthy.
    async fn new(cluster: Cluster, proxies: Vec<Proxy>) -> Self {
        let deployment = Self { cluster, proxies, record: CycleRecorder::default() };
        deployment.wait_until_healthy().await;
        deployment
    }

    /// Waits until every proxy is ready and reports that all nodes can vote.
    async fn wait_until_healthy(&self) {
        for proxy in &self.proxies {
            proxy.ready().await;
            until_within(RESYNC_TIMEOUT, "all nodes to vote", || async {
                (proxy.nodes().await.voting as usize == NODES).then_some(())
            })
            .await;
        }
    }

    /// Waits until every proxy is connected to `server`.
    async fn wait_until_connected_to(&self, server: &Redis) {
        let run_id = server.info("run_id");
        for proxy in &self.proxies {
            until("the new server to be seen", || async {
                proxy.nodes().await.nodes.iter().any(|node| node.run_id == run_id).then_some(())
            })
            .await;
        }
    }

    /// Waits until `CYCLES_PER_PHASE` cycles have both started and finished after `since`.
    async fn wait_for_cycles(&self, since: Instant) {
        let what = format!("{CYCLES_PER_PHASE} complete cycles");
        until(&what, || async {
            (self.record.cycles_since(since) >= CYCLES_PER_PHASE).then_some(())
        })
        .await;
    }

    async fn restart_proxy(&mut self, index: usize) {
        let began = Instant::now();
        self.proxies[index].process.signal(Signal::SIGTERM);
        let status = self.proxies[index].process.wait_for_exit().await;
        assert_eq!(status.code(), Some(0), "{}", self.proxies[index].log());
        self.wait_for_cycles(Instant::now()).await;

        self.proxies[index].restart().await;
        self.finish_restart(format!("proxy {} restarted", index + 1), began).await;
    }

    async fn restart_node(&mut self, index: usize) {
        let began = Instant::now();
        self.cluster.nodes[index].shut_down().await;
        self.wait_for_cycles(Instant::now()).await;

        self.cluster.nodes[index].restart();
        self.finish_restart(format!("node {} restarted", index + 1), began).await;
    }

    /// Asserts that no request failed, that the oracle finds no violation, and that enough cycles
    /// ran around each of the `restarts`.
    fn assert_no_violations(&self, restarts: usize) {
        let record = self.record.state();
        println!("{}", record.summary());
        assert!(
            record.failures.is_empty(),
            "{} calls failed: {:#?}",
            record.failures.len(),
            record.failures
        );

        let violations = check_history(&record.history, Assumptions::Hold);
        assert!(violations.is_empty(), "{} violations: {violations:#?}", violations.len());

        // Each restart needs one phase of cycles during it and one after it.
        assert_eq!(record.history.faults.len(), restarts);
        assert!(
            record.cycles.len() >= restarts * 2 * CYCLES_PER_PHASE,
            "{} pairs",
            record.cycles.len()
        );
    }

    /// Waits until the deployment is healthy and another phase of cycles has completed, then
    /// records the restart.
    async fn finish_restart(&self, event: String, began: Instant) {
        self.wait_until_healthy().await;
        let recovery_seconds = began.elapsed().as_secs_f64();

        self.wait_for_cycles(Instant::now()).await;
        let cycles = self.record.cycles_since(began);
        println!(
            "{event}: every node votes after {recovery_seconds:.1} s; {cycles} pairs begun and ended since"
        );

        let from = self.record.at(began);
        let until = self.record.now();
        self.record.state().history.faults.push(Fault {
            what: "restart".to_owned(),
            to: event,
            from,
            until,
        });
    }
}

/// The source of fencing tokens.
#[derive(Clone, Copy)]
enum CounterType {
    Designated,
    Quorum,
}

async fn rolling_restarts(counter: CounterType) {
    let (rolls, pace) = rolls_and_pace();
    let mut deployment = RollingDeployment::start(counter).await;
    let load = SteadyLoad::start(&deployment.proxies, &deployment.record, pace).await;
    deployment.wait_for_cycles(Instant::now()).await;

    for _ in 0..rolls {
        for index in 0..PROXIES {
            deployment.restart_proxy(index).await;
        }
        for index in 0..NODES {
            deployment.restart_node(index).await;
            load.assert_leases_held().await;
        }
    }

    load.assert_leases_moved();
    load.end().await;
    deployment.cluster.wait_for_no_keys().await;
    deployment.assert_no_violations(rolls * (PROXIES + NODES));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn rolling_restarts_fail_no_call() {
    rolling_restarts(CounterType::Designated).await;
}

/// With the quorum counter, a lock's latest token may be stored on only three of the five nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn rolling_restarts_fail_no_call_with_the_quorum_counter() {
    rolling_restarts(CounterType::Quorum).await;
}
