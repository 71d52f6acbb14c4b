//! A coordinator connected to in-memory nodes, for benchmarking uncontended locks.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::coordinator::acquire::request::AcquireRequest;
use redlockd_cluster::coordinator::caller_info::CallerInfo;
use redlockd_cluster::coordinator::health::node_observer::NodeObserver;
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::token::block_allocator::TokenBlockAllocator;
use redlockd_cluster::coordinator::token::designated_counter::CounterServerClient;
use redlockd_cluster::coordinator::{Coordinator, CoordinatorSettings, FencingCounter};
use redlockd_engine::lease::validity::DriftFactor;
use redlockd_engine::lease::{LockName, Ttl};
use redlockd_engine::membership::{ClusterConfig, FencingCounterKind};
use redlockd_engine::quorum::Quorum;
use redlockd_redis::metrics::{Metrics, NodeMetrics, Registry};
use redlockd_redis::node::link::{LinkConfig, NodeLink};
use redlockd_redis::node::membership::{MembershipHandle, SharedMembershipState};
use redlockd_redis::node::time_and_random::Env;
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
        let env: Arc<dyn Env> = Arc::new(FixedEnv::default());
        let names: Vec<Arc<str>> = (1..=NODES).map(|number| format!("n{number}").into()).collect();
        let metrics = Arc::new(
            Registry::new()
                .expect("the built-in histogram buckets are valid")
                .metrics(&names, Some(&Arc::from("fence"))),
        );
        let quorum = Quorum::of(NODES).expect("the benchmark's node count is valid");
        let membership = SharedMembershipState::new(cluster(&names), quorum, env.now(), 0);
        let links: Vec<Arc<NodeLink>> = (0..NODES)
            .map(|node| {
                link(
                    node,
                    &names,
                    &env,
                    metrics.node(node),
                    Some(MembershipHandle::new(&membership, node)),
                )
            })
            .collect();
        let counter = counter(&links, &names, &env, &metrics, membership, quorum);
        links.iter().for_each(run_link);
        let settings = CoordinatorSettings {
            quorum,
            key_prefix: "lock:".to_owned(),
            drift: DriftFactor::DEFAULT,
            max_waiters_per_name: 1_000,
            handover_limit: 16,
        };
        let coordinator = Coordinator::new(settings, links, counter, env, metrics);
        while coordinator.voting() < NODES || coordinator.ready().is_err() {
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

fn cluster(names: &[Arc<str>]) -> ClusterConfig {
    let (counter, drift) = (FencingCounterKind::Designated, DriftFactor::DEFAULT);
    ClusterConfig {
        nodes: names.to_vec(),
        counter,
        max_ttl: ttl(300_000),
        drift,
        bootstrap: false,
        can_resync: true,
        group: Default::default(),
    }
}

/// Creates the link to a lock node, or to the token counter if `membership` is `None`.
fn link(
    index: usize,
    names: &[Arc<str>],
    env: &Arc<dyn Env>,
    events: NodeMetrics,
    membership: Option<MembershipHandle>,
) -> Arc<NodeLink> {
    let address = if membership.is_some() { names[index].clone() } else { "fence".into() };
    let node = Box::new(MemoryNode::new(&address, &names.join(",")));
    let timing = LinkConfig::new(TIMEOUT, ttl(300_000).as_duration());
    Arc::new(NodeLink::new(
        index,
        address,
        node,
        timing,
        env.clone(),
        Box::new(NodeObserver::new(events)),
        membership,
    ))
}

fn counter(
    links: &[Arc<NodeLink>],
    names: &[Arc<str>],
    env: &Arc<dyn Env>,
    metrics: &Arc<Metrics>,
    membership: Arc<SharedMembershipState>,
    quorum: Quorum,
) -> FencingCounter {
    let fence = link(
        0,
        names,
        env,
        metrics.fence().expect("metrics for the token counter were registered"),
        None,
    );
    run_link(&fence);
    let blocks = TokenBlockAllocator::new(links.to_vec(), quorum, env.clone());
    FencingCounter::Designated(CounterServerClient::new(
        fence,
        blocks,
        membership,
        env.clone(),
        metrics.clone(),
    ))
}

fn run_link(link: &Arc<NodeLink>) {
    let link = link.clone();
    tokio::spawn(async move { link.run().await });
}
