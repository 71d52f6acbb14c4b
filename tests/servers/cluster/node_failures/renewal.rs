//! Tests that a renewal, which restores missing keys, never restores the key of a released lease.

use std::assert_matches;
use std::time::Duration;

use super::*;

/// Delays a renewal and a release at one node, and asserts that no key remains.
///
/// With `together`, both are queued in one batch; otherwise the renewal is in flight when the
/// release is queued. With `lost`, the node has lost the key beforehand.
async fn renew_and_release_on_slow_node(together: bool, lost: bool) {
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
    let mut client = proxy.client().await;
    let node = &cluster.nodes[0];
    let gate = &gates[0];

    let lease = granted(&mut client, long_lease_request("orders/42")).await;
    until("the lease on node 0", || async { (node.keys() == ["lock:orders/42"]).then_some(()) })
        .await;
    proxy.idle().await;
    if lost {
        node.cli(&["DEL", "lock:orders/42"]);
    }

    let mut leases = Vec::new();
    if together {
        leases.push(block_queue(&proxy, node, gate).await);
    } else {
        gate.hold_replies_from_lock("orders/42");
    }

    // The other four nodes form the quorum for the renewal and the release.
    let reads = || node.command_count("get") + node.command_count("pttl");
    let reads_before = reads();
    assert_renews(&mut client, &lease.lock_id).await;
    if !together {
        until("the renewal to be run on node 0", || async {
            (gate.is_holding_replies() && reads() > reads_before).then_some(())
        })
        .await;
    }

    assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
    let waiting = if together { 3 } else { 1 };
    until("the operations to be queued for node 0", || async {
        (proxy.node(0).await.queued >= waiting).then_some(())
    })
    .await;

    gate.open();
    proxy.idle().await;
    // This operation reaches the node after all the others.
    leases.push(granted(&mut client, long_lease_request("sentinel")).await);
    until("the sentinel on node 0", || async { node.pttl("sentinel") }).await;

    for lease in leases {
        assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
    }
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn late_renewal_does_not_restore_a_released_key() {
    for together in [true, false] {
        for lost in [true, false] {
            println!("together {together}, lost {lost}");
            renew_and_release_on_slow_node(together, lost).await;
        }
    }
}

#[tokio::test]
async fn a_renewal_that_outlasts_its_ttl_is_unavailable_and_keeps_the_lease() {
    use proto::session_request::Message;

    let (cluster, gates) = gated_cluster(1).await;
    let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
    let mut client = proxy.client().await;
    let lock_id = granted(&mut client, long_lease_request("a")).await.lock_id;
    let mut session = crate::api::session::client::RawSession::open(&proxy).await;

    gates[0]
        .set(fault_gate::GateFaults { delay: Duration::from_millis(100), ..Default::default() });
    for downgrade in [false, true] {
        let status = client
            .renew(proto::RenewRequest { lock_id: lock_id.clone(), ttl: millis(50), downgrade })
            .await
            .unwrap_err();
        assert_unavailable(&status, &["50ms TTL"]);
        assert!(is_held(&mut client, &lock_id).await);
    }

    let slow = session.send(Message::Adopt(proto::SessionAdopt {
        lock_id: lock_id.clone(),
        ttl: millis(50),
        attempt: 1,
        max_hold: None,
    }));
    assert_eq!(session.failed(slow).await.0, Code::Unavailable as i32);

    let ttl = seconds(LONG_TTL_SECONDS);
    let lease = session.send(Message::Adopt(proto::SessionAdopt {
        lock_id,
        ttl,
        attempt: 2,
        max_hold: None,
    }));
    session.granted(lease).await;
    assert_eq!(proxy.metric_sum("redlock_leases_lost_total", "").await, 0.0);
}

#[tokio::test]
async fn a_check_that_outlasts_the_remaining_time_does_not_deny_the_lease() {
    // A check confirms at most the stored `max_ttl`, however long the key lasts.
    let cluster = Deployment::nodes(1)
        .named_nodes()
        .flags(&["--limits-max-ttl", "100ms"])
        .flags(&["--nodes-timeout", "30s", "--fencing-timeout", "30s"])
        .bootstrap()
        .await;
    let gate = FaultGate::in_front_of(cluster.nodes[0].port).await;
    let proxy = cluster.proxy().urls(&[gate.url()]).start().await;

    let client = proxy.client().await;
    let lock_id = until("a lease that the test has extended", || async {
        let request = proto::AcquireRequest { ttl: None, ..request_for("a") };
        let response = client.clone().acquire(request).await.ok()?;
        let acquire_response::Outcome::Granted(lease) = response.into_inner().outcome? else {
            return None;
        };
        (cluster.nodes[0].cli(&["EXPIRE", "lock:a", "280"]).trim() == "1").then_some(lease.lock_id)
    })
    .await;

    gate.set(fault_gate::GateFaults { delay: Duration::from_millis(100), ..Default::default() });
    let status = client.clone().check(proto::CheckRequest { lock_id }).await.unwrap_err();
    assert_unavailable(&status, &["less time than the check took"]);
}

/// The history has only the releases that have been answered.
#[tokio::test]
async fn a_renewal_after_an_unanswered_release_is_no_loss() {
    let (cluster, gates) = gated_cluster(1).await;
    let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
    let mut client = proxy.client().await;
    let lock_id = granted(&mut client, long_lease_request("job")).await.lock_id;
    proxy.idle().await;

    gates[0].hold_replies_from_lock("job");
    let deletion =
        until("the deletion", || async { cluster.nodes[0].keys().is_empty().then_some(()) });
    tokio::select! {
        outcome = release(&mut client, &lock_id) => panic!("{outcome:?}"),
        () = deletion => {}
    }
    proxy.wait_for_metric(r#"redlock_requests_total{rpc="Release",outcome="cancelled"}"#, 1).await;
    gates[0].open();

    let outcome = renew(&mut client, &lock_id, seconds(LONG_TTL_SECONDS)).await;
    assert_matches!(outcome, proto::renew_response::Outcome::Lost(_));
    assert_eq!(proxy.metric_sum("redlock_leases_lost_total", "").await, 0.0);
}
