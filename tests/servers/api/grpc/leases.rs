//! Tests the `Acquire`, `Renew`, `Check`, `Get` and `Release` RPCs.

use std::assert_matches;
use std::time::Duration;

use redlockd::proto;
use redlockd::proto::check_response::Outcome as Checked;
use redlockd::proto::get_response::State;
use redlockd::proto::renew_response::Outcome as Renewed;
use redlockd::proto::still_held::Fencing;
use redlockd::proto::{AcquireRequest, NodeVoteState, ReleaseOutcome};

use crate::support::fault_gate::{FaultGate, GateFaults};
use crate::support::*;

const ALL_NODES: [usize; 5] = [0, 1, 2, 3, 4];

/// Waits until every node stores the lock, because a grant needs only a quorum.
async fn wait_for_key_on_every_node(cluster: &Cluster, name: &str) {
    until("the lock on every node", || async {
        cluster.nodes.iter().all(|node| node.pttl(name).is_some()).then_some(())
    })
    .await;
}

fn delete_key(cluster: &Cluster, nodes: &[usize], name: &str) {
    for node in nodes {
        assert_eq!(cluster.nodes[*node].cli(&["DEL", &format!("lock:{name}")]), "1");
    }
}

#[tokio::test]
async fn lock_is_acquired_contended_and_released() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;

    let first = granted(&mut client, request_for("orders/42")).await;
    let validity = std_duration(first.validity);
    // The drift allowance is 0.2 % of the TTL plus 2 ms.
    assert!(
        validity > Duration::from_secs(5) && validity <= Duration::from_millis(9_978),
        "{validity:?}"
    );

    let request = AcquireRequest { owner: "other".to_owned(), ..request_for("orders/42") };
    let refused = contended(&mut client, request).await;
    assert_eq!(refused.owner, "test");
    let retry_after = std_duration(refused.retry_after);
    assert!(
        retry_after > Duration::ZERO && retry_after <= Duration::from_secs(10),
        "{retry_after:?}"
    );

    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::Released);
    assert_eq!(release(&mut client, &first.lock_id).await, ReleaseOutcome::NotHeld);
    cluster.wait_for_no_keys().await;

    let second = granted(&mut client, request_for("orders/42")).await;
    assert!(token(&second) > token(&first));
}

#[tokio::test]
async fn expired_lock_id_does_not_affect_the_next_holder() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;

    // A short TTL leaves little time for the votes, so a busy machine needs several attempts.
    let short = AcquireRequest { ttl: seconds(1), wait: seconds(60), ..request_for("orders/42") };
    let expired = granted(&mut client, short).await;
    cluster.wait_for_no_keys().await;

    let request = AcquireRequest { owner: "other".to_owned(), ..request_for("orders/42") };
    let other = granted(&mut client, request).await;
    wait_for_key_on_every_node(&cluster, "orders/42").await;
    let before: Vec<String> = cluster.nodes.iter().map(|node| node.value("orders/42")).collect();

    assert_eq!(release(&mut client, &expired.lock_id).await, ReleaseOutcome::NotHeld);
    match renew(&mut client, &expired.lock_id, seconds(10)).await {
        Renewed::Lost(lost) => assert_eq!(std_duration(lost.validity), Duration::ZERO),
        Renewed::Renewed(renewed) => panic!("{renewed:?}"),
    }
    assert!(!is_held(&mut client, &expired.lock_id).await);

    proxy.idle().await;
    let after: Vec<String> = cluster.nodes.iter().map(|node| node.value("orders/42")).collect();
    assert_eq!(after, before, "the other holder's keys");
    assert!(is_held(&mut client, &other.lock_id).await);
    assert!(token(&other) > token(&expired));
}

#[tokio::test]
async fn a_renewal_without_a_ttl_uses_the_longer_of_the_granted_and_the_default_ttl() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;

    for (name, granted_s, expected_s) in [("long", 200, 200), ("//a/b", 200, 200), ("short", 4, 10)]
    {
        let request = AcquireRequest { ttl: seconds(granted_s), ..request_for(name) };
        let held = granted(&mut client, request).await;
        let Renewed::Renewed(renewed) = renew(&mut client, &held.lock_id, None).await else {
            panic!("{name} is lost")
        };

        let (validity, expected) =
            (std_duration(renewed.validity), Duration::from_secs(expected_s));
        assert!(expected / 2 < validity && validity < expected, "{name}: {validity:?}");
    }
}

#[tokio::test]
async fn renewal_extends_the_keys_and_never_shortens_them() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(30), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
    wait_for_key_on_every_node(&cluster, "orders/42").await;

    match renew(&mut client, &held.lock_id, seconds(240)).await {
        Renewed::Renewed(renewed) => {
            let validity = std_duration(renewed.validity);
            assert!(
                validity > Duration::from_secs(120) && validity <= Duration::from_millis(239_518),
                "{validity:?}"
            );
            assert!(renewed.served_for.is_some());
        }
        Renewed::Lost(lost) => panic!("{lost:?}"),
    }
    until("the longer time on every node", || async {
        cluster.nodes.iter().all(|node| node.pttl("orders/42").unwrap() > 120_000).then_some(())
    })
    .await;

    match renew(&mut client, &held.lock_id, seconds(20)).await {
        Renewed::Renewed(renewed) => {
            let validity = std_duration(renewed.validity);
            assert!(
                validity > Duration::ZERO && validity <= Duration::from_millis(19_958),
                "{validity:?}"
            );
        }
        Renewed::Lost(lost) => panic!("{lost:?}"),
    }
    proxy.idle().await;
    for node in &cluster.nodes {
        assert!(node.pttl("orders/42").unwrap() > 60_000, "a renewal has shortened a key");
    }
}

#[tokio::test]
async fn renewal_restores_missing_keys() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(60), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
    wait_for_key_on_every_node(&cluster, "orders/42").await;
    let value = cluster.nodes[2].value("orders/42");

    delete_key(&cluster, &[0, 4], "orders/42");
    let outcome = renew(&mut client, &held.lock_id, seconds(60)).await;
    assert_matches!(outcome, Renewed::Renewed(_), "three of five still held it: {outcome:?}");

    wait_for_key_on_every_node(&cluster, "orders/42").await;
    for node in &cluster.nodes {
        assert_eq!(node.value("orders/42"), value);
        let time_left = node.pttl("orders/42").unwrap();
        // Put back with an end, and not for longer than the renewal.
        assert!(time_left > 0 && time_left <= 60_000, "{time_left} ms");
    }

    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn renewal_without_a_quorum_reports_lost_and_changes_no_keys() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(60), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
    wait_for_key_on_every_node(&cluster, "orders/42").await;
    let value = cluster.nodes[4].value("orders/42");

    delete_key(&cluster, &[0, 1, 2], "orders/42");
    match renew(&mut client, &held.lock_id, seconds(60)).await {
        Renewed::Lost(lost) => {
            assert_eq!(std_duration(lost.validity), Duration::ZERO, "no quorum holds it")
        }
        Renewed::Renewed(renewed) => panic!("nodes that lost the key were counted: {renewed:?}"),
    }
    assert!(!is_held(&mut client, &held.lock_id).await);

    proxy.idle().await;
    assert_eq!(
        cluster.keys_on(&[0, 1, 2]),
        Vec::<String>::new(),
        "a failed renewal has planted keys"
    );
    for node in &cluster.nodes[3..] {
        assert_eq!(node.value("orders/42"), value, "a failed renewal has deleted a key");
    }
}

#[tokio::test]
async fn check_returns_the_validity_and_the_token() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(60), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;

    match check(&mut client, &held.lock_id).await {
        Checked::Held(checked) => {
            assert_eq!(checked.name, "orders/42");
            assert_eq!(checked.fencing, Some(Fencing::FencingToken(token(&held))));
            let validity = std_duration(checked.validity);
            assert!(
                validity > Duration::ZERO && validity < Duration::from_secs(60),
                "{validity:?}"
            );
        }
        Checked::NotHeld(_) => panic!("not held"),
    }

    wait_for_key_on_every_node(&cluster, "orders/42").await;
    delete_key(&cluster, &[0, 1], "orders/42");
    assert!(is_held(&mut client, &held.lock_id).await, "three of five hold it");

    delete_key(&cluster, &[2], "orders/42");
    assert!(!is_held(&mut client, &held.lock_id).await, "two of five hold it");
    assert_eq!(cluster.keys_on(&ALL_NODES).len(), 2, "a check only reads");
}

#[tokio::test]
async fn get_shows_the_holder_and_every_nodes_vote_but_no_secret() {
    let Deployment { cluster, proxy } = Deployment::nodes(5).patient().start().await;
    let mut client = proxy.client().await;
    let addresses: Vec<String> = cluster.nodes.iter().map(Redis::address).collect();

    let free = get(&mut client, "orders/42").await;
    assert_matches!(free.state, Some(State::Free(_)), "{free:?}");
    assert_eq!(free.votes.iter().map(|vote| vote.node.clone()).collect::<Vec<_>>(), addresses);
    assert!(free.votes.iter().all(|vote| vote.state() == NodeVoteState::Free), "{free:?}");

    let request = AcquireRequest {
        owner: "ann@host:7".to_owned(),
        ttl: seconds(60),
        ..request_for("orders/42")
    };
    let held = granted(&mut client, request).await;
    wait_for_key_on_every_node(&cluster, "orders/42").await;

    let response = get(&mut client, "orders/42").await;
    let Some(State::Held(holder)) = &response.state else { panic!("{response:?}") };
    assert_eq!(holder.owner, "ann@host:7");
    let time_left = std_duration(holder.time_left);
    assert!(time_left > Duration::ZERO && time_left <= Duration::from_secs(60), "{time_left:?}");
    assert_eq!(response.votes.len(), 5);
    for vote in &response.votes {
        assert_eq!(vote.state(), NodeVoteState::Holder, "{vote:?}");
        assert_eq!(vote.owner, "ann@host:7", "{vote:?}");
        assert!(vote.time_left.is_some(), "{vote:?}");
    }

    let value = cluster.nodes[0].value("orders/42");
    let (secret, _) = value.split_once(';').unwrap();
    let output = format!("{response:?}");
    assert!(secret.len() >= 32, "{value}");
    assert!(!output.contains(secret), "{output}");
    assert!(!output.contains(&held.lock_id[4..]), "{output}");

    // Another program's value must be hidden entirely, and a key of the wrong type is reported as
    // such.
    cluster.nodes[0].cli(&["SET", "lock:orders/42", "other;program", "PX", "60000"]);
    cluster.nodes[1].cli(&["DEL", "lock:orders/42"]);
    cluster.nodes[1].cli(&["LPUSH", "lock:orders/42", "x"]);

    let response = get(&mut client, "orders/42").await;
    assert_matches!(&response.state, Some(State::Held(holder)) if holder.owner == "ann@host:7",
        "{response:?}");
    let states: Vec<NodeVoteState> = response.votes.iter().map(proto::NodeVote::state).collect();
    assert_eq!(states[..2], [NodeVoteState::Other; 2]);
    assert_eq!(states[2..], [NodeVoteState::Holder; 3]);
    assert_eq!(response.votes[0].owner, "", "{response:?}");
    assert!(!format!("{response:?}").contains("program"), "{response:?}");
    assert_contains(&response.votes[1].detail, &["wrong type"]);
    assert_eq!(response.votes[1].time_left, None, "a list without an expiry");

    // Leftovers on a minority are no holder.
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    until("only the others' keys left", || async {
        (cluster.keys_on(&ALL_NODES).len() == 2).then_some(())
    })
    .await;
    let response = get(&mut client, "orders/42").await;
    assert_matches!(response.state, Some(State::Free(_)), "{response:?}");
    assert_eq!(response.votes[0].state(), NodeVoteState::Other);
}

#[tokio::test]
async fn get_reports_unresponsive_nodes() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    granted(&mut client, AcquireRequest { ttl: seconds(60), ..request_for("orders/42") }).await;
    wait_for_key_on_every_node(&cluster, "orders/42").await;

    cluster.nodes[1].pause();
    let response = get(&mut client, "orders/42").await;
    assert_matches!(response.state, Some(State::Held(_)), "two of three answered: {response:?}");
    assert_eq!(response.votes[1].state(), NodeVoteState::Unknown, "{response:?}");
    assert_contains(&response.votes[1].detail, &["timeout"]);

    cluster.nodes[2].pause();
    let status = client
        .get(proto::GetRequest { name: "orders/42".to_owned(), ..Default::default() })
        .await
        .unwrap_err();
    assert_unavailable(
        &status,
        &[&cluster.nodes[1].address(), &cluster.nodes[2].address(), "timeout"],
    );
}

#[tokio::test]
async fn a_release_does_not_overtake_a_renewal_of_its_lease_on_a_slow_node() {
    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let slow = FaultGate::in_front_of(cluster.nodes[2].port).await;
    let urls = [cluster.nodes[0].url(), cluster.nodes[1].url(), slow.url()];
    let proxy = cluster.proxy().urls(&urls).flags(&["--nodes-timeout", "60s"]).start().await;

    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
    wait_for_key_on_every_node(&cluster, "orders/42").await;

    // Keep a call in flight, so that the next operations are queued and sent as one batch.
    slow.set(GateFaults { replies: true, ..GateFaults::default() });
    assert!(is_held(&mut client, &held.lock_id).await);
    let outcome = renew(&mut client, &held.lock_id, seconds(240)).await;
    assert_matches!(outcome, Renewed::Renewed(_));
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    slow.open();

    // In the other order the renewal finds the key missing there, and puts it back after the
    // release.
    proxy.idle().await;
    cluster.wait_for_no_keys().await;
}
