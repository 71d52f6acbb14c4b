//! Tests cleanup and guarantees on real servers when nodes hang, die, lose data or reply late, and
//! when clients disconnect.
//!
//! Leases last longer than any test waits, so that no test can pass merely because a key expired.

mod batch;
mod cancel;
mod full_servers;
mod late_replies;
mod node_outages;
mod refused_writes;
mod renewal;
mod restart;
mod retry;
mod tokens;
mod undelivered_grants;
mod validity;

use std::assert_matches;
use std::sync::Arc;

use crate::support::fault_gate::FaultGate;
use crate::support::*;
use rand::SeedableRng;
use rand::rngs::StdRng;
use redlockd::proto;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::{ReleaseOutcome, acquire_response};
use tonic::Code;
use tonic::transport::Channel;

/// Proxy flags that effectively disable timeouts and background probes.
const NO_TIMEOUTS: [&str; 6] =
    ["--nodes-timeout", "30s", "--fencing-timeout", "30s", "--nodes-probe-interval", "1h"];

/// Proxy flags that effectively disable background probes.
const NO_PROBES: [&str; 2] = ["--nodes-probe-interval", "1h"];

/// The metric series that counts attempts whose client cancelled or disconnected.
const ABANDONED_ATTEMPTS: &str = "redlock_attempts_total{outcome=\"abandoned\"}";

/// Lease TTL that exceeds `TEST_TIMEOUT`, so that a key that disappears during a test was deleted
/// and did not expire.
const LONG_TTL_SECONDS: u64 = 280;

/// Builds a request for a lease that outlasts the test.
fn long_lease_request(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest { ttl: seconds(LONG_TTL_SECONDS), ..request_for(name) }
}

/// Builds a request for a long lease that waits up to 50 s. The retries keep a busy machine from
/// failing tests with short node timeouts.
fn waiting_request(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest { wait: seconds(50), ..long_lease_request(name) }
}

/// Renews a lease so that it outlasts the test. Panics if the lease is lost.
async fn assert_renews(client: &mut LockServiceClient<Channel>, lock_id: &str) {
    let renewed = renew(client, lock_id, seconds(LONG_TTL_SECONDS)).await;
    assert_matches!(renewed, proto::renew_response::Outcome::Renewed(_));
}

/// Bootstraps `count` nodes, and starts an open gate in front of each.
async fn gated_cluster(count: usize) -> (Cluster, Arc<Vec<FaultGate>>) {
    let cluster = Deployment::nodes(count).named_nodes().patient().bootstrap().await;
    let gates = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    (cluster, gates)
}

/// Starts and warms up a proxy that connects to the nodes through `gates`.
async fn proxy_behind(cluster: &Cluster, gates: &[FaultGate], flags: &[&str]) -> Proxy {
    let urls = Vec::from_iter(gates.iter().map(FaultGate::url));
    // Disable probes, so that the gates hold back only the test's own operations.
    start_warm(cluster.proxy().urls(&urls).flags(&NO_PROBES).flags(flags)).await
}

/// Starts a proxy, then acquires and releases a lock so that every node caches the batch script.
/// Otherwise a gate could hold back the first `NOSCRIPT` reply, and with it the retry.
async fn start_warm(builder: ProxyBuilder) -> Proxy {
    let proxy = builder.start().await;

    let mut client = proxy.client().await;
    let grant = granted(&mut client, waiting_request("warm-up")).await;
    until("every node to store the lock", || async {
        let request = proto::GetRequest { name: "warm-up".to_owned(), ..Default::default() };
        let votes = client.clone().get(request).await.ok()?.into_inner().votes;
        votes.iter().all(|vote| vote.state() == proto::NodeVoteState::Holder).then_some(())
    })
    .await;

    release_with_retries(&client, &grant.lock_id).await;
    proxy.idle().await;
    proxy
}

/// Holds back a call to `node`, so that all later operations for it stay queued until `gate` opens.
/// Queues one operation itself. Returns the lease on the lock `plug`, which the other nodes grant.
async fn block_queue(proxy: &Proxy, node: &Redis, gate: &FaultGate) -> proto::Granted {
    let mut client = proxy.client().await;
    gate.hold_replies_from_lock("plug");
    let plug = granted(&mut client, long_lease_request("plug")).await;
    until("the held call to reach the node", || async { node.pttl("plug") }).await;

    // On a slow machine, the proxy takes the node for a distant one and overlaps its calls. An
    // operation on the key of the call in flight prevents that.
    renew(&mut client, &plug.lock_id, seconds(LONG_TTL_SECONDS)).await;
    plug
}

/// Returns a random number generator and prints its seed. Set `SEED` to reproduce a run.
fn seeded_rng() -> StdRng {
    let seed = std::env::var("SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or_else(rand::random::<u64>);
    println!("SEED={seed}");
    StdRng::seed_from_u64(seed)
}
