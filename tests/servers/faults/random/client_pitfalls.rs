//! Tests that redlockd avoids the typical mistakes of Redis client libraries under faults.
//!
//! `tests/servers/cluster/node_failures` covers the remaining ones: commands that are queued for a
//! restarted node, missing scripts, and cancelled calls that still execute. No test may pass
//! because a key expired, so all leases last longer than any test waits.

use redlockd::proto;
use redlockd::proto::ReleaseOutcome;
use redlockd::proto::acquire_response::Outcome;

use crate::support::background_load::BackgroundLoad;
use crate::support::fault_gate::{self, FaultGate};
use crate::support::*;

/// Returns a request whose lease outlasts the test. It waits, so that a busy machine cannot fail
/// it.
fn long_lease(name: &str) -> proto::AcquireRequest {
    proto::AcquireRequest { ttl: seconds(280), wait: seconds(50), ..request_for(name) }
}

/// Starts clients that acquire and release locks over one connection. No acquire may fail.
async fn start_load(proxy: &Proxy, callers: usize) -> BackgroundLoad {
    BackgroundLoad::start(vec![proxy.client().await; callers], |mut client, name| async move {
        let grant = granted(&mut client, long_lease(&name)).await;
        assert_eq!(release_with_retries(&client, &grant.lock_id).await, ReleaseOutcome::Released);
        true
    })
}

/// Counts the `SET` commands for `orders/42` that a node received, ignoring the proxy's write
/// probes.
fn count_sets(node: &Redis) -> usize {
    let log = node.cli(&["SLOWLOG", "GET", "100000"]);
    let lines: Vec<&str> = log.lines().map(str::trim).collect();
    lines
        .windows(2)
        .filter(|words| words[0].eq_ignore_ascii_case("SET") && words[1] == "lock:orders/42")
        .count()
}

/// A library that resends a `SET` after a lost reply finds its own value and reports the lock as
/// held by another client.
#[tokio::test]
#[ignore = "slow fault run"]
async fn a_set_with_a_lost_reply_is_neither_resent_nor_counted_as_refused() {
    let cluster = Deployment::nodes(5).patient().named_nodes().bootstrap().await;
    let gates = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls: Vec<String> = gates.iter().map(FaultGate::url).collect();
    for node in &cluster.nodes {
        let log_every_command =
            ["CONFIG", "SET", "slowlog-log-slower-than", "0", "slowlog-max-len", "100000"];
        assert_eq!(node.cli(&log_every_command), "OK");
    }

    let flags = ["--nodes-timeout", "30s", "--nodes-probe-interval", "1h"];
    let proxy = cluster.proxy().urls(&urls).flags(&flags).start().await;
    let client = proxy.client().await;

    // Load the script on every node, so that each later call has exactly one reply.
    let warm_up = granted(&mut client.clone(), long_lease("warm-up")).await;
    assert_eq!(release_with_retries(&client, &warm_up.lock_id).await, ReleaseOutcome::Released);

    let mut round = 0;
    let mut missed = 0;
    while round < 5 {
        proxy.idle().await;
        cluster.wait_for_no_keys().await;
        let sets: Vec<usize> = cluster.nodes.iter().map(count_sets).collect();

        let affected = [round % 5, (round + 1) % 5, (round + 2) % 5];
        affected.iter().for_each(|node| gates[*node].swallow_next_reply());
        let once = proto::AcquireRequest { wait: None, ..long_lease("orders/42") };
        let response = client.clone().acquire(once).await;

        let grant =
            match response.as_ref().ok().and_then(|response| response.get_ref().outcome.as_ref()) {
                Some(Outcome::Granted(grant)) => Some(grant.lock_id.clone()),
                _ => None,
            };
        if grant.is_some()
            || !affected.iter().all(|node| count_sets(&cluster.nodes[*node]) > sets[*node])
        {
            // The gate dropped a different reply, such as that of a periodic probe or an
            // unsubscribe.
            missed += 1;
            assert!(missed < 20, "the SETs' replies are never hit");
            if let Some(lock_id) = grant {
                release_with_retries(&client, &lock_id).await;
            }
            proxy.wait_for_voting(5).await;
            continue;
        }

        assert_unavailable(&response.unwrap_err(), &["connection lost: "]);
        for node in affected {
            assert!(!gates[node].is_swallow_pending());
            assert_eq!(count_sets(&cluster.nodes[node]), sets[node] + 1, "sent once");
        }

        cluster.wait_for_no_keys().await;
        proxy.wait_for_voting(5).await;
        round += 1;
        for node in affected {
            assert_eq!(
                count_sets(&cluster.nodes[node]),
                sets[node] + 1,
                "and not by the next connection either"
            );
        }

        let grant = granted(&mut client.clone(), long_lease("orders/42")).await;
        assert_eq!(release_with_retries(&client, &grant.lock_id).await, ReleaseOutcome::Released);
    }
}

/// A library that restarts its dead-connection timer with every command never detects a dead
/// connection under load.
#[tokio::test]
#[ignore = "slow fault run"]
async fn a_paused_node_is_marked_down_under_load_and_returns_without_stale_keys() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&["--nodes-timeout", "100ms"]).start().await;
    let load = start_load(&proxy, 8).await;

    for (round, node) in cluster.nodes[..2].iter().enumerate() {
        load.wait_for_more_grants(50).await;
        let label = node.address();
        let errors = async |kind: &str| {
            proxy
                .metric(&format!("redlock_node_errors_total{{node=\"{label}\",kind=\"{kind}\"}}"))
                .await
        };
        let lost = errors("connection_lost").await;

        node.pause();
        // Both the old connection and new ones must fail, although the server's kernel accepts
        // them.
        until("its connection to be given up", || async {
            (errors("connection_lost").await > lost && errors("connect").await >= 2.0).then_some(())
        })
        .await;
        load.wait_for_more_grants(50).await;
        assert_eq!(proxy.node(round).await.state(), proto::NodeState::Down);

        node.resume();
        proxy.wait_for_voting(5).await;
        load.wait_for_more_grants(50).await;
    }

    load.end().await;
    // The nodes executed the commands in their socket buffers when they resumed.
    cluster.wait_for_no_keys().await;
    proxy.idle().await;
}

/// The number of operations to queue for a paused node. This is far below the operation queue's
/// limit, which has its own unit tests.
const FLOOD: u32 = 1_000;

/// A library that keeps writing to a paused node either buffers without limit or fails at its
/// limit.
#[tokio::test]
#[ignore = "slow fault run"]
async fn the_queue_for_a_paused_node_is_bounded_and_drains() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    // The timeout is long enough that the proxy waits for the node throughout the test.
    let proxy = cluster.proxy().flags(&["--nodes-timeout", "60s"]).start().await;
    let load = start_load(&proxy, 64).await;
    load.wait_for_more_grants(50).await;

    let node = &cluster.nodes[0];
    let before = proxy.resident_kib();
    node.pause();
    until("a flood to wait for it", || async {
        (proxy.node(0).await.queued >= FLOOD).then_some(())
    })
    .await;
    load.wait_for_more_grants(50).await;

    let queued = proxy.node(0).await.queued;
    let growth_kib = proxy.resident_kib().saturating_sub(before);
    println!("{} grants, {queued} operations queued, {growth_kib} KiB more", load.grants());
    assert!(growth_kib < 32 * 1024, "{growth_kib} KiB more");

    load.end().await;
    node.resume();
    until("the flood to drain", || async { (proxy.node(0).await.queued == 0).then_some(()) }).await;
    proxy.idle().await;
    cluster.wait_for_no_keys().await;
    proxy.wait_for_voting(5).await;

    // The node votes again, so it also stores new locks.
    let client = proxy.client().await;
    let grant = granted(&mut client.clone(), long_lease("afterwards")).await;
    until("the key on the node", || async { (node.keys() == ["lock:afterwards"]).then_some(()) })
        .await;
    assert_eq!(release_with_retries(&client, &grant.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}
