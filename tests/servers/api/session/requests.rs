//! Tests an open session: acquiring, automatic renewal, cancellation and invalid messages.

use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{
    AcquireRequest, ReleaseOutcome, SessionAcquire, SessionCancel, SessionOpen, SessionRenew,
    SessionRequest,
};
use tonic::Code;

use super::client::RawSession;
use crate::support::*;

#[tokio::test]
async fn lease_is_renewed_automatically_beyond_its_ttl() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut session = RawSession::open(&proxy).await;
    let (lease, mut expiry) = session.take("a", 6_000).await;
    assert_eq!(proxy.metric("redlock_sessions").await, 1.0);
    assert_eq!(proxy.metric("redlock_session_leases").await, 1.0);

    let first_expiry = expiry;
    while expiry.0 < first_expiry.0 + std::time::Duration::from_secs(6) {
        let next = session.renewed(lease.lease).await;
        assert!(next.0 > expiry.0, "{next:?} after {expiry:?}");
        expiry = next;
    }

    let mut other = proxy.client().await;
    contended(&mut other, request_for("a")).await;
    assert!(is_held(&mut other, &lease.lock_id).await, "the lock id is that of any other lease");

    session.release(lease.lease);
    assert_eq!(session.released(lease.lease).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
    assert_eq!(proxy.metric("redlock_session_leases").await, 0.0);
}

#[tokio::test]
async fn one_stream_carries_many_acquires_and_releases() {
    // Only a counter server gives different locks different tokens.
    let Deployment { cluster, proxy } =
        Deployment::nodes(5).counter_server().patient().start().await;
    let mut session = RawSession::open(&proxy).await;

    let request = |n: u32| AcquireRequest { ttl: seconds(240), ..request_for(&format!("n{n}")) };
    let acquires: Vec<u64> = (0..500).map(|n| session.acquire(request(n))).collect();
    let mut tokens = Vec::new();
    for seq in acquires {
        let (granted, _) = session.granted(seq).await;
        let redlockd::proto::session_granted::Fencing::FencingToken(token) =
            granted.fencing.unwrap()
        else {
            panic!("no token")
        };
        tokens.push(token);
        session.release(granted.lease);
    }

    tokens.sort_unstable();
    tokens.dedup();
    assert_eq!(tokens.len(), 500);

    for lease in 1..=500 {
        assert_eq!(session.released(lease).await, ReleaseOutcome::Released);
    }
    cluster.wait_for_no_keys().await;

    assert_eq!(
        proxy.metric(r#"redlock_requests_total{rpc="Acquire",outcome="granted"}"#).await,
        500.0
    );
    assert_eq!(
        proxy.metric(r#"redlock_requests_total{rpc="Release",outcome="released"}"#).await,
        500.0
    );
}

#[tokio::test]
async fn held_lock_is_contended_and_a_waiter_gets_it_on_release() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut holder = RawSession::open(proxy).await;
    let mut other = RawSession::open(proxy).await;
    let (held, _) = holder.take("a", 10_000).await;

    let refused = other.acquire(request_for("a"));
    other
        .find(|response| match response {
            ProxyMessage::Contended(contended) if contended.acquire == refused => Some(()),
            _ => None,
        })
        .await;

    let waiting = other.acquire(AcquireRequest { wait: seconds(60), ..request_for("a") });
    proxy.wait_for_metric("redlock_waiters", 1).await;

    holder.release(held.lease);
    let (granted, _) = other.granted(waiting).await;
    assert_eq!(granted.lease, waiting);
}

#[tokio::test]
async fn cancelled_acquire_leaves_the_queue_and_no_keys() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 10_000).await;

    let waiting = session.acquire(AcquireRequest { wait: seconds(60), ..request_for("a") });
    proxy.wait_for_metric("redlock_waiters", 1).await;

    session.send(ClientMessage::Cancel(SessionCancel { acquire: waiting }));
    assert_eq!(session.failed(waiting).await.0, Code::Cancelled as i32);
    proxy.wait_for_metric("redlock_waiters", 0).await;

    session.release(held.lease);
    session.released(held.lease).await;
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn invalid_messages_fail_without_ending_the_stream() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut session = RawSession::open(&deployment.proxy).await;
    let invalid = Code::InvalidArgument as i32;

    let seq = session.acquire(AcquireRequest { name: "a\nb".to_owned(), ..request_for("a") });
    let (code, message) = session.failed(seq).await;
    assert_eq!(code, invalid);
    assert_contains(&message, &["name", "'\\n' at byte 1"]);

    let seq = session.send(ClientMessage::Acquire(SessionAcquire {
        request: Some(request_for("a")),
        max_hold: millis(9),
    }));
    assert_contains(&session.failed(seq).await.1, &["max_hold", "9ms", "10ms"]);

    let request = AcquireRequest { min_validity: millis(501), ..request_for("a") };
    let seq = session.send(ClientMessage::Acquire(SessionAcquire {
        request: Some(request),
        max_hold: millis(500),
    }));
    assert_contains(&session.failed(seq).await.1, &["max_hold", "500ms", "501ms"]);

    let seq = session.send(ClientMessage::Open(SessionOpen::default()));
    assert_contains(&session.failed(seq).await.1, &["open", "first message"]);

    let seq = session.send(ClientMessage::Renew(SessionRenew {
        lease: 77,
        ttl: None,
        ..Default::default()
    }));
    assert_eq!(session.failed(seq).await.0, Code::NotFound as i32);

    let seq = session.adopt("nonsense", 1);
    assert_contains(&session.failed(seq).await.1, &["lock_id"]);

    session.send_raw(SessionRequest { seq: seq + 1, message: None });
    assert_eq!(session.failed(seq + 1).await.0, invalid);

    for (rpc, count) in [("Acquire", 3.0), ("Adopt", 1.0)] {
        let series =
            format!("redlock_requests_total{{rpc=\"{rpc}\",outcome=\"invalid_argument\"}}");
        assert_eq!(deployment.proxy.metric(&series).await, count, "{rpc}");
    }
}

#[tokio::test]
async fn non_increasing_seq_ends_the_stream_and_releases_nothing() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut session = RawSession::open(&deployment.proxy).await;
    let (held, _) = session.take("a", 10_000).await;

    session.send_raw(SessionRequest { seq: held.lease, message: None });
    let status = loop {
        match session.next().await {
            Ok(message) => assert!(message.is_some(), "an orderly end"),
            Err(status) => break status,
        }
    };

    assert_eq!(status.code(), Code::InvalidArgument);
    assert_contains(status.message(), &["seq"]);
    assert!(is_held(&mut deployment.proxy.client().await, &held.lock_id).await);
}

#[tokio::test]
async fn explicit_renewal_changes_the_ttl() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut session = RawSession::open(&proxy).await;
    let (held, expiry) = session.take("a", 10_000).await;

    session.send(ClientMessage::Renew(SessionRenew {
        lease: held.lease,
        ttl: seconds(60),
        ..Default::default()
    }));
    let renewed = session.renewed(held.lease).await;
    assert!(renewed.0 > expiry.0 + std::time::Duration::from_secs(40));

    // The proxy responds after a quorum, which need not include any particular node.
    let extended = cluster.nodes.iter().filter(|node| node.pttl("a") > Some(40_000));
    assert!(extended.count() >= 2);
}
