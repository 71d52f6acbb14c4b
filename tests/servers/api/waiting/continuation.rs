//! Tests requests that continue or abandon an earlier attempt.

use std::assert_matches;
use std::time::Duration;

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::{AcquireRequest, LockMode};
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
    let mut client = proxy.client().await;
    let before = proxy.metric("redlock_waiters").await;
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
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(60), ..request_for("a") };
    let held = granted(&mut client, request).await;

    // Only the head makes attempts. If `later` were the head, one could still win the lock.
    let oldest = AcquireRequest { request_id: vec![8; 16].into(), ..attempt(2) };
    let head = start_waiting(proxy, AcquireRequest { waited: seconds(1_200), ..oldest }).await;
    let later = start_waiting(proxy, request_for("a")).await;
    let continued =
        start_waiting(proxy, AcquireRequest { waited: seconds(600), ..attempt(2) }).await;

    let mut holder = held;
    for waiter in [head, continued, later] {
        release(&mut client, &holder.lock_id).await;
        let Ok(Outcome::Granted(next)) = waiter.await.unwrap() else { panic!("the wait ended") };
        assert!(token(&next) > token(&holder));
        holder = next;
    }
}

#[tokio::test]
async fn abandon_ends_a_wait_or_returns_the_lease_but_never_takes_a_free_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let abandon = |number| AcquireRequest { abandon: true, ..attempt(number) };
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(60), ..request_for("a") };
    let held = granted(&mut client, request).await;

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

/// How a retry's lease ends, after its client has left an earlier attempt at another proxy.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LeaseEnd {
    Release,
    Handover,
    SemaphoreRelease,
}

#[tokio::test]
async fn the_end_of_a_retrys_lease_drops_its_earlier_attempt_at_another_proxy() {
    for end in [LeaseEnd::Release, LeaseEnd::Handover, LeaseEnd::SemaphoreRelease] {
        let Deployment { cluster, proxy: left } = Deployment::nodes(3).patient().start().await;
        let second = cluster.proxy().start().await;
        let mut client = second.client().await;
        let slots = if end == LeaseEnd::SemaphoreRelease { 2 } else { 0 };
        let attempt = |number| AcquireRequest { slots, wait: seconds(60), ..attempt(number) };
        let other = || AcquireRequest { request_id: Vec::new().into(), ..attempt(0) };

        // The retry holds the last slot, and its earlier attempt finds the lock busy.
        let mut held = granted(&mut client, other()).await;
        if slots == 2 {
            let next = granted(&mut client, other()).await;
            held = if next.slot > held.slot { next } else { held };
        }
        release(&mut client, &held.lock_id).await;
        let retry = granted(&mut client, attempt(2)).await;
        let obsolete = start_waiting(&left, attempt(1)).await;
        for node in &cluster.nodes {
            until("the subscription", || async {
                (!node.cli(&["PUBSUB", "CHANNELS", "redlockd:wake:*"]).is_empty()).then_some(())
            })
            .await;
        }
        if end == LeaseEnd::Handover {
            start_waiting(&second, other()).await;
        }

        release(&mut client, &retry.lock_id).await;

        let outcome = tokio::time::timeout(TEST_TIMEOUT, obsolete).await.unwrap().unwrap();
        assert_eq!(outcome, Err(Code::DeadlineExceeded), "{end:?}");
    }
}

#[tokio::test]
async fn a_granted_retry_drops_its_earlier_attempt_at_the_same_proxy() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), wait: seconds(60), ..request_for("a") };
    let held = granted(&mut client, request).await;

    // The retry is the head, so the earlier attempt cannot win the lock first.
    let retry = start_waiting(proxy, AcquireRequest { waited: seconds(600), ..attempt(2) }).await;
    let obsolete = start_waiting(proxy, attempt(1)).await;
    release(&mut client, &held.lock_id).await;

    assert_matches!(retry.await.unwrap(), Ok(Outcome::Granted(_)));
    let outcome = tokio::time::timeout(TEST_TIMEOUT, obsolete).await.unwrap().unwrap();
    assert_eq!(outcome, Err(Code::DeadlineExceeded));
}

#[tokio::test]
async fn the_attempts_of_one_wait_are_reported_as_one() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let held = granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for("a") }).await;

    let further_wait = seconds(3_600);
    for number in 1..=2 {
        let waited = (number > 1).then(|| seconds(20)).flatten();
        let part = AcquireRequest { wait: millis(50), waited, further_wait, ..attempt(number) };
        contended(&mut client, part).await;
    }

    let last = AcquireRequest { waited: seconds(40), further_wait, ..attempt(3) };
    let last = start_waiting(proxy, last).await;
    let waiter = until("the waiter's report", || async {
        get(&mut proxy.client().await, "a").await.line.pop()
    })
    .await;
    assert!(std_duration(waiter.waits_still) > std_duration(further_wait), "{waiter:?}");

    release(&mut client, &held.lock_id).await;
    assert_matches!(last.await.unwrap(), Ok(Outcome::Granted(_)));

    assert!(!run(proxy, &["history", "a"]).stdout.contains("refused"));
    wait_for_grant_after(proxy, "a", Duration::from_secs(40)).await;
    assert_eq!(proxy.metric("redlock_wait_duration_seconds_count").await, 1.0);
    assert!(proxy.metric("redlock_wait_duration_seconds_sum").await >= 40.0);
    assert_eq!(proxy.metric("redlock_waits_given_up_total").await, 0.0);

    contended(&mut client, AcquireRequest { wait: millis(50), ..request_for("a") }).await;
    assert_contains(&run(proxy, &["history", "a"]).stdout, &["refused"]);
    assert_eq!(proxy.metric("redlock_waits_given_up_total").await, 1.0);
}

#[tokio::test]
async fn the_history_shows_the_whole_wait_for_shared_and_multi_name_locks() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;
    let continued = |name: &str| AcquireRequest {
        name: name.into(),
        request_id: format!("{name:-<16}").into_bytes().into(),
        wait: seconds(60),
        waited: seconds(3_600),
        ..attempt(2)
    };

    for request in [
        AcquireRequest { mode: LockMode::Shared.into(), ..continued("shared") },
        AcquireRequest {
            mode: LockMode::All.into(),
            more_names: vec!["second".into()],
            ..continued("first")
        },
    ] {
        let name = request.name.clone();
        granted(&mut client, request).await;
        wait_for_grant_after(&deployment.proxy, &name, Duration::from_secs(3_600)).await;
    }
}

/// Waits until the history of the lock has a grant that followed a wait of at least `waited`.
async fn wait_for_grant_after(proxy: &Proxy, name: &str, waited: Duration) {
    until("the grant with its whole wait", || async {
        let events = run(proxy, &["history", name, "--output", "json"]).stdout;
        let mut events = events.lines().map(|line| line.parse::<serde_json::Value>().unwrap());
        events.find(|event| event["lasted_ms"].as_u64() >= Some(waited.as_millis() as u64))
    })
    .await;
}
