//! Tests fencing tokens when the counter's server fails before, during or after an acquire.

use std::assert_matches;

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
        Some(Fencing::NoToken(no_token)) => &no_token.reason,
        other => panic!("{other:?} in place of no token"),
    }
}

#[tokio::test]
async fn counter_dies_before_an_acquire() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("first")).await;

    cluster.counter_mut().kill();
    let counter_address = cluster.counter().address();
    until("the proxy to notice", || async {
        let (code, text) = proxy.http_get("/readyz?verbose").await;
        (code == 503 && text.contains(&counter_address) && text.contains("refused")).then_some(())
    })
    .await;

    let status = acquire_error(&mut client, request_for("orders/42")).await;
    assert_unavailable(&status, &[&counter_address, "refused", "BEST_EFFORT"]);
    let info = status.get_details_error_info().expect("google.rpc.ErrorInfo");
    assert!(info.metadata.contains_key(&counter_address), "{info:?}");

    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;

    let without_token = granted(&mut client, best_effort("orders/42")).await;
    assert!(!no_token_reason(&without_token).is_empty());
    match check(&mut client, &without_token.lock_id).await {
        Checked::Held(held) => {
            assert_matches!(held.fencing, Some(proto::still_held::Fencing::NoToken(_)), "{held:?}")
        }
        Checked::NotHeld(_) => panic!("not held"),
    }
    assert_eq!(release(&mut client, &without_token.lock_id).await, ReleaseOutcome::Released);

    // After restarting with its data, the counter continues above the earlier tokens.
    cluster.counter_mut().restart();
    proxy.ready().await;
    let second = granted(&mut client, request_for("orders/42")).await;
    assert!(token(&second) > token(&first));
    let with_token = granted(&mut client, best_effort("orders/43")).await;
    assert!(token(&with_token) > token(&second), "best effort is a token wherever there is one");
}

#[tokio::test]
async fn counter_hangs_during_an_acquire() {
    let Deployment { cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("first")).await;
    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);

    cluster.counter().pause();
    // The first call times out, and the second fails fast.
    for _ in 0..2 {
        let request = AcquireRequest { ttl: seconds(60), ..request_for("orders/42") };
        let status = acquire_error(&mut client, request).await;
        assert_unavailable(&status, &[&cluster.counter().address(), "timeout"]);
    }
    cluster.wait_for_no_keys().await;

    let request = AcquireRequest { ttl: seconds(60), ..best_effort("orders/42") };
    let without_token = granted(&mut client, request).await;
    assert_contains(no_token_reason(&without_token), &["timeout"]);
    assert_eq!(release(&mut client, &without_token.lock_id).await, ReleaseOutcome::Released);

    cluster.counter().resume();
    let request = AcquireRequest { wait: seconds(60), ..request_for("orders/42") };
    let second = granted(&mut client, request).await;
    assert!(token(&second) > token(&first));
}

#[tokio::test]
async fn counter_dies_after_an_acquire() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    let mut client = proxy.client().await;

    let request = AcquireRequest { ttl: seconds(30), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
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
    assert_matches!(outcome, Renewed::Renewed(_));

    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn a_wait_outlasts_the_loss_of_the_counter() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    let mut client = proxy.client().await;
    let first = granted(&mut client, request_for("first")).await;

    cluster.counter_mut().kill();
    let mut waiting = client.clone();
    let call = tokio::spawn(async move {
        granted(&mut waiting, AcquireRequest { wait: seconds(600), ..request_for("orders/42") })
            .await
    });
    until("an attempt without a token", || async {
        (proxy.metric("redlock_fencing_unavailable_total").await > 0.0).then_some(())
    })
    .await;
    assert!(!call.is_finished());

    cluster.counter_mut().restart();
    assert!(token(&call.await.unwrap()) > token(&first));
}
