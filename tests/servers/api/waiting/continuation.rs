//! Tests requests that continue or abandon an earlier attempt.

use redlockd::proto::AcquireRequest;
use redlockd::proto::acquire_response::Outcome;
use tonic::Code;

use crate::support::*;

fn attempt(number: u32) -> AcquireRequest {
    AcquireRequest {
        request_id: vec![7; 16].into(),
        attempt: number,
        ttl: seconds(240),
        ..request_for("a")
    }
}

async fn start_waiting(
    proxy: &Proxy,
    request: AcquireRequest,
) -> tokio::task::JoinHandle<Result<Outcome, Code>> {
    let (mut client, before) = (proxy.client().await, proxy.metric("redlock_waiters").await);
    let waiting = tokio::spawn(async move {
        let response = client.acquire(AcquireRequest { wait: seconds(240), ..request }).await;
        response
            .map(|response| response.into_inner().outcome.unwrap())
            .map_err(|status| status.code())
    });
    until("the waiter", || async {
        (proxy.metric("redlock_waiters").await > before).then_some(())
    })
    .await;
    waiting
}

#[tokio::test]
async fn a_continued_wait_goes_before_those_that_started_later() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let held = granted(
        &mut client,
        AcquireRequest { ttl: seconds(240), wait: seconds(60), ..request_for("a") },
    )
    .await;
    let later = start_waiting(&proxy, request_for("a")).await;
    let continued =
        start_waiting(&proxy, AcquireRequest { waited: seconds(600), ..attempt(2) }).await;
    release(&mut client, &held.lock_id).await;
    let Ok(Outcome::Granted(first)) = continued.await.unwrap() else { panic!("the wait ended") };
    release(&mut client, &first.lock_id).await;
    assert!(
        matches!(later.await.unwrap(), Ok(Outcome::Granted(second)) if token(&second) > token(&first))
    );
}

#[tokio::test]
async fn abandon_ends_a_wait_or_returns_the_lease_but_never_takes_a_free_lock() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let abandon = |number| AcquireRequest { abandon: true, ..attempt(number) };
    let held = granted(
        &mut client,
        AcquireRequest { ttl: seconds(240), wait: seconds(60), ..request_for("a") },
    )
    .await;
    let waiting = start_waiting(&proxy, attempt(1)).await;
    contended(&mut client, abandon(2)).await;
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap().unwrap(),
        Err(Code::DeadlineExceeded)
    );
    release(&mut client, &held.lock_id).await;
    cluster.wait_for_no_keys().await;
    contended(&mut client, abandon(3)).await;

    granted(&mut client, AcquireRequest { wait: seconds(60), ..attempt(4) }).await;
    let found = granted(&mut client, abandon(5)).await;
    release(&mut client, &found.lock_id).await;
    cluster.wait_for_no_keys().await;
}
