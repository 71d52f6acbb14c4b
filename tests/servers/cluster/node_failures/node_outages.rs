//! Tests a five-node cluster in which some nodes are killed or suspended. A suspended node accepts
//! connections and data but never replies.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};

use tonic::Status;
use tonic_types::StatusExt;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum NodeOutage {
    Stopped,
    Killed,
}

impl NodeOutage {
    fn inject(self, cluster: &mut Cluster, nodes: &[usize]) {
        for node in nodes {
            match self {
                Self::Stopped => cluster.nodes[*node].pause(),
                Self::Killed => cluster.nodes[*node].kill(),
            }
        }
    }

    fn end(self, cluster: &mut Cluster, nodes: &[usize]) {
        for node in nodes {
            match self {
                Self::Stopped => cluster.nodes[*node].resume(),
                Self::Killed => cluster.nodes[*node].restart(),
            }
        }
    }
}

/// Runs `rounds` acquire/release cycles on each of eight locks, asserting that tokens increase.
/// Returns the number of grants.
async fn work(proxy: &Proxy, rounds: usize) -> usize {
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
    let mut cluster = Cluster::start(5);
    let proxy = Proxy::start(&cluster, &[]).await;
    wait_for_voting(&proxy, 5).await;
    let mut client = proxy.client().await;
    let before = granted(&mut client, long_lease_request("held over the fault")).await;

    fault.inject(&mut cluster, &[1, 3]);
    assert_eq!(work(&proxy, 40).await, 320);
    let lost = proxy.metric_sum("redlock_attempts_total", "no_quorum").await;
    println!("{fault:?}: 320 grants, {lost} tries without a quorum");
    for node in [1, 3] {
        until("the fault to be seen", || async {
            (proxy.node(node).await.state() != proto::NodeState::Up).then_some(())
        })
        .await;
    }
    let nodes = proxy.nodes().await;
    assert_eq!((nodes.voting, nodes.quorum), (3, 3));
    assert!(
        nodes
            .nodes
            .iter()
            .all(|node| node.detail.is_empty() == (node.state() == proto::NodeState::Up)),
        "{nodes:?}"
    );

    // A lease from before the outage can be renewed, and one granted during it outlasts it.
    client
        .renew(proto::RenewRequest {
            lock_id: before.lock_id.clone(),
            ttl: seconds(LONG_TTL_SECONDS),
            ..Default::default()
        })
        .await
        .unwrap();
    let during = granted(&mut client, waiting_request("taken during the fault")).await;
    fault.end(&mut cluster, &[1, 3]);
    wait_for_voting(&proxy, 5).await;
    contended(&mut client, long_lease_request("taken during the fault")).await;
    contended(&mut client, long_lease_request("held over the fault")).await;
    let restarts: Vec<u64> = proxy.nodes().await.nodes.iter().map(|node| node.restarts).collect();
    let again = u64::from(fault == NodeOutage::Killed);
    assert_eq!(restarts, [0, again, 0, again, 0]);

    assert_eq!(work(&proxy, 5).await, 40);
    for lease in [before, during] {
        assert_eq!(release_with_retries(&client, &lease.lock_id).await, ReleaseOutcome::Released);
    }
    cluster.wait_for_no_keys().await;
    proxy.idle().await;
}

#[tokio::test]
async fn two_suspended_nodes_of_five_are_tolerated() {
    assert_minority_outage_is_tolerated(NodeOutage::Stopped).await;
}

#[tokio::test]
async fn two_killed_nodes_of_five_are_tolerated() {
    assert_minority_outage_is_tolerated(NodeOutage::Killed).await;
}

/// Returns the per-node messages of a `NO_QUORUM` error, and asserts that the status message
/// repeats them, one per line.
fn words(status: &Status) -> HashMap<String, String> {
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let info = status.get_details_error_info().expect("an ErrorInfo");
    assert_eq!((info.reason.as_str(), info.domain.as_str()), ("NO_QUORUM", "redlockd"));
    assert!(status.get_details_retry_info().is_some());
    for (node, message) in &info.metadata {
        assert!(
            status.message().lines().any(|line| line.trim() == format!("{node}: {message}")),
            "{}",
            status.message()
        );
    }
    info.metadata
}

async fn assert_majority_outage_grants_nothing(fault: NodeOutage) {
    let mut cluster = Cluster::start(5);
    let proxy = Proxy::start(&cluster, &["--nodes-timeout", "500ms"]).await;
    wait_for_voting(&proxy, 5).await;
    let client = proxy.client().await;
    let addresses: Vec<String> = cluster.nodes.iter().map(Redis::address).collect();
    let (dead, living) = ([0, 2, 4], [1, 3]);

    fault.inject(&mut cluster, &dead);
    // Cover every phase, from the first call on the old connections until all reconnections have
    // failed.
    let (refused, counted_yes) = (Cell::new(0), Cell::new(0));
    let seen = RefCell::new(BTreeSet::new());
    until("every dead node to be down", || async {
        let status = client
            .clone()
            .acquire(long_lease_request(&format!("orders/{}", refused.get())))
            .await
            .unwrap_err();
        refused.set(refused.get() + 1);
        let words = words(&status);
        assert_eq!(words.len(), 5);
        for node in dead {
            let message = &words[&addresses[node]];
            let is_expected = ["timeout: ", "down: ", "connection lost: "]
                .iter()
                .any(|kind| message.starts_with(kind));
            assert!(is_expected, "{message}");
            seen.borrow_mut().insert(message.split(':').next().unwrap().to_owned());
        }
        // With a majority known to be down there is nothing to wait for: the living ones need not
        // have been asked.
        let living_words = living.map(|node| words[&addresses[node]].as_str());
        for message in living_words {
            let is_expected =
                ["yes", "not awaited: ", "timeout: "].iter().any(|word| message.starts_with(word));
            assert!(is_expected, "{message}");
        }
        counted_yes.set(
            counted_yes.get() + living_words.iter().filter(|message| **message == "yes").count(),
        );
        let all_down = dead.iter().all(|node| words[&addresses[*node]].starts_with("down: "));
        (all_down && refused.get() >= 20).then_some(())
    })
    .await;
    println!(
        "{fault:?}: {} times UNAVAILABLE; the dead nodes' words began with {:?}",
        refused.get(),
        seen.borrow()
    );
    assert_eq!(proxy.metric_sum("redlock_attempts_total", "\"granted\"").await, 0.0);
    until("no key on the living", || async { cluster.keys_on(&living).is_empty().then_some(()) })
        .await;
    let cleaned: u64 = living.iter().map(|node| cluster.nodes[*node].command_count("del")).sum();
    if fault == NodeOutage::Stopped {
        assert!(
            counted_yes.get() > 0 && cleaned > 0,
            "the live nodes voted yes before the stopped nodes timed out"
        );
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
    wait_for_voting(&proxy, 5).await;
    cluster.wait_for_no_keys().await;
    assert_eq!(work(&proxy, 5).await, 40);
    cluster.wait_for_no_keys().await;
    proxy.idle().await;
}

#[tokio::test]
async fn suspended_majority_grants_nothing_and_leaves_no_keys() {
    assert_majority_outage_grants_nothing(NodeOutage::Stopped).await;
}

#[tokio::test]
async fn killed_majority_grants_nothing_and_leaves_no_keys() {
    assert_majority_outage_grants_nothing(NodeOutage::Killed).await;
}

/// The proxy keeps reconnecting to a suspended node, and must close each failed connection.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn reconnecting_to_a_suspended_node_leaks_no_connections() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(&cluster, &["--nodes-timeout", "100ms"]).await;
    until("every node to be up", || async { (proxy.nodes().await.voting == 3).then_some(()) })
        .await;
    let mut client = proxy.client().await;
    let grant = granted(&mut client, waiting_request("orders/42")).await;
    let before = proxy.descriptors();

    cluster.nodes[0].pause();
    release_with_retries(&client, &grant.lock_id).await;
    let connects = format!(
        "redlock_node_errors_total{{node=\"{}\",kind=\"connect\"}}",
        cluster.nodes[0].address()
    );
    until("eight tries in vain", || async { (proxy.metric(&connects).await >= 8.0).then_some(()) })
        .await;
    // Allow for one connection attempt in progress and for this test's own connections.
    let during = proxy.descriptors();
    assert!(during <= before + 5, "{before} descriptors before, {during} after eight tries");

    cluster.nodes[0].resume();
    until("every node to be up", || async { (proxy.nodes().await.voting == 3).then_some(()) })
        .await;
    cluster.wait_for_no_keys().await;
    until("one connection of the proxy, and redis-cli's own", || async {
        (cluster.nodes[0].cli(&["CLIENT", "LIST"]).lines().count() == 2).then_some(())
    })
    .await;
}
