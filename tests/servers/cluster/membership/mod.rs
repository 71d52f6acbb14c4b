//! Tests which nodes may vote after replacement, bootstrap, power loss and clock steps, and that
//! fencing tokens survive the loss of their counter.
mod address_reload;
mod clock;
mod counter;
mod embedded;
mod eviction;
mod failover;
mod full_cache;
mod hold_costs;
mod identity;
mod key_prefixes;
mod loss_reports;
mod moved_hostname;
mod only_node;
mod quarantine;
mod quorum_counter;
mod reconfiguration;
mod remedies;
mod resume;
mod resync;

use redlockd::proto;
use redlockd_engine::nodes::membership_record::{IncarnationId, MembershipRecord};

use crate::support::*;

const RESUME: [&str; 4] = ["--nodes-on-data-loss", "resume", "--nodes-bootstrap", "wait"];

/// Starts empty servers without persistence or membership records.
fn fresh_cluster(nodes: usize) -> Cluster {
    Cluster::of((0..nodes).map(|_| Redis::start(&[])).collect())
}

/// Returns proxy flags that set the maximum and default TTL. The maximum TTL is also the length of
/// a quarantine.
fn max_ttl_flags(max_ttl: &'static str) -> [&'static str; 4] {
    ["--limits-max-ttl", max_ttl, "--limits-default-ttl", max_ttl]
}

async fn wait_for_quarantine(proxy: &Proxy, node: usize) -> proto::NodeStatus {
    until("a node to be quarantined", || async {
        let node = proxy.node(node).await;
        (node.state() == proto::NodeState::Quarantined && node.quarantine_left.is_some())
            .then_some(node)
    })
    .await
}

/// Requests a lease that outlasts the test.
fn long_lease(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest { ttl: seconds(300), ..request_for(name) }
}

/// Takes a lock that only the first `copies` nodes store, as if the others had been unreachable.
async fn hold_on_first(
    copies: usize,
    cluster: &Cluster,
    proxy: &Proxy,
    name: &str,
) -> proto::Granted {
    let grant = granted(&mut proxy.client().await, long_lease(name)).await;
    until("every node to store the lease", || async {
        cluster.nodes.iter().all(|node| node.pttl(name).is_some()).then_some(())
    })
    .await;
    cluster.nodes[copies..]
        .iter()
        .for_each(|node| drop(node.cli(&["DEL", &format!("lock:{name}")])));
    // For 20 ms after a grant, the proxy refuses the lock without a request to the nodes.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    grant
}

async fn assert_not_granted(proxy: &Proxy, name: &str) {
    match proxy.client().await.acquire(long_lease(name)).await {
        Ok(response) => {
            let outcome = response.into_inner().outcome;
            assert!(
                matches!(outcome, Some(proto::acquire_response::Outcome::Contended(_))),
                "{name} has two holders"
            );
        }
        Err(status) => assert_unavailable(&status, &[]),
    }
}

fn record(node: &Redis) -> Option<MembershipRecord> {
    MembershipRecord::parse(&node.cli(&["GET", "redlockd:member"]))
}

/// Waits until a node from `Cluster::start` has completed its first recovery.
async fn wait_for_rejoin(node: &Redis) {
    let run_id = node.info("run_id");
    let is_complete = |record: &MembershipRecord| {
        *record.run_id == run_id && record.id != IncarnationId::NONE && record.joining.is_none()
    };
    until("the node to rejoin", || async { record(node).filter(is_complete) }).await;
}
