//! Tests the history of lease events that each proxy records for the requests it handles.

use std::assert_matches;
use std::time::Duration;

use redlockd::proto::history_request::Scope;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{
    AcquireRequest, HistoryEvent, HistoryEventKind as Kind, HistoryRequest, HistoryResponse,
};
use serde_json::Value;

use crate::api::session::client::RawSession;
use crate::support::*;

async fn history(proxy: &Proxy, scope: Option<Scope>) -> HistoryResponse {
    let mut operator = OperatorServiceClient::new(proxy.channel().await);
    operator.history(HistoryRequest { scope, limit: 0 }).await.unwrap().into_inner()
}

/// Waits until the proxy has at least `count` events for `name`, and returns them oldest first.
async fn events(proxy: &Proxy, name: &str, count: usize) -> Vec<HistoryEvent> {
    until(&format!("{count} events of {name}"), || async {
        let events = history(proxy, Some(Scope::Name(name.to_owned()))).await.events;
        assert!(
            events.is_sorted_by_key(|event| std::cmp::Reverse(std_duration(event.ago))),
            "{events:?}"
        );
        (events.len() >= count).then_some(events)
    })
    .await
}

fn kinds_and_owners(events: &[HistoryEvent]) -> Vec<(Kind, &str)> {
    events.iter().map(|event| (event.kind(), event.owner.as_str())).collect()
}

fn request_by(owner: &str, name: &str, ttl: u64, wait: u64) -> AcquireRequest {
    AcquireRequest {
        owner: owner.to_owned(),
        ttl: seconds(ttl),
        wait: millis(wait),
        ..request_for(name)
    }
}

#[tokio::test]
async fn history_records_grants_refusals_and_revocations() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    let ann = granted(&mut client, request_by("ann", "settle", 60, 0)).await;
    contended(&mut client, request_by("bob", "settle", 60, 200)).await;
    contended(&mut client, request_by("bob", "settle", 60, 0)).await;
    contended(&mut client, request_by("carl", "settle", 60, 200)).await;

    let next = tokio::spawn(async move {
        granted(&mut client, request_by("dora", "settle", 60, 30_000)).await
    });
    proxy.wait_for_metric("redlock_waiters", 1).await;
    release(&mut proxy.client().await, &ann.lock_id).await;
    let dora = next.await.unwrap();

    let output = run(proxy, &["revoke", "settle", "--reason", "it hangs"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    release(&mut proxy.client().await, &dora.lock_id).await;

    let recorded = events(proxy, "settle", 6).await;
    let kinds = kinds_and_owners(&recorded);
    assert_eq!(
        kinds[..3],
        [(Kind::Granted, "ann"), (Kind::Refused, "carl"), (Kind::Released, "ann")]
    );
    assert_matches!(kinds[3], (Kind::HandedOver | Kind::Granted, "dora"), "{kinds:?}");
    assert_eq!(kinds[4..], [(Kind::Revoked, "dora"), (Kind::Released, "dora")]);

    let [first, refused, released, second, revoked, _] = &recorded[..] else {
        panic!("{recorded:?}")
    };
    assert_eq!(first.fencing_token, Some(token(&ann)));
    assert_eq!(second.fencing_token, Some(token(&dora)));

    assert_eq!(refused.count, 2);
    assert_eq!(refused.detail, "the lock was held by ann");
    assert_eq!(refused.lease, "");
    assert!(std_duration(refused.lasted) >= Duration::from_millis(200), "{refused:?}");

    assert_eq!(first.lease.len(), 16);
    assert_eq!(first.lease, released.lease);
    assert_eq!(second.lease, revoked.lease);
    assert_contains(&revoked.detail, &["an operator", "it hangs"]);
}

#[tokio::test]
async fn a_revocation_is_recorded_once_per_lease_and_reason() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let revoke = |flags: &[&str]| {
        let output = run(proxy, &[&["revoke", "settle", "--reason"], flags].concat());
        assert_eq!(output.code, 0, "{}", output.stderr);
    };

    granted(&mut client, request_by("ann", "settle", 60, 0)).await;
    revoke(&["it is dead", "--now"]);
    granted(&mut client, request_by("bob", "settle", 60, 30_000)).await;
    revoke(&["it hangs"]);
    revoke(&["it is dead", "--now"]);

    let recorded = events(proxy, "settle", 5).await;
    let revoked = recorded.iter().filter(|event| event.kind() == Kind::Revoked);
    assert_eq!(
        Vec::from_iter(revoked.map(|event| format!("{} {}", event.owner, event.detail))),
        [
            "ann by an operator: it is dead",
            "bob by an operator: it hangs",
            "bob by an operator: it is dead"
        ]
    );
}

#[tokio::test]
async fn expiry_is_recorded_before_the_next_grant() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;

    granted(&mut proxy.client().await, request_by("ann", "a", 2, 0)).await;
    let bob = granted(&mut proxy.client().await, request_by("bob", "a", 2, 30_000)).await;
    renew(&mut proxy.client().await, &bob.lock_id, seconds(2)).await;

    let all = events(proxy, "a", 4).await;
    assert_eq!(
        kinds_and_owners(&all),
        [
            (Kind::Granted, "ann"),
            (Kind::Expired, "ann"),
            (Kind::Granted, "bob"),
            (Kind::Expired, "bob")
        ]
    );

    let held = std_duration(all[1].lasted);
    assert!(
        held >= Duration::from_millis(1_900) && held < Duration::from_millis(2_200),
        "{held:?}"
    );
}

#[tokio::test]
async fn a_lease_that_continues_at_another_proxy_is_not_recorded_as_expired() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let (mut here, mut there) = (proxy.client().await, other.client().await);

    let released = granted(&mut here, request_by("ann", "released", 3, 0)).await;
    release(&mut there, &released.lock_id).await;
    let renewed = granted(&mut here, request_by("ann", "renewed", 3, 0)).await;
    renew(&mut there, &renewed.lock_id, seconds(60)).await;

    for name in ["released", "renewed"] {
        let all = events(&proxy, name, 2).await;
        assert_eq!(kinds_and_owners(&all), [(Kind::Granted, "ann"), (Kind::Unrenewed, "ann")]);
    }
}

#[tokio::test]
async fn history_covers_sessions_multi_key_leases_and_adoptions() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;

    let both = ["run", "--server", &proxy.url(), "--and", "c", "b", "--", "true"];
    assert_eq!(redlockd().args(both).status().unwrap().code(), Some(0));
    for name in ["b", "c"] {
        let kinds: Vec<Kind> =
            events(&proxy, name, 2).await.iter().map(HistoryEvent::kind).collect();
        assert_eq!(kinds, [Kind::Granted, Kind::Released], "{name}");
    }

    let lease = granted(&mut proxy.client().await, request_by("ann", "a", 60, 0)).await;
    for _ in 0..3 {
        renew(&mut other.client().await, &lease.lock_id, seconds(60)).await;
    }

    let before = events(&proxy, "a", 1).await.remove(0).lease;
    let renewed = events(&other, "a", 1).await;
    assert_eq!(kinds_and_owners(&renewed), [(Kind::Adopted, "ann")], "once");
    assert_eq!(renewed[0].lease, before);
    assert_eq!(renewed[0].detail, "");

    let mut session = RawSession::open(&other).await;
    session.adopt(&lease.lock_id, 1);
    let adopted = events(&other, "a", 2).await;
    assert_eq!(adopted[1].kind(), Kind::Adopted);
    assert_eq!(adopted[1].detail, before);
    assert_ne!(adopted[1].lease, before);

    assert_eq!(
        release(&mut proxy.client().await, &lease.lock_id).await,
        redlockd::proto::ReleaseOutcome::NotHeld
    );
    let late = events(&proxy, "a", 2).await;
    assert_eq!(late[1].kind(), Kind::Lost);
    assert_eq!(late[1].detail, "released too late");
}

#[tokio::test]
async fn history_command_merges_proxies_and_reports_unreachable_ones() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let unreachable = format!("http://127.0.0.1:{}", free_port());

    let long_owner = "x".repeat(60);
    for (proxy, owner) in [(&proxy, "ann"), (&other, "bob"), (&proxy, &*long_owner)] {
        let lease = granted(&mut proxy.client().await, request_by(owner, "a/1", 60, 0)).await;
        release(&mut proxy.client().await, &lease.lock_id).await;
    }

    let servers = [proxy.url(), unreachable.clone(), other.url()].join(",");
    let run_history = |args: &[&str]| -> CommandOutput {
        redlockd().arg("history").args(args).args(["--server", &servers]).output().unwrap().into()
    };
    let output = run_history(&["a/1", "-o", "json"]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert_contains(&output.stderr, &[&unreachable, "are missing"]);

    let lines: Vec<Value> =
        output.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let reported: Vec<[&str; 2]> = lines
        .iter()
        .map(|line| ["kind", "owner"].map(|field| line[field].as_str().unwrap()))
        .collect();
    let both = |owner| [["granted", owner], ["released", owner]];
    assert_eq!(reported, [both("ann"), both("bob"), both(&long_owner)].concat());

    for line in &lines {
        assert!(line["ago_ms"].is_u64(), "{line}");
        assert!(line["lasted_ms"].is_u64(), "{line}");
        assert_eq!(line["name"], "a/1");
    }
    assert_ne!(lines[0]["proxy"], lines[2]["proxy"]);
    assert_eq!(lines[0]["lease"], lines[1]["lease"]);

    for args in [&["a/1"][..], &["--prefix", "a/"], &[]] {
        let output = run_history(args);
        assert_eq!(output.code, 0, "{}", output.stderr);
        assert_contains(&output.stdout, &["granted", "released", "ann", "bob", &long_owner, "UTC"]);
        assert!(output.stdout.lines().all(|line| line.chars().count() <= 80), "{}", output.stdout);
    }
    assert_contains(&run_history(&["b"]).stdout, &["no lock events have been recorded"]);

    let output: CommandOutput =
        redlockd().args(["history", "a/1", "--server", &unreachable]).output().unwrap().into();
    assert_eq!(output.code, 69, "{}", output.stderr);
    assert_contains(&output.stderr, &[&unreachable]);
}

#[tokio::test]
async fn history_since_omits_earlier_events() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    granted(&mut proxy.client().await, request_by("ann", "settle", 60, 0)).await;
    events(proxy, "settle", 1).await;

    assert_contains(&run(proxy, &["history", "--since", "1h"]).stdout, &["granted", "ann"]);

    let output = until("the grant to leave the period", async || {
        Some(run(proxy, &["history", "--since", "0s"]))
            .filter(|output| !output.stdout.contains("granted"))
    })
    .await;
    assert_eq!(output.stdout, "no lock events have been recorded since that time\n");
    assert_eq!(output.stderr, "");

    assert_contains(&run(proxy, &["history", "--since", "noon"]).stderr, &["noon", "such as 15m"]);
}
