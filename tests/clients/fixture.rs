//! Shared setup for the conformance scenarios: three nodes, two proxies, the client program and a
//! competing waiter.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use redlockd::proto::{AcquireRequest, Granted, get_response::State};
use tokio::task::JoinHandle;

use super::balancer::Balancer;
use super::driver::ConformanceDriver;
use super::languages::Program;
use crate::support::fault_gate::{FaultGate, in_front_of_all};
use crate::support::*;

/// Lease TTL for the scenarios. Renewal starts with two thirds of it left, which is the longest
/// stall that the tests tolerate.
pub const TTL: Duration = Duration::from_secs(5);
pub const TTL_MS: u64 = TTL.as_millis() as u64;

/// A TTL or wait time, in milliseconds, that no test reaches.
pub const LONG_MS: u64 = 240_000;

/// Returns a request for a free lock that a scenario needs before it starts. The request waits, so
/// that the proxy retries if a busy machine delays the first votes or the first token block.
pub fn setup_request(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: millis(LONG_MS), wait: millis(LONG_MS), ..request_for(name) }
}

/// Starts a proxy that reaches the nodes through the returned gates. The nodes must have names.
pub async fn proxy_behind_gates(cluster: &Cluster) -> (Proxy, Arc<Vec<FaultGate>>) {
    let gates = in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls = Vec::from_iter(gates.iter().map(FaultGate::url));
    let proxy = cluster.proxy().urls(&urls).start().await;
    (proxy, gates)
}

/// The servers of one conformance scenario.
pub struct Servers {
    pub cluster: Cluster,
    /// The proxy that the program connects to first.
    pub first: Proxy,
    /// The program's fallback proxy, which competing clients also use.
    pub second: Proxy,
    pub balancer: Option<Balancer>,
}

impl Servers {
    pub async fn start(program: &Program) -> Self {
        let Deployment { cluster, proxy: first } = Deployment::nodes(3).patient().start().await;
        let second = cluster.proxy().start().await;
        Self::with_proxies(program, cluster, first, second).await
    }

    /// Adds the program's load balancer, if any. It gets one address per proxy, so that the scenario
    /// still knows which proxy serves the program.
    pub async fn with_proxies(
        program: &Program,
        cluster: Cluster,
        first: Proxy,
        second: Proxy,
    ) -> Self {
        let balancer = match program.balancer {
            Some(kind) => {
                Some(Balancer::start(kind, program.uses_grpc, &[&[&first], &[&second]]).await)
            }
            None => None,
        };
        Self { cluster, first, second, balancer }
    }

    /// Returns the addresses of the load balancer, or else those of the proxies.
    pub fn urls(&self) -> Vec<String> {
        self.balancer.as_ref().map_or_else(
            || vec![self.first.url(), self.second.url()],
            |balancer| balancer.urls.clone(),
        )
    }

    /// Waits until the first proxy has exactly `waiters` waiting clients.
    pub async fn wait_for_waiters(&self, waiters: u32) {
        self.first.wait_for_metric("redlock_waiters", waiters).await;
    }

    /// Returns the sum of a metric series over both proxies.
    pub async fn metric_total(&self, series: &str) -> f64 {
        self.first.metric(series).await + self.second.metric(series).await
    }

    pub fn signal_proxies(&self, signal: Signal) {
        self.first.process.signal(signal);
        self.second.process.signal(signal);
    }

    /// Returns the longest remaining TTL of the lock's keys in milliseconds, or `None` if no node
    /// stores the lock.
    pub fn longest_pttl(&self, name: &str) -> Option<i64> {
        self.cluster.nodes.iter().filter_map(|node| node.pttl(name)).max()
    }

    /// Deletes the lock's key on every node, simulating data loss.
    pub fn delete_keys(&self, name: &str) {
        for node in &self.cluster.nodes {
            node.cli(&["DEL", &format!("lock:{name}")]);
        }
    }
}

/// The servers and the client program of a scenario that needs a network.
pub struct ScenarioFixture {
    pub servers: Servers,
    pub driver: ConformanceDriver,
}

impl ScenarioFixture {
    pub async fn start(program: Program) -> Self {
        Self::with_servers(Servers::start(&program).await, program)
    }

    pub fn with_servers(servers: Servers, program: Program) -> Self {
        Self { driver: ConformanceDriver::start(program.command, &servers.urls()), servers }
    }

    /// Queues a competing client for the lock at the second proxy.
    pub async fn rival(&self, name: &str) -> RivalWaiter {
        let mut client = self.servers.second.client().await;
        let request = AcquireRequest { wait: millis(LONG_MS), ..request_for(name) };
        let waiter = tokio::spawn(async move { granted(&mut client, request).await });

        self.servers.second.wait_for_metric("redlock_waiters", 1).await;
        RivalWaiter(waiter)
    }

    /// Asserts repeatedly, for the duration `time`, that lease `id` is valid and the rival is still
    /// waiting. The lease's validity must not exceed its `ttl`.
    pub async fn assert_held_for(
        &mut self,
        id: u64,
        ttl: Duration,
        rival: &RivalWaiter,
        time: Duration,
    ) {
        let started = Instant::now();
        while started.elapsed() < time {
            let valid_for = self.driver.valid_for(id).await;
            assert!(valid_for > 0 && Duration::from_millis(valid_for) <= ttl, "{valid_for}");
            rival.assert_still_waiting();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Releases lease `id`, then asserts that the rival acquires the lock and the program exits
    /// cleanly.
    pub async fn release_and_finish(mut self, id: u64, token: u64, rival: RivalWaiter) {
        rival.assert_still_waiting();
        self.driver.release(id, "released").await;
        rival.assert_acquires(&self.servers.second, token).await;

        self.driver.end().await;
        self.servers.cluster.wait_for_no_keys().await;
    }

    /// Returns the owner label and the fencing token of the lock's holder.
    pub async fn holder(&self, name: &str) -> Option<(String, u64)> {
        // On a busy machine, the program can move to the second proxy before its grant.
        for proxy in [&self.servers.first, &self.servers.second] {
            if let Some(State::Held(held)) = get(&mut proxy.client().await, name).await.state
                && let Some(token) = held.fencing_token
            {
                return Some((held.owner, token));
            }
        }
        None
    }
}

/// A competing client that is waiting for the lock.
pub struct RivalWaiter(JoinHandle<Granted>);

impl RivalWaiter {
    #[track_caller]
    pub fn assert_still_waiting(&self) {
        assert!(!self.0.is_finished(), "two clients hold the lock");
    }

    /// Asserts that the rival acquires the lock with a fencing token greater than `above`, then
    /// releases it.
    pub async fn assert_acquires(self, proxy: &Proxy, above: u64) {
        let grant = tokio::time::timeout(TEST_TIMEOUT, self.0)
            .await
            .expect("the lock to become free")
            .unwrap();
        assert!(token(&grant) > above);
        release(&mut proxy.client().await, &grant.lock_id).await;
    }
}
