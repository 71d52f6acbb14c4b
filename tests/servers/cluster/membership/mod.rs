//! Tests which nodes may vote after replacement, bootstrap, power loss and clock steps, and that
//! fencing tokens survive the loss of their counter.
mod address_reload;
mod clock;
mod counter;
mod embedded;
mod end_quarantine;
mod eviction;
mod failover;
mod full_cache;
mod hold_cleanup;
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

use std::assert_matches;

use redlockd::proto;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd_engine::nodes::membership_record::{IncarnationId, MembershipRecord};
use tonic::transport::Channel;

use crate::support::*;

/// Makes probes so rare that only a lock request can reveal a change of a node.
const NO_PROBES: [&str; 2] = ["--nodes-probe-interval", "1h"];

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

/// Requests a hold of two hours.
fn long_hold(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest {
        mode: proto::LockMode::Hold.into(),
        hold_for: seconds(7_200),
        ..long_lease(name)
    }
}

/// Calls `Acquire`. Returns `None` if the lock is contended or the call fails.
async fn try_acquire(
    client: &mut LockServiceClient<Channel>,
    request: proto::AcquireRequest,
) -> Option<proto::Granted> {
    match client.acquire(request).await.ok()?.into_inner().outcome? {
        proto::acquire_response::Outcome::Granted(grant) => Some(grant),
        proto::acquire_response::Outcome::Contended(_) => None,
    }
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

    for node in &cluster.nodes[copies..] {
        node.cli(&["DEL", &format!("lock:{name}")]);
    }

    // For 20 ms after a grant, the proxy refuses the lock without a request to the nodes.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    grant
}

async fn assert_not_granted(proxy: &Proxy, name: &str) {
    match proxy.client().await.acquire(long_lease(name)).await {
        Ok(response) => {
            let outcome = response.into_inner().outcome;
            assert_matches!(
                outcome,
                Some(proto::acquire_response::Outcome::Contended(_)),
                "{name} has two holders"
            );
        }
        Err(status) => assert_unavailable(&status, &[]),
    }
}

fn record(node: &Redis) -> Option<MembershipRecord> {
    MembershipRecord::parse(&node.cli(&["GET", "redlockd:member"]))
}

fn incarnation(node: &Redis) -> IncarnationId {
    record(node).unwrap().id
}

/// Waits until a node that has restarted or lost its membership record has recovered.
///
/// This returns at once for any other node. Use [`wait_for_new_incarnation`] for those.
async fn wait_for_rejoin(node: &Redis) {
    wait_for_new_incarnation(node, IncarnationId::NONE).await;
}

/// Waits until a node has completed a recovery that replaces the incarnation ID `previous`.
async fn wait_for_new_incarnation(node: &Redis, previous: IncarnationId) {
    let run_id = node.info("run_id");
    let is_complete = |record: &MembershipRecord| {
        *record.run_id == run_id && record.id != previous && record.recovery.is_none()
    };
    until("the node to rejoin", || async { record(node).filter(is_complete) }).await;
}
