//! Tests the per-identity limits on TTL, waiters, watches, sessions and request rate.

use redlockd::proto;
use tonic::Code;

use super::permissions::{AccessFixture, TokenChannel, calls};
use crate::support::*;

#[tokio::test]
async fn limits_apply_per_identity() {
    let (cluster, access) = (Cluster::start(3), AccessFixture::new());
    let limits = "lock = [\"*\"]\nwaiters = 1\nwatches = 1\nsessions = 1\nmax_ttl = \"5s\"";
    access.write(&[
        ("worker", limits),
        ("oncall", "lock = [\"*\"]"),
        ("public", "lock = [\"*\"]\nrate = 3"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;
    let channel = proxy.channel().await;
    let client =
        |caller| proto::lock_service_client::LockServiceClient::new(calls(&channel, caller));
    let request = |name: &str, ttl, wait| proto::AcquireRequest {
        name: name.to_owned(),
        ttl,
        wait,
        ..Default::default()
    };
    let long = client("worker").acquire(request("a", seconds(6), None)).await.unwrap_err();
    assert_eq!(long.code(), Code::InvalidArgument);
    assert_contains(long.message(), &["ttl", "5s"]);
    let answer = client("worker").acquire(request("a", None, None)).await.unwrap().into_inner();
    let Some(proto::acquire_response::Outcome::Granted(granted)) = answer.outcome else {
        panic!("{answer:?}")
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
    assert!(
        matches!(renewed, proto::renew_response::Outcome::Renewed(lease) if lease.validity.unwrap().seconds < 5)
    );

    // Hold the lock for longer than any wait in this test.
    assert_eq!(access.run_as(&proxy, "oncall", &["acquire", "b", "--ttl", "5m"]).code, 0);
    let mut first = client("worker");
    let waits = tokio::spawn(async move { first.acquire(request("b", None, seconds(60))).await });
    until("the first waiter to join the queue", || async {
        let name = "b".to_owned();
        (client("oncall")
            .get(proto::GetRequest { name, ..Default::default() })
            .await
            .unwrap()
            .into_inner()
            .waiters
            == 1)
            .then_some(())
    })
    .await;
    let refused = client("worker").acquire(request("b", None, seconds(1))).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_contains(
        refused.message(),
        &["limits worker to 1 acquire requests waiting for a lock", "nothing was done"],
    );
    waits.abort();

    let _watch = client("worker").watch(proto::WatchRequest::default()).await.unwrap();
    assert_eq!(
        client("worker").watch(proto::WatchRequest::default()).await.err().unwrap().code(),
        Code::ResourceExhausted
    );
    client("oncall").watch(proto::WatchRequest::default()).await.unwrap();
    let _session = client("worker").session(futures::stream::pending()).await.unwrap();
    assert_eq!(
        client("worker").session(futures::stream::pending()).await.err().unwrap().code(),
        Code::ResourceExhausted
    );

    assert_rate_is_limited(client("public"), &granted.lock_id).await;
}

/// Asserts that the rate limit refuses checks, but no release.
async fn assert_rate_is_limited(
    mut public: proto::lock_service_client::LockServiceClient<TokenChannel>,
    lock_id: &str,
) {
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
