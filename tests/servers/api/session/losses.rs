//! Tests that a session reports a lost lease before its validity ends.

use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::{SessionAcquire, SessionLossReason};
use tokio::time::Instant;

use super::client::RawSession;
use crate::support::*;

#[tokio::test]
async fn externally_deleted_key_is_reported_as_lost() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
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
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut session = RawSession::open(&proxy).await;
    let (held, expiry) = session.take("a", 10_000).await;

    for node in &cluster.nodes[..3] {
        node.pause();
    }
    let detail = session.at_risk(held.lease).await;
    assert_contains(&detail, &["too few nodes", &cluster.nodes[0].address()]);
    let at_risk = Instant::now();

    let (lost, reported_expiry) = session.lost_at(held.lease).await;
    let now = Instant::now();
    assert_eq!(lost.reason(), SessionLossReason::NoQuorum);
    assert!(at_risk < now);
    assert!(now < expiry.0, "{:?} too late", now - expiry.0);

    // The drift allowance is recomputed from a later message, hence the tolerance.
    assert!(
        reported_expiry.0 <= expiry.0 + std::time::Duration::from_millis(3),
        "{:?} later",
        reported_expiry.0 - expiry.0
    );
}

#[tokio::test]
async fn lease_at_risk_is_renewed_when_its_nodes_recover() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut session = RawSession::open(&proxy).await;
    let (held, expiry) = session.take("a", 20_000).await;

    for node in &cluster.nodes[..2] {
        node.pause();
    }
    session.at_risk(held.lease).await;

    for node in &cluster.nodes[..2] {
        node.resume();
    }
    assert!(session.renewed(held.lease).await.0 > expiry.0);
}

#[tokio::test]
async fn lease_is_lost_at_max_hold() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut session = RawSession::open(&proxy).await;

    let started = Instant::now();
    let lease = session.send(ClientMessage::Acquire(SessionAcquire {
        request: Some(redlockd::proto::AcquireRequest { ttl: seconds(3), ..request_for("a") }),
        max_hold: seconds(5),
    }));
    let (_, expiry) = session.granted(lease).await;
    let renewed = session.renewed(lease).await;
    assert!(renewed.0 > expiry.0);

    let lost = session.lost(lease).await;
    assert_eq!(lost.reason(), SessionLossReason::MaxHold);
    assert!(Instant::now() < started + TEST_TIMEOUT);

    cluster.wait_for_no_keys().await;
    assert!(started.elapsed() > std::time::Duration::from_secs(4));
}

/// Simulates a frozen client host: the stream stays open, but no messages arrive.
#[tokio::test]
async fn lease_is_not_renewed_without_keep_alives() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 3_000).await;

    cluster.wait_for_no_keys().await;
    let lost = session.lost(held.lease).await;
    assert_eq!(lost.reason(), SessionLossReason::NoKeepAlive, "{lost:?}");
    assert_eq!(proxy.metric(r#"redlock_leases_lost_total{reason="no_keep_alive"}"#).await, 1.0);
}
