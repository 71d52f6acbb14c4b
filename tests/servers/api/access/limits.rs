//! Tests the per-identity limits on TTL, waiters, watches, sessions and request rate.

use redlockd::proto;
use redlockd::proto::lock_service_client::LockServiceClient;
use tonic::Code;

use super::permissions::{AccessFixture, TokenChannel, token_channel};
use crate::support::*;

#[tokio::test]
async fn limits_apply_per_identity() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    let limits = "lock = [\"*\"]\nwaiters = 1\nwatches = 1\nsessions = 1\nmax_ttl = \"5s\"";
    access.write(&[
        ("worker", limits),
        ("oncall", "lock = [\"*\"]"),
        ("public", "lock = [\"*\"]\nrate = 3"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;

    let channel = proxy.channel().await;
    let client = |caller| LockServiceClient::new(token_channel(&channel, caller));
    let request = |name: &str, ttl, wait| proto::AcquireRequest {
        name: name.to_owned(),
        ttl,
        wait,
        ..Default::default()
    };

    let refused = client("worker").acquire(request("a", seconds(6), None)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_contains(refused.message(), &["ttl", "5s"]);

    let response = client("worker").acquire(request("a", None, None)).await.unwrap().into_inner();
    let Some(proto::acquire_response::Outcome::Granted(granted)) = response.outcome else {
        panic!("{response:?}")
    };
    assert!(granted.validity.unwrap().seconds < 5, "the default is 10 s");

    let long =
        client("oncall").acquire(request("c", seconds(280), None)).await.unwrap().into_inner();
    let Some(proto::acquire_response::Outcome::Granted(long)) = long.outcome else {
        panic!("{long:?}")
    };
    let renewal =
        proto::RenewRequest { lock_id: long.lock_id, ttl: seconds(280), downgrade: false };
    let renewed = client("worker").renew(renewal).await.unwrap().into_inner().outcome.unwrap();
    let proto::renew_response::Outcome::Renewed(lease) = renewed else { panic!("{renewed:?}") };
    assert!(lease.validity.unwrap().seconds < 5);

    // Hold the lock for longer than any wait in this test.
    assert_eq!(access.run_as(&proxy, "oncall", &["acquire", "b", "--ttl", "5m"]).code, 0);
    let mut first = client("worker");
    let waiter = tokio::spawn(async move { first.acquire(request("b", None, seconds(60))).await });
    until("the first waiter to join the queue", || async {
        let request = proto::GetRequest { name: "b".to_owned(), ..Default::default() };
        let response = client("oncall").get(request).await.unwrap().into_inner();
        (response.waiters == 1).then_some(())
    })
    .await;

    let refused = client("worker").acquire(request("b", None, seconds(1))).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_contains(
        refused.message(),
        &["limits worker to 1 acquire requests waiting for a lock", "nothing was done"],
    );
    waiter.abort();

    let _watch = client("worker").watch(proto::WatchRequest::default()).await.unwrap();
    let refused = client("worker").watch(proto::WatchRequest::default()).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    client("oncall").watch(proto::WatchRequest::default()).await.unwrap();

    let _session = client("worker").session(futures::stream::pending()).await.unwrap();
    let refused = client("worker").session(futures::stream::pending()).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);

    assert_rate_is_limited(client("public"), &granted.lock_id).await;
}

/// Asserts that the rate limit refuses checks, but no release.
async fn assert_rate_is_limited(mut public: LockServiceClient<TokenChannel>, lock_id: &str) {
    // Even on a slow machine, one of many consecutive calls exceeds the rate limit.
    let mut calls = 0;
    let refused = loop {
        calls += 1;
        if let Err(refused) =
            public.check(proto::CheckRequest { lock_id: lock_id.to_owned() }).await
        {
            break refused;
        }
        assert!(calls < 100_000);
    };
    assert!(calls > 3, "a second's worth at once");
    assert_contains(refused.message(), &["limits public to 3 requests per second (rate)"]);

    for _ in 0..5 {
        public
            .release(proto::ReleaseRequest { lock_id: lock_id.to_owned(), ..Default::default() })
            .await
            .expect("never refused");
    }
}
