//! Tests that a renewal, which restores missing keys, never restores the key of a released lease.

use std::time::Duration;

use super::*;

/// Delays a renewal and a release at one node, and asserts that no key remains.
///
/// With `together`, both are queued in one batch; otherwise the renewal is in flight when the
/// release is queued. With `lost`, the node has lost the key beforehand.
async fn renew_and_release_on_slow_node(together: bool, lost: bool) {
    let cluster = Cluster::start(5);
    let gates = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let proxy = proxy_behind(&gates, &NO_TIMEOUTS).await;
    let mut client = proxy.client().await;
    let (node, gate) = (&cluster.nodes[0], &gates[0]);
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
    // The other four answer both.
    let reads = || node.command_count("get") + node.command_count("pttl");
    let reads_before = reads();
    let renewed = renew(&mut client, &lease.lock_id, seconds(LONG_TTL_SECONDS)).await;
    assert!(matches!(renewed, proto::renew_response::Outcome::Renewed(_)), "{renewed:?}");
    if !together {
        until("the renewal to be run on node 0", || async {
            (gate.is_holding_replies() && reads() > reads_before).then_some(())
        })
        .await;
    }
    assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
    let waiting = if together { 3 } else { 1 };
    until("them to wait for node 0", || async {
        (proxy.node(0).await.queued >= waiting).then_some(())
    })
    .await;
    gate.open();
    proxy.idle().await;
    // This operation reaches the node after all the others.
    leases.push(granted(&mut client, long_lease_request("sentinel")).await);
    until("the sentinel on node 0", || async {
        node.keys().contains(&"lock:sentinel".to_owned()).then_some(())
    })
    .await;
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

    let cluster = Cluster::start(1);
    let gates = fault_gate::in_front_of_all([cluster.nodes[0].port]).await;
    let proxy = proxy_behind(&gates, &NO_TIMEOUTS).await;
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
        assert_unavailable(&status, &["50 ms TTL"]);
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
    let cluster = Cluster::start(1);
    // A check confirms at most the stored `max_ttl`, however long the key lasts.
    cluster.nodes[0].seed_membership_with_max_ttl(1, 100);
    let gates = fault_gate::in_front_of_all([cluster.nodes[0].port]).await;
    let flags = [&NO_TIMEOUTS[..4], &["--limits-max-ttl", "100ms"]].concat();
    let proxy = Proxy::start_without_counter_server(&[gates[0].url()], &flags).await;
    proxy.ready().await;
    let client = proxy.client().await;
    let lock_id = until("a lease that the test has extended", || async {
        let response = client
            .clone()
            .acquire(proto::AcquireRequest { ttl: None, ..request_for("a") })
            .await
            .ok()?;
        let acquire_response::Outcome::Granted(lease) = response.into_inner().outcome? else {
            return None;
        };
        (cluster.nodes[0].cli(&["EXPIRE", "lock:a", "280"]).trim() == "1").then_some(lease.lock_id)
    })
    .await;
    gates[0]
        .set(fault_gate::GateFaults { delay: Duration::from_millis(100), ..Default::default() });
    let status = client.clone().check(proto::CheckRequest { lock_id }).await.unwrap_err();
    assert_unavailable(&status, &["less time than the check took"]);
}
