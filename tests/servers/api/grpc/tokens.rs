//! Tests fencing tokens when the counter's server fails before, during or after an acquire.

use redlockd::proto;
use redlockd::proto::check_response::Outcome as Checked;
use redlockd::proto::granted::Fencing;
use redlockd::proto::renew_response::Outcome as Renewed;
use redlockd::proto::{AcquireRequest, ReleaseOutcome, TokenRequirement};
use tonic_types::StatusExt;

use crate::support::*;

fn best_effort(name: &str) -> AcquireRequest {
    AcquireRequest { token: TokenRequirement::BestEffort.into(), ..request_for(name) }
}

/// Returns the reason why a grant has no fencing token. Panics if it has one.
fn no_token_reason(granted: &proto::Granted) -> &str {
    match &granted.fencing {
        Some(Fencing::NoToken(why)) => &why.reason,
        other => panic!("{other:?} in place of no token"),
    }
}

#[tokio::test]
async fn counter_dies_before_an_acquire() {
    let mut cluster = Cluster::start(3).with_counter_server();
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("first")).await;
    cluster.counter_mut().kill();
    let fence = cluster.counter().address();
    until("the proxy to notice", || async {
        let (code, text) = proxy.http_get("/readyz?verbose").await;
        (code == 503 && text.contains(&fence) && text.contains("refused")).then_some(())
    })
    .await;

    let status = acquire_error(&mut client, request_for("orders/42")).await;
    assert_unavailable(&status, &[&fence, "refused", "BEST_EFFORT"]);
    let info = status.get_details_error_info().expect("google.rpc.ErrorInfo");
    assert!(info.metadata.contains_key(&fence), "{info:?}");
    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;

    let without = granted(&mut client, best_effort("orders/42")).await;
    assert!(!no_token_reason(&without).is_empty());
    match check(&mut client, &without.lock_id).await {
        Checked::Held(held) => assert!(
            matches!(held.fencing, Some(proto::still_held::Fencing::NoToken(_))),
            "{held:?}"
        ),
        Checked::NotHeld(_) => panic!("not held"),
    }
    assert_eq!(release(&mut client, &without.lock_id).await, ReleaseOutcome::Released);

    // After restarting with its data, the counter continues above the earlier tokens.
    cluster.counter_mut().restart();
    proxy.ready().await;
    let second = granted(&mut client, request_for("orders/42")).await;
    assert!(token(&second) > token(&first));
    let best = granted(&mut client, best_effort("orders/43")).await;
    assert!(token(&best) > token(&second), "best effort is a token wherever there is one");
}

#[tokio::test]
async fn counter_hangs_during_an_acquire() {
    let cluster = Cluster::start(3).with_counter_server();
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("first")).await;
    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);

    cluster.counter().pause();
    // The first call times out, and the second fails fast.
    for _ in 0..2 {
        let status = acquire_error(
            &mut client,
            AcquireRequest { ttl: seconds(60), ..request_for("orders/42") },
        )
        .await;
        assert_unavailable(&status, &[&cluster.counter().address(), "timeout"]);
    }
    cluster.wait_for_no_keys().await;
    let without =
        granted(&mut client, AcquireRequest { ttl: seconds(60), ..best_effort("orders/42") }).await;
    assert_contains(no_token_reason(&without), &["timeout"]);
    assert_eq!(release(&mut client, &without.lock_id).await, ReleaseOutcome::Released);

    cluster.counter().resume();
    let second =
        granted(&mut client, AcquireRequest { wait: seconds(60), ..request_for("orders/42") })
            .await;
    assert!(token(&second) > token(&first));
}

#[tokio::test]
async fn counter_dies_after_an_acquire() {
    let mut cluster = Cluster::start(3).with_counter_server();
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let held =
        granted(&mut client, AcquireRequest { ttl: seconds(30), ..request_for("orders/42") }).await;
    cluster.counter_mut().kill();

    match check(&mut client, &held.lock_id).await {
        Checked::Held(checked) => {
            assert_eq!(
                checked.fencing,
                Some(proto::still_held::Fencing::FencingToken(token(&held))),
                "it is in the lock id"
            );
        }
        Checked::NotHeld(_) => panic!("not held"),
    }
    let outcome = renew(&mut client, &held.lock_id, seconds(60)).await;
    assert!(matches!(outcome, Renewed::Renewed(_)), "{outcome:?}");
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn a_wait_outlasts_the_loss_of_the_counter() {
    let mut cluster = Cluster::start(3).with_counter_server();
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("first")).await;
    cluster.counter_mut().kill();
    let mut waiting = client.clone();
    let call = tokio::spawn(async move {
        granted(&mut waiting, AcquireRequest { wait: seconds(600), ..request_for("orders/42") })
            .await
    });
    until("a try without a token", || async {
        (proxy.metric("redlock_fencing_unavailable_total").await > 0.0).then_some(())
    })
    .await;
    assert!(!call.is_finished());
    cluster.counter_mut().restart();
    assert!(token(&call.await.unwrap()) > token(&first));
}
