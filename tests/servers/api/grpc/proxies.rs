//! Tests that proxies are stateless: any proxy can serve any lock.

use std::assert_matches;

use redlockd::proto::check_response::Outcome as Checked;
use redlockd::proto::renew_response::Outcome as Renewed;
use redlockd::proto::still_held::Fencing;
use redlockd::proto::{AcquireRequest, ReleaseOutcome};

use crate::support::*;

#[tokio::test]
async fn two_proxies_exclude_each_other_and_tokens_rise_across_them() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let mut clients = [proxies[0].client().await, proxies[1].client().await];

    let mut last_token = 0;
    for round in 0..20 {
        let holder = round % 2;
        let other = (round + 1) % 2;

        let request = AcquireRequest {
            owner: format!("proxy {holder}"),
            wait: seconds(60),
            ..request_for("orders/42")
        };
        let held = granted(&mut clients[holder], request).await;
        assert!(token(&held) > last_token, "{} after {last_token}", token(&held));
        last_token = token(&held);

        let refused = contended(&mut clients[other], request_for("orders/42")).await;
        assert_eq!(refused.owner, format!("proxy {holder}"));
        assert_eq!(release(&mut clients[holder], &held.lock_id).await, ReleaseOutcome::Released);
    }

    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn lock_id_is_valid_at_every_proxy() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let first = cluster.proxy().start().await;
    let second = cluster.proxy().start().await;

    let request = AcquireRequest { ttl: seconds(30), ..request_for("orders/42") };
    let held = granted(&mut first.client().await, request).await;
    // The one that granted it is not needed any more.
    drop(first);

    let mut client = second.client().await;
    match check(&mut client, &held.lock_id).await {
        Checked::Held(checked) => {
            assert_eq!(checked.name, "orders/42");
            assert_eq!(checked.fencing, Some(Fencing::FencingToken(token(&held))));
        }
        Checked::NotHeld(_) => panic!("not held"),
    }

    let outcome = renew(&mut client, &held.lock_id, seconds(60)).await;
    assert_matches!(outcome, Renewed::Renewed(_));

    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    assert!(!is_held(&mut client, &held.lock_id).await);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn exactly_one_of_many_callers_at_two_proxies_gets_the_lock() {
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];

    let mut calls = tokio::task::JoinSet::new();
    for caller in 0..40 {
        let mut client = proxies[caller % 2].client().await;
        calls.spawn(async move {
            let request =
                AcquireRequest { ttl: seconds(120), wait: seconds(5), ..request_for("orders/42") };
            acquire(&mut client, request).await
        });
    }

    let outcomes = calls.join_all().await;
    let winners = outcomes.iter().filter(|outcome| {
        matches!(outcome, redlockd::proto::acquire_response::Outcome::Granted(_))
    });
    assert_eq!(winners.count(), 1, "{outcomes:?}");

    proxies[0].idle().await;
    proxies[1].idle().await;
    until("the winner's value alone", || async {
        let values: Vec<String> =
            cluster.nodes.iter().map(|node| node.value("orders/42")).collect();
        let held: std::collections::BTreeSet<&String> =
            values.iter().filter(|value| !value.is_empty()).collect();
        (held.len() == 1).then_some(())
    })
    .await;
}
