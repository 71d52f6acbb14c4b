//! Tests a five-node cluster in which some nodes are killed or suspended. A suspended node accepts
//! connections and data but never replies.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};

use tonic::Status;
use tonic_types::StatusExt;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum NodeOutage {
    Suspended,
    Killed,
}

impl NodeOutage {
    fn inject(self, cluster: &mut Cluster, nodes: &[usize]) {
        for node in nodes {
            match self {
                Self::Suspended => cluster.nodes[*node].pause(),
                Self::Killed => cluster.nodes[*node].kill(),
            }
        }
    }

    fn end(self, cluster: &mut Cluster, nodes: &[usize]) {
        for node in nodes {
            match self {
                Self::Suspended => cluster.nodes[*node].resume(),
                Self::Killed => cluster.nodes[*node].restart(),
            }
        }
    }
}

/// Runs `rounds` acquire/release cycles on each of eight locks, asserting that tokens increase.
/// Returns the number of grants.
async fn run_cycles(proxy: &Proxy, rounds: usize) -> usize {
    let client = proxy.client().await;
    let callers = (0..8).map(|caller| {
        let mut client = client.clone();
        tokio::spawn(async move {
            let mut newest = 0;
            for _ in 0..rounds {
                let grant =
                    granted(&mut client, waiting_request(&format!("orders/{caller}"))).await;
                assert!(token(&grant) > newest, "{} after {newest}", token(&grant));
                newest = token(&grant);
                release_with_retries(&client, &grant.lock_id).await;
            }
            rounds
        })
    });

    let mut grants = 0;
    for caller in callers.collect::<Vec<_>>() {
        grants += caller.await.unwrap();
    }
    grants
}

async fn assert_minority_outage_is_tolerated(fault: NodeOutage) {
    let Deployment { mut cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;
    let before = granted(&mut client, long_lease_request("held over the fault")).await;

    fault.inject(&mut cluster, &[1, 3]);
    assert_eq!(run_cycles(&proxy, 40).await, 320);
    let lost = proxy.metric_sum("redlock_attempts_total", "no_quorum").await;
    println!("{fault:?}: 320 grants, {lost} attempts without a quorum");

    for node in [1, 3] {
        until("the fault to be seen", || async {
            (proxy.node(node).await.state() != proto::NodeState::Up).then_some(())
        })
        .await;
    }
    let nodes = proxy.nodes().await;
    assert_eq!(nodes.voting, 3);
    assert_eq!(nodes.quorum, 3);
    for node in &nodes.nodes {
        assert_eq!(node.detail.is_empty(), node.state() == proto::NodeState::Up, "{node:?}");
    }

    // A lease from before the outage can be renewed, and one granted during it outlasts it.
    assert_renews(&mut client, &before.lock_id).await;
    let during = granted(&mut client, waiting_request("taken during the fault")).await;

    fault.end(&mut cluster, &[1, 3]);
    proxy.wait_for_voting(5).await;
    contended(&mut client, long_lease_request("taken during the fault")).await;
    contended(&mut client, long_lease_request("held over the fault")).await;

    let restarts: Vec<u64> = proxy.nodes().await.nodes.iter().map(|node| node.restarts).collect();
    let restarted = u64::from(fault == NodeOutage::Killed);
    assert_eq!(restarts, [0, restarted, 0, restarted, 0]);

    assert_eq!(run_cycles(&proxy, 5).await, 40);
    for lease in [before, during] {
        assert_eq!(release_with_retries(&client, &lease.lock_id).await, ReleaseOutcome::Released);
    }
    cluster.wait_for_no_keys().await;
    proxy.idle().await;
}

#[tokio::test]
async fn two_suspended_nodes_of_five_are_tolerated() {
    assert_minority_outage_is_tolerated(NodeOutage::Suspended).await;
}

#[tokio::test]
async fn two_killed_nodes_of_five_are_tolerated() {
    assert_minority_outage_is_tolerated(NodeOutage::Killed).await;
}

/// Returns the per-node messages of a `NO_QUORUM` error, and asserts that the status message
/// lists each node with its result.
fn node_messages(status: &Status) -> HashMap<String, String> {
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let info = status.get_details_error_info().expect("an ErrorInfo");
    assert_eq!(info.reason, "NO_QUORUM");
    assert_eq!(info.domain, "redlockd");
    assert!(status.get_details_retry_info().is_some());

    for (node, message) in &info.metadata {
        let line = status.message().lines().find(|line| line.contains(node.as_str()));
        // A shared line merges the times and addresses that follow the kind of result.
        let kind = message.split(':').next().unwrap();
        assert_contains(line.unwrap_or_default(), &[node, kind]);
    }
    info.metadata
}

async fn assert_majority_outage_grants_nothing(fault: NodeOutage) {
    let mut cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&["--nodes-timeout", "500ms"]).start().await;
    let client = proxy.client().await;
    let addresses: Vec<String> = cluster.nodes.iter().map(Redis::address).collect();
    let dead = [0, 2, 4];
    let live = [1, 3];
    let deletions = |cluster: &Cluster| live.map(|node| cluster.nodes[node].command_count("del"));
    let deletions_before = deletions(&cluster);

    fault.inject(&mut cluster, &dead);
    // Cover every phase, from the first call on the old connections until all reconnections have
    // failed.
    let refused = Cell::new(0);
    let counted_yes = Cell::new(0);
    let seen = RefCell::new(BTreeSet::new());
    until("every dead node to be down", || async {
        let request = long_lease_request(&format!("orders/{}", refused.get()));
        let status = acquire_error(&mut client.clone(), request).await;
        refused.set(refused.get() + 1);

        let messages = node_messages(&status);
        assert_eq!(messages.len(), 5);
        for node in dead {
            let message = &messages[&addresses[node]];
            let is_expected = ["timeout: ", "down: ", "connection lost: "]
                .iter()
                .any(|kind| message.starts_with(kind));
            assert!(is_expected, "{message}");
            seen.borrow_mut().insert(message.split(':').next().unwrap().to_owned());
        }

        // Once a majority is down, the proxy does not wait for the live nodes.
        let live_messages = live.map(|node| messages[&addresses[node]].as_str());
        for message in live_messages {
            let is_expected =
                ["yes", "not awaited: ", "timeout: "].iter().any(|word| message.starts_with(word));
            assert!(is_expected, "{message}");
        }
        counted_yes.set(
            counted_yes.get() + live_messages.iter().filter(|message| **message == "yes").count(),
        );

        let all_down = dead.iter().all(|node| messages[&addresses[*node]].starts_with("down: "));
        (all_down && refused.get() >= 20).then_some(())
    })
    .await;

    println!(
        "{fault:?}: {} times UNAVAILABLE; the dead nodes' messages began with {:?}",
        refused.get(),
        seen.borrow()
    );
    assert_eq!(proxy.metric_sum("redlock_attempts_total", "\"granted\"").await, 0.0);

    until("no key on a live node", || async { cluster.keys_on(&live).is_empty().then_some(()) })
        .await;
    if fault == NodeOutage::Suspended {
        assert!(counted_yes.get() > 0, "no live node voted yes before the timeout");
        assert_ne!(deletions(&cluster), deletions_before, "no live node deleted a key");
    }
    assert_eq!(proxy.http_get("/readyz").await.0, 503);

    fault.end(&mut cluster, &dead);
    if fault == NodeOutage::Killed {
        // A majority lost its data, so no resync is possible. The nodes are quarantined until every
        // lost lease has expired.
        until("the nodes to report when their quarantine ends", || async {
            let nodes = proxy.nodes().await.nodes;
            dead.iter().all(|node| nodes[*node].quarantine_left.is_some()).then_some(())
        })
        .await;
        let status = client.clone().acquire(long_lease_request("orders/42")).await.unwrap_err();
        return assert_unavailable(&status, &["quarantined for another"]);
    }

    proxy.wait_for_voting(5).await;
    cluster.wait_for_no_keys().await;
    assert_eq!(run_cycles(&proxy, 5).await, 40);
    cluster.wait_for_no_keys().await;
    proxy.idle().await;
}

#[tokio::test]
async fn suspended_majority_grants_nothing_and_leaves_no_keys() {
    assert_majority_outage_grants_nothing(NodeOutage::Suspended).await;
}

#[tokio::test]
async fn killed_majority_grants_nothing_and_leaves_no_keys() {
    assert_majority_outage_grants_nothing(NodeOutage::Killed).await;
}

/// The proxy keeps reconnecting to a suspended node, and must close each failed connection.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn reconnecting_to_a_suspended_node_leaks_no_connections() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&["--nodes-timeout", "100ms"]).start().await;
    let mut client = proxy.client().await;
    let grant = granted(&mut client, waiting_request("orders/42")).await;
    let before = proxy.descriptors();

    cluster.nodes[0].pause();
    release_with_retries(&client, &grant.lock_id).await;
    let connects = format!(
        "redlock_node_errors_total{{node=\"{}\",kind=\"connect\"}}",
        cluster.nodes[0].address()
    );
    until("eight failed attempts", || async {
        (proxy.metric(&connects).await >= 8.0).then_some(())
    })
    .await;

    // Allow for one connection attempt in progress and for this test's own connections.
    let during = proxy.descriptors();
    assert!(during <= before + 5, "{before} descriptors before, {during} after eight attempts");

    cluster.nodes[0].resume();
    proxy.wait_for_voting(3).await;
    cluster.wait_for_no_keys().await;
    until("one connection of the proxy, and redis-cli's own", || async {
        (cluster.nodes[0].cli(&["CLIENT", "LIST"]).lines().count() == 2).then_some(())
    })
    .await;
}
