//! Tests that the proxy cleans up a key even if the reply to its SET is late or never arrives.

use std::assert_matches;

use super::*;

/// The limit on the rounds of a test. A round is repeated if its SET was queued behind a background
/// operation whose reply is held back, because such a SET never reaches the node.
const MAX_ROUNDS: usize = 20;

/// Returns how many lost connections the proxy has counted for the node behind `gate`.
async fn lost_connections(proxy: &Proxy, gate: &FaultGate) -> f64 {
    let labels = format!("node=\"{}\",kind=\"connection_lost\"", gate.address);
    proxy.metric(&format!("redlock_node_errors_total{{{labels}}}")).await
}

async fn wait_for_keys(cluster: &Cluster, nodes: &[usize]) {
    until("our key on the held nodes", || async {
        (cluster.keys_on(nodes).len() == nodes.len()).then_some(())
    })
    .await;
}

/// Asserts that no keys remain, all five nodes can vote, and a lock can be acquired and released.
async fn assert_clean_and_healthy(cluster: &Cluster, proxy: &Proxy) {
    cluster.wait_for_no_keys().await;
    proxy.idle().await;
    proxy.wait_for_voting(5).await;

    let mut client = proxy.client().await;
    let grant = granted(&mut client, waiting_request("orders/42")).await;
    assert_eq!(release_with_retries(&client, &grant.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
    // Wait for the last reply, so that a gate that closes next cannot hold it back.
    proxy.idle().await;
}

/// Delays the replies of three nodes, so the attempt fails without a quorum although all five nodes
/// store its value.
#[tokio::test]
async fn keys_are_cleaned_up_when_replies_time_out() {
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &["--nodes-timeout", "2s"]).await;
    let client = proxy.client().await;
    let late = [0, 1, 2];

    for round in 0..3 {
        let name = format!("orders/{round}");
        late.iter().for_each(|node| gates[*node].hold_replies_from_lock(&name));
        let status = client.clone().acquire(long_lease_request(&name)).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");

        wait_for_keys(&cluster, &late).await;
        until("no key on the others", || async {
            cluster.keys_on(&[3, 4]).is_empty().then_some(())
        })
        .await;

        gates.iter().for_each(FaultGate::open);
        assert_clean_and_healthy(&cluster, &proxy).await;
    }
}

/// Delays traffic until the proxy abandons the connections. The cleanup must then use the new
/// connections.
#[tokio::test]
async fn cleanup_continues_after_a_timed_out_connection_is_replaced() {
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &["--nodes-timeout", "200ms"]).await;
    let mut client = proxy.client().await;
    let late = [0, 1, 2];

    // First hold back the replies, then the SETs themselves, which arrive after their attempt has
    // ended.
    for hold in [FaultGate::hold_replies, FaultGate::hold_requests] {
        let mut rounds = 0..MAX_ROUNDS;
        loop {
            assert!(rounds.next().is_some(), "no SET reached a node");
            let before: Vec<u64> = cluster.nodes.iter().map(|node| node.lock_set_count()).collect();

            late.iter().for_each(|node| hold(&gates[*node]));
            let status = client.acquire(long_lease_request("orders/42")).await.unwrap_err();
            assert_eq!(status.code(), Code::Unavailable, "{status:?}");

            // The nodes were up when the round began, and cannot reconnect while the gates are closed.
            until("the connections to be given up", || async {
                let nodes = proxy.nodes().await.nodes;
                late.iter().all(|node| nodes[*node].state() == proto::NodeState::Down).then_some(())
            })
            .await;

            gates.iter().for_each(FaultGate::open);
            let has_arrived = until("the SETs to arrive, or the nodes to be up", || async {
                let is_up = proxy.nodes().await.voting == 5;
                let has_arrived =
                    late.iter().any(|node| cluster.nodes[*node].lock_set_count() > before[*node]);
                (has_arrived || is_up).then_some(has_arrived)
            })
            .await;

            assert_clean_and_healthy(&cluster, &proxy).await;
            if has_arrived {
                break;
            }
        }
    }
}

/// A broken connection loses the SET's reply. The release on the next connection must still delete
/// the key.
#[tokio::test]
async fn cleanup_continues_after_a_connection_breaks() {
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
    let cut = [0, 1, 2];

    let mut cuts = 0;
    for round in 0..MAX_ROUNDS {
        cut.iter().for_each(|node| gates[*node].hold_replies());
        let mut client = proxy.client().await;
        let attempt = tokio::spawn(async move {
            client.acquire(long_lease_request(&format!("orders/{round}"))).await
        });
        let has_arrived = until("the SETs to arrive, or to be queued", || async {
            let nodes = proxy.nodes().await.nodes;
            let is_queued =
                cut.iter().any(|node| nodes[*node].queued > 0 && nodes[*node].in_flight > 0);
            let has_arrived = cluster.keys_on(&cut).len() == cut.len();
            (has_arrived || is_queued || attempt.is_finished()).then_some(has_arrived)
        })
        .await;

        if !has_arrived {
            gates.iter().for_each(FaultGate::open);
            if let Ok(Some(acquire_response::Outcome::Granted(grant))) =
                attempt.await.unwrap().map(|response| response.into_inner().outcome)
            {
                release_with_retries(&proxy.client().await, &grant.lock_id).await;
            }
            assert_clean_and_healthy(&cluster, &proxy).await;
            continue;
        }

        for node in cut {
            gates[node].cut();
            gates[node].open();
        }
        let status = attempt.await.unwrap().unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
        assert!(status.message().contains("connection lost: "), "{}", status.message());

        assert_clean_and_healthy(&cluster, &proxy).await;
        cuts += 1;
        if cuts == 5 {
            break;
        }
    }

    for node in cut {
        assert!(lost_connections(&proxy, &gates[node]).await >= 5.0);
    }
}

/// Neither the proxy nor its Redis connection layer may resend a SET that was lost in transit.
#[tokio::test]
async fn set_lost_with_its_connection_is_not_resent() {
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
    let mut client = proxy.client().await;
    let sets = cluster.nodes[0].lock_set_count();

    // The SET to node 0 is lost. The other nodes grant the lock, so no cleanup runs.
    gates[0].hold_requests();
    let grant = granted(&mut client, long_lease_request("orders/42")).await;
    gates[0].cut();
    gates[0].open();
    until("node 0 to be reached again", || async {
        let lost = lost_connections(&proxy, &gates[0]).await;
        (lost >= 1.0 && proxy.node(0).await.state() == proto::NodeState::Up).then_some(())
    })
    .await;

    // A resent SET would reach the node before this later one.
    let other = granted(&mut client, long_lease_request("orders/43")).await;
    until("the other key on node 0", || async { cluster.nodes[0].pttl("orders/43") }).await;
    assert_eq!(cluster.nodes[0].keys(), ["lock:orders/43"]);
    assert_eq!(cluster.nodes[0].lock_set_count(), sets + 1);

    for lease in [grant, other] {
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
    }
    assert_clean_and_healthy(&cluster, &proxy).await;
}

/// Three nodes refuse and one votes yes. The fifth is suspended with the SET in its socket buffer,
/// and runs it when resumed.
#[tokio::test]
async fn a_stopped_node_that_runs_the_set_later_is_cleaned_up() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    // Behind a probe that the stopped node does not answer, the SET would never be sent.
    let builder = cluster.proxy().flags(&NO_PROBES).flags(&["--nodes-timeout", "200ms"]);
    let proxy = start_warm(builder).await;
    let mut client = proxy.client().await;
    let refusing = [1, 2, 3];

    // Resume the node once immediately, and once after several failed reconnection attempts.
    for (round, wait_for_replacement) in [(0, false), (1, true)] {
        let name = format!("orders/{round}");
        let key = format!("lock:{name}");
        for node in refusing {
            cluster.nodes[node].cli(&["SET", &key, "somebody else's", "PX", "280000"]);
        }

        let node = &cluster.nodes[0];
        let sets = node.lock_set_count();
        let deletes = node.command_count("del");
        node.pause();

        // The three refusals decide the attempt. On a busy machine, too few may arrive in time.
        until("three refusals", || async {
            match client.clone().acquire(long_lease_request(&name)).await {
                Ok(response) => {
                    let outcome = response.into_inner().outcome.unwrap();
                    assert_matches!(outcome, acquire_response::Outcome::Contended(_));
                    Some(())
                }
                Err(status) => {
                    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
                    None
                }
            }
        })
        .await;

        if wait_for_replacement {
            let connects = format!(
                "redlock_node_errors_total{{node=\"{}\",kind=\"connect\"}}",
                node.address()
            );
            until("two failed connection attempts", || async {
                (proxy.metric(&connects).await >= 2.0).then_some(())
            })
            .await;
        }

        node.resume();
        until("the SET to be run and to be undone", || async {
            (node.lock_set_count() > sets && node.command_count("del") > deletes).then_some(())
        })
        .await;

        for node in refusing {
            assert_eq!(cluster.nodes[node].value(&name), "somebody else's");
            cluster.nodes[node].cli(&["DEL", &key]);
        }
        assert_clean_and_healthy(&cluster, &proxy).await;
    }

    let grant = granted(&mut client, waiting_request("orders/0")).await;
    release_with_retries(&client, &grant.lock_id).await;
}

/// Suspends nodes after they ran the SET but before their replies are delivered, then resumes them.
#[tokio::test]
async fn nodes_stopped_between_set_and_reply_are_cleaned_up() {
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &["--nodes-timeout", "500ms"]).await;
    let late = [2, 3, 4];

    for (round, cut) in [(0, false), (1, true)] {
        let name = format!("orders/{round}");
        late.iter().for_each(|node| gates[*node].hold_replies_from_lock(&name));
        let mut client = proxy.client().await;
        let attempt = tokio::spawn(async move { client.acquire(long_lease_request(&name)).await });
        wait_for_keys(&cluster, &late).await;

        late.iter().for_each(|node| cluster.nodes[*node].pause());
        if cut {
            late.iter().for_each(|node| gates[*node].cut());
        }
        late.iter().for_each(|node| gates[*node].open());

        // The open gates deliver the held replies, unless the connections were cut.
        match attempt.await.unwrap() {
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status:?}"),
            Ok(response) => {
                assert!(!cut, "{response:?}");
                let Some(acquire_response::Outcome::Granted(grant)) = response.into_inner().outcome
                else {
                    panic!("contended")
                };
                late.iter().for_each(|node| cluster.nodes[*node].resume());
                release_with_retries(&proxy.client().await, &grant.lock_id).await;
            }
        }

        late.iter().for_each(|node| cluster.nodes[*node].resume());
        assert_clean_and_healthy(&cluster, &proxy).await;
    }
}

/// If the kit's library had no effect, a run with `SLOW_NODE_SEED` would prove nothing.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn a_slow_node_delays_requests_even_after_losing_its_data() {
    let mut node = Redis::start(&[]);
    slow_node::slow_down(node.directory());
    node.restart_empty();

    let started = std::time::Instant::now();
    node.cli(&["-r", "11", "PING"]);

    assert!(started.elapsed() >= std::time::Duration::from_millis(200), "ten delays are missing");
}
