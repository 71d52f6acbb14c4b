//! Shared setup for the conformance scenarios: three nodes, two proxies, the client program and a
//! competing waiter.

use std::sync::Arc;
use std::time::{Duration, Instant};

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

/// A TTL or wait time, in milliseconds, that no test reaches.
pub const LONG_MS: u64 = 240_000;

/// Returns a request for a free lock that a scenario needs before it starts. The request waits, so
/// that the proxy retries if a busy machine delays the first votes or the first token block.
pub fn setup_request(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: millis(LONG_MS), wait: millis(LONG_MS), ..request_for(name) }
}

/// Starts a proxy that reaches the nodes through the returned gates.
pub async fn proxy_behind_gates(cluster: &Cluster) -> (Proxy, Arc<Vec<FaultGate>>) {
    let gates = in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls = Vec::from_iter(gates.iter().map(FaultGate::url));
    let proxy = Proxy::start_without_counter_server(&urls, &[]).await;
    wait_for_voting(&proxy, 3).await;
    proxy.ready().await;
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
        let cluster = Cluster::start(3);
        let first = Proxy::start_all_voting(&cluster, &[]).await;
        Self::with_first_proxy(program, cluster, first).await
    }

    /// Adds the second proxy. A load balancer gets one address per proxy, so that the scenario still
    /// knows which proxy serves the program.
    pub async fn with_first_proxy(program: &Program, cluster: Cluster, first: Proxy) -> Self {
        let second = Proxy::start_all_voting(&cluster, &[]).await;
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
        let waits = async || self.first.metric("redlock_waiters").await == f64::from(waiters);
        until(&format!("{waiters} waiters"), || async { waits().await.then_some(()) }).await;
    }

    /// Deletes the lock's key on every node, simulating data loss.
    pub fn delete_keys(&self, name: &str) {
        self.cluster
            .nodes
            .iter()
            .for_each(|node| drop(node.cli(&["DEL", &format!("lock:{name}")])));
    }
}

/// The servers and the client program of a scenario that needs a network.
pub struct ScenarioFixture {
    pub servers: Servers,
    pub program: ConformanceDriver,
}

impl ScenarioFixture {
    pub async fn start(program: Program) -> Self {
        Self::with_servers(Servers::start(&program).await, program)
    }

    pub fn with_servers(servers: Servers, program: Program) -> Self {
        Self { program: ConformanceDriver::start(program.command, &servers.urls()), servers }
    }

    /// Queues a competing client for the lock at the second proxy.
    pub async fn rival(&self, name: &str) -> RivalWaiter {
        let (mut client, request) = (
            self.servers.second.client().await,
            AcquireRequest { wait: millis(LONG_MS), ..request_for(name) },
        );
        let taking = tokio::spawn(async move { granted(&mut client, request).await });
        until("the rival to join the wait queue", || async {
            (self.servers.second.metric("redlock_waiters").await == 1.0).then_some(())
        })
        .await;
        RivalWaiter(taking)
    }

    /// Asserts repeatedly, for the duration `time`, that lease `id` is valid and the rival is still
    /// waiting.
    pub async fn assert_held_for(&mut self, id: u64, rival: &RivalWaiter, time: Duration) {
        let began = Instant::now();
        while began.elapsed() < time {
            let valid_for = self.program.valid_for(id).await;
            assert!(valid_for > 0 && valid_for <= TTL.as_millis() as u64, "{valid_for}");
            rival.assert_still_waiting();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Releases lease `id`, then asserts that the rival acquires the lock and the program exits
    /// cleanly.
    pub async fn release_and_finish(mut self, id: u64, token: u64, rival: RivalWaiter) {
        rival.assert_still_waiting();
        self.program.release(id, "released").await;
        rival.assert_acquires(&self.servers.second, token).await;
        self.program.end().await;
        self.servers.cluster.wait_for_no_keys().await;
    }

    /// Returns the owner label and, if the first proxy knows it, the fencing token of the lock's
    /// holder.
    pub async fn holder(&self, name: &str) -> Option<(String, Option<u64>)> {
        match get(&mut self.servers.first.client().await, name).await.state {
            Some(State::Held(held)) => Some((held.owner, held.fencing_token)),
            _ => None,
        }
    }
}

/// A competing client that is waiting for the lock.
pub struct RivalWaiter(JoinHandle<Granted>);

impl RivalWaiter {
    #[track_caller]
    pub fn assert_still_waiting(&self) {
        assert!(!self.0.is_finished(), "two have the lock");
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
