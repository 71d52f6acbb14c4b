//! Tests adoption, which moves a lease to a session at another proxy.

use std::assert_matches;
use std::time::Duration;

use redlockd::proto::batch_service_client::BatchServiceClient;
use redlockd::proto::session_granted::Fencing;
use redlockd::proto::session_request::Message as ClientMessage;
use redlockd::proto::session_response::Message as ProxyMessage;
use redlockd::proto::{
    AcquireRequest, ReleaseOutcome, RenewBatchRequest, RenewRequest, SessionAdopt,
    SessionLossReason, SessionRenew, renew_response, renew_result,
};
use tokio::time::Instant;
use tonic::Code;

use super::client::RawSession;
use crate::support::*;

/// Starts five nodes and two proxies, and opens a session at each proxy.
async fn start_two_sessions() -> (Cluster, [Proxy; 2], [RawSession; 2]) {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let sessions = [RawSession::open(&proxies[0]).await, RawSession::open(&proxies[1]).await];
    (cluster, proxies, sessions)
}

/// The second proxy has the lower limit, as during a rollout that lowers it.
#[tokio::test]
async fn a_lease_that_is_older_than_the_limit_is_shortened_by_every_renewal() {
    let Deployment { cluster, proxy: old } = Deployment::nodes(1).patient().start().await;
    let new = cluster.proxy().flags(&["--limits-max-ttl", "20s"]).start().await;
    let limit = Duration::from_secs(20);

    let long_ttl = seconds(280);
    let request = AcquireRequest { ttl: long_ttl, ..request_for("a") };
    let lock_id = granted(&mut old.client().await, request).await.lock_id;

    let mut client = new.client().await;
    for (ttl, downgrade) in [(long_ttl, false), (seconds(7_200), false), (long_ttl, true)] {
        let response = client
            .renew(RenewRequest { lock_id: lock_id.clone(), ttl, downgrade })
            .await
            .unwrap()
            .into_inner();
        let Some(renew_response::Outcome::Renewed(renewed)) = response.outcome else {
            panic!("{response:?}")
        };
        assert!(std_duration(renewed.validity) < limit, "{renewed:?}");
    }

    let renewals = vec![RenewRequest { lock_id: lock_id.clone(), ttl: long_ttl, downgrade: false }];
    let mut batches = BatchServiceClient::new(new.channel().await);
    let response = batches.renew_batch(RenewBatchRequest { renewals }).await.unwrap();
    let result = response.into_inner().results.remove(0);
    let Some(renew_result::Outcome::Renewed(renewed)) = result.outcome else {
        panic!("{result:?}")
    };
    assert!(std_duration(renewed.validity) < limit, "{renewed:?}");

    let mut session = RawSession::open(&new).await;
    let lease = session.send(ClientMessage::Adopt(SessionAdopt {
        lock_id,
        ttl: long_ttl,
        attempt: 1,
        max_hold: None,
    }));
    let (_, expiry) = session.granted(lease).await;
    assert!(expiry.0 < Instant::now() + limit);

    session.send(ClientMessage::Renew(SessionRenew { lease, ttl: long_ttl, downgrade: false }));
    assert!(session.renewed(lease).await.0 < Instant::now() + limit);

    assert_eq!(
        acquire_error(&mut client, AcquireRequest { ttl: long_ttl, ..request_for("b") })
            .await
            .code(),
        Code::InvalidArgument
    );
}

/// A client sends keep-alives at the pace of the TTL that it requested.
#[tokio::test]
async fn a_shortened_adoption_needs_no_additional_keep_alives() {
    let Deployment { cluster, proxy: old } = Deployment::nodes(1).patient().start().await;
    let new = cluster.proxy().flags(&["--limits-max-ttl", "4s"]).start().await;
    let request = AcquireRequest { ttl: seconds(280), ..request_for("a") };
    let lock_id = granted(&mut old.client().await, request).await.lock_id;

    let mut session = RawSession::open(&new).await;
    session.send(ClientMessage::Adopt(SessionAdopt {
        lock_id,
        ttl: seconds(280),
        attempt: 1,
        max_hold: None,
    }));

    loop {
        match session.next().await.unwrap().unwrap().message.unwrap() {
            ProxyMessage::Renewed(_) => break,
            ProxyMessage::Granted(_) | ProxyMessage::AtRisk(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn adopted_lease_keeps_its_token_and_the_old_session_cannot_release_it() {
    let (cluster, proxies, [mut old, mut new]) = start_two_sessions().await;
    let (held, _) = old.take("a", 10_000).await;

    proxies[0].idle().await;
    let adopted = new.adopt(&held.lock_id, 1);
    let (adopted, expiry) = new.granted(adopted).await;
    assert_matches!(held.fencing, Some(Fencing::FencingToken(_)));
    assert_eq!(adopted.fencing, held.fencing);
    assert_ne!(adopted.lock_id, held.lock_id);
    assert!(expiry.0 > tokio::time::Instant::now());

    // The close of the old stream frees nothing.
    old.close();
    assert_eq!(old.released(held.lease).await, ReleaseOutcome::NotHeld);

    let mut client = proxies[0].client().await;
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::NotHeld);
    contended(&mut client, request_for("a")).await;
    assert!(is_held(&mut client, &adopted.lock_id).await);
    assert!(!is_held(&mut client, &held.lock_id).await);
    for proxy in &proxies {
        proxy.idle().await;
    }
    assert!(cluster.nodes.iter().all(|node| node.keys().len() == 1));

    new.renewed(adopted.lease).await;
    new.release(adopted.lease);
    assert_eq!(new.released(adopted.lease).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn old_session_reports_an_adopted_lease_as_lost() {
    let (_cluster, _proxies, [mut old, mut new]) = start_two_sessions().await;
    let (held, _) = old.take("a", 10_000).await;

    let adopted = new.adopt(&held.lock_id, 1);
    new.granted(adopted).await;

    let lost = old.lost(held.lease).await;
    assert_eq!(lost.reason(), SessionLossReason::NotHeld, "{lost:?}");
}

#[tokio::test]
async fn unary_lease_can_be_adopted_and_keeps_its_owner() {
    let (_cluster, proxies, [_, mut new]) = start_two_sessions().await;
    let mut client = proxies[0].client().await;
    let held =
        granted(&mut client, AcquireRequest { owner: "me".to_owned(), ..request_for("a") }).await;

    let adopted = new.adopt(&held.lock_id, 1);
    new.granted(adopted).await;

    let holder = contended(&mut proxies[1].client().await, request_for("a")).await;
    assert_eq!(holder.owner, "me");
}

#[tokio::test]
async fn lease_that_is_not_held_cannot_be_adopted() {
    let (cluster, proxies, [_, mut new]) = start_two_sessions().await;
    let mut client = proxies[0].client().await;
    let held = granted(&mut client, request_for("a")).await;
    release(&mut client, &held.lock_id).await;

    let adopted = new.adopt(&held.lock_id, 1);
    assert_eq!(new.lost(adopted).await.reason(), SessionLossReason::NotHeld);
    cluster.wait_for_no_keys().await;

    // Nodes that have lost the key must not count towards an adoption.
    let held = granted(&mut client, request_for("a")).await;
    proxies[0].idle().await;
    for node in &cluster.nodes[..3] {
        node.cli(&["DEL", "lock:a"]);
    }

    let adopted = new.adopt(&held.lock_id, 1);
    assert_eq!(new.lost(adopted).await.reason(), SessionLossReason::NotHeld);
}

/// The first attempt reaches only a minority of the nodes before it times out.
#[tokio::test]
async fn partial_adoption_can_be_retried_only_with_a_higher_attempt() {
    let (cluster, proxies, [mut old, mut new]) = start_two_sessions().await;
    let (held, _) = old.take("a", 240_000).await;
    proxies[0].idle().await;

    for node in &cluster.nodes[..3] {
        node.pause();
    }
    let first = new.adopt(&held.lock_id, 1);
    assert_eq!(new.failed(first).await.0, Code::Unavailable as i32);

    for node in &cluster.nodes[..3] {
        node.resume();
    }
    proxies[1].wait_for_voting(5).await;
    let second = new.adopt(&held.lock_id, 2);
    let (adopted, _) = new.granted(second).await;

    let again = new.adopt(&held.lock_id, 2);
    assert_eq!(
        new.lost(again).await.reason(),
        SessionLossReason::NotHeld,
        "an attempt number is valid only once"
    );
    assert!(is_held(&mut proxies[0].client().await, &adopted.lock_id).await);
    for proxy in &proxies {
        proxy.idle().await;
    }
    assert_eq!(cluster.keys_on(&[0, 1, 2, 3, 4]).len(), 5);
}
