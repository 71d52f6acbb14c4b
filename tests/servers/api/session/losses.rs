//! Tests that a session reports a lost lease before its validity ends.

use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::{SessionAcquire, SessionLossReason};
use tokio::time::Instant;

use super::client::RawSession;
use crate::support::*;

#[tokio::test]
async fn externally_deleted_key_is_reported_as_lost() {
    let cluster = Cluster::start(5);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 10_000).await;
    proxy.idle().await;
    for node in &cluster.nodes[..3] {
        node.cli(&["DEL", "lock:a"]);
    }
    let lost = session.lost(held.lease).await;
    assert_eq!(lost.reason(), SessionLossReason::NotHeld);
    assert_eq!(
        proxy.metric(r#"redlock_leases_lost_total{reason="not_held_by_quorum"}"#).await,
        1.0
    );
}

#[tokio::test]
async fn lease_without_a_quorum_is_at_risk_and_then_lost_before_expiry() {
    let cluster = Cluster::start(5);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut session = RawSession::open(&proxy).await;
    let (held, end) = session.take("a", 10_000).await;
    for node in &cluster.nodes[..3] {
        node.pause();
    }
    let words = session.at_risk(held.lease).await;
    assert_contains(&words, &["too few nodes", &cluster.nodes[0].address()]);
    let at_risk = Instant::now();
    let (lost, reported_expiry) = session.lost_at(held.lease).await;
    let now = Instant::now();
    assert_eq!(lost.reason(), SessionLossReason::NoQuorum);
    assert!(at_risk < now && now < end.0, "{:?} too late", now - end.0);
    // The drift allowance is recomputed from a later message, hence the tolerance.
    assert!(
        reported_expiry.0 <= end.0 + std::time::Duration::from_millis(3),
        "{:?} later",
        reported_expiry.0 - end.0
    );
}

#[tokio::test]
async fn lease_at_risk_is_renewed_when_its_nodes_recover() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut session = RawSession::open(&proxy).await;
    let (held, end) = session.take("a", 20_000).await;
    for node in &cluster.nodes[..2] {
        node.pause();
    }
    session.at_risk(held.lease).await;
    for node in &cluster.nodes[..2] {
        node.resume();
    }
    assert!(session.renewed(held.lease).await.0 > end.0);
}

#[tokio::test]
async fn lease_is_lost_at_max_hold() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut session = RawSession::open(&proxy).await;
    let began = Instant::now();
    let lease = session.send(ClientMessage::Acquire(SessionAcquire {
        request: Some(redlockd::proto::AcquireRequest { ttl: seconds(3), ..request_for("a") }),
        max_hold: seconds(5),
    }));
    let (_, end) = session.granted(lease).await;
    let renewed = session.renewed(lease).await;
    assert!(renewed.0 > end.0);
    let lost = session.lost(lease).await;
    assert_eq!(lost.reason(), SessionLossReason::MaxHold);
    assert!(Instant::now() < began + TEST_TIMEOUT);
    until("it to end", || async {
        cluster.nodes.iter().all(|node| node.keys().is_empty()).then_some(())
    })
    .await;
    assert!(began.elapsed() > std::time::Duration::from_secs(4));
}

/// Simulates a frozen client host: the stream stays open, but no messages arrive.
#[tokio::test]
async fn lease_is_not_renewed_without_keep_alives() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 3_000).await;
    until("the lease to end", || async {
        cluster.nodes.iter().all(|node| node.keys().is_empty()).then_some(())
    })
    .await;
    let lost = session.lost(held.lease).await;
    assert_eq!(lost.reason(), SessionLossReason::NoKeepAlive, "{lost:?}");
    assert_eq!(proxy.metric(r#"redlock_leases_lost_total{reason="no_keep_alive"}"#).await, 1.0);
}
