//! Tests that permissions on a path do not extend to subtree leases below it, although those leases
//! hold a shared lock on the path.

use std::assert_matches;

use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{AcquireRequest, LockMode, RevokeRequest, acquire_response};
use tonic::Code;

use super::permissions::{AccessFixture, token_channel};
use crate::support::*;

fn subtree_request() -> AcquireRequest {
    AcquireRequest {
        mode: LockMode::All.into(),
        subtree: true,
        reason: "stocktaking".to_owned(),
        ttl: seconds(200),
        ..request_for("//stock/eu")
    }
}

#[tokio::test]
async fn force_on_a_path_ends_no_subtree_lease_below_it() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[
        ("worker", "lock = ['//stock']\nforce = ['//stock']"),
        ("oncall", "force = ['//stock', '//stock/*']"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;
    let open_proxy = cluster.proxy().start().await;

    let channel = proxy.channel().await;
    let mut client = open_proxy.client().await;
    let revoke = async |caller, if_lease: &str, now| {
        let request = RevokeRequest {
            name: "//stock".to_owned(),
            reason: "test".to_owned(),
            if_lease: if_lease.to_owned(),
            now,
        };
        OperatorServiceClient::new(token_channel(&channel, caller)).revoke(request).await
    };

    let exclusive =
        granted(&mut client, AcquireRequest { ttl: seconds(200), ..request_for("//stock") }).await;
    let error = revoke("worker", "0123456789abcdef", false).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);

    revoke("worker", "", false).await.unwrap();
    assert!(!is_held(&mut client, &exclusive.lock_id).await);
    release(&mut client, &exclusive.lock_id).await;

    let below = granted(&mut client, subtree_request()).await;
    let lease = get(&mut client, "//stock").await.holders.remove(0).lease;
    for (if_lease, now) in [("", false), ("", true), (lease.as_str(), false)] {
        let error = revoke("worker", if_lease, now).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied);
        assert_contains(error.message(), &["child paths", "//stock/*"]);
    }

    let take_over = AcquireRequest { take_over: true, wait: millis(100), ..request_for("//stock") };
    let response = LockServiceClient::new(token_channel(&channel, "worker"))
        .acquire(take_over)
        .await
        .unwrap()
        .into_inner();
    assert_matches!(
        response.outcome,
        Some(acquire_response::Outcome::Contended(_)),
        "{response:?}"
    );
    assert!(is_held(&mut client, &below.lock_id).await);

    revoke("oncall", "", false).await.unwrap();
    assert!(!is_held(&mut client, &below.lock_id).await);
}

#[tokio::test]
async fn an_ancestor_shows_neither_reason_nor_address_of_a_subtree_lease() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;
    granted(&mut client, subtree_request()).await;
    deployment.proxy.idle().await;

    let holder = get(&mut client, "//stock").await.holders.remove(0);
    assert_eq!(holder.reason, "");
    assert_eq!(holder.peer, "");

    let locks =
        client.list(redlockd::proto::ListRequest::default()).await.unwrap().into_inner().locks;
    let reasons: Vec<_> = locks.iter().map(|lock| (&*lock.name, &*lock.reason)).collect();
    assert_eq!(reasons, [("//stock", ""), ("//stock/eu", "stocktaking")]);
}
