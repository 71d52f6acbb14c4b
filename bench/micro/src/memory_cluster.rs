//! A coordinator connected to in-memory nodes, for benchmarking uncontended locks.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::Coordinator;
use redlockd_cluster::coordinator::acquire::request::AcquireRequest;
use redlockd_cluster::coordinator::caller_info::CallerInfo;
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::groups::builder::{GroupServers, GroupSettings, ProxyBuilder, Server};
use redlockd_engine::lease::validity::DriftFactor;
use redlockd_engine::lease::{LockName, Ttl};
use redlockd_engine::membership::{
    ClusterConfig, FencingCounterKind, NodeGroupConfig, SafetyCheck,
};
use redlockd_redis::metrics::Registry;
use redlockd_redis::node::link::LinkConfig;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep};

use crate::env::FixedEnv;
use crate::memory_node::MemoryNode;

/// The number of lock nodes, as in a typical deployment.
pub const NODES: usize = 5;

/// The request timeout for the lock nodes and the token counter. In-memory nodes never reach it.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Builds a single-threaded runtime like the proxy's default. Its clock is paused and advances only
/// while all tasks are idle.
pub fn runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("building a Tokio runtime without I/O cannot fail")
}

fn ttl(ms: u64) -> Ttl {
    Ttl::from_millis(ms, Ttl::LONGEST).expect("the benchmark's TTL is within the allowed range")
}

/// Returns the lock name `orders/<number>`.
pub fn name(number: usize) -> LockName {
    LockName::new(&format!("orders/{number}")).expect("the generated lock name is valid")
}

/// A coordinator with in-memory nodes: a proxy without gRPC or networking.
pub struct MemoryCluster {
    coordinator: Arc<Coordinator>,
    /// The caller metadata, created once and shared by all requests.
    caller_info: Arc<CallerInfo>,
}

impl MemoryCluster {
    /// Starts the coordinator and waits until all nodes can vote. Must run on [`runtime`].
    pub async fn start() -> Self {
        let registry = Registry::new().expect("the built-in histogram buckets are valid");
        let builder = ProxyBuilder::new(Arc::new(FixedEnv::default()), Arc::new(registry));
        let spawn = &mut |_, task| drop(tokio::spawn(task));
        let router = builder.build("micro".into(), &[settings()], spawn);

        let coordinator = router.weakest().workers[0].coordinator.clone();
        let started = Instant::now();
        while coordinator.voting() < NODES || coordinator.ready().is_err() {
            assert!(
                started.elapsed() < TIMEOUT,
                "the proxy is not ready: {:?}",
                coordinator.ready()
            );
            sleep(Duration::from_millis(1)).await;
        }
        Self { coordinator, caller_info: Arc::default() }
    }

    /// Acquires and releases a lock as the gRPC handlers do, and returns the fencing token.
    pub async fn acquire_and_release(&self, name: &LockName) -> u64 {
        let spec = AcquireRequest::new(
            name.clone(),
            ttl(10_000),
            self.caller_info.clone(),
            Instant::now(),
        );
        let grant = self
            .coordinator
            .acquire(spec)
            .await
            .expect("acquiring an uncontended lock should succeed");
        let id = grant.lock_id();
        assert!(grant.answer().is_some(), "the lease cannot expire while the clock is paused");
        grant.delivered();
        assert_eq!(self.coordinator.release(&id).await.ok(), Some(ReleaseOutcome::Released));
        id.token.expect("the grant has a fencing token because the request required one").get()
    }
}

fn settings() -> GroupSettings<'static> {
    let names: Vec<Arc<str>> = (1..=NODES).map(|number| format!("n{number}").into()).collect();
    let max_ttl = ttl(300_000);
    let cluster = ClusterConfig {
        nodes: names.clone(),
        counter: FencingCounterKind::Designated,
        max_ttl,
        drift: DriftFactor::DEFAULT,
        bootstrap: false,
        can_resync: true,
        group: NodeGroupConfig { key_prefix: "lock:".into(), ..NodeGroupConfig::default() },
    };

    let servers = move || {
        let server = |address: &Arc<str>| Server {
            address: address.clone(),
            node: Box::new(MemoryNode::new(address, &names.join(","))),
            link: LinkConfig::new(TIMEOUT, max_ttl.as_duration()),
        };
        GroupServers {
            nodes: names.iter().map(server).collect(),
            counter: Some(server(&"fence".into())),
        }
    };
    // The nodes answer only the operations of an acquire and a release.
    GroupSettings {
        runs_periodic_jobs: false,
        lifted_checks: SafetyCheck::ALL.into(),
        ..GroupSettings::new(cluster, servers)
    }
}
