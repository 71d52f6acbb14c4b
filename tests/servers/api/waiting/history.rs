//! Tests the history of lease events that each proxy records for the requests it handles.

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
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let ann = granted(&mut client, request_by("ann", "settle", 60, 0)).await;
    contended(&mut client, request_by("bob", "settle", 60, 200)).await;
    contended(&mut client, request_by("bob", "settle", 60, 0)).await;
    contended(&mut client, request_by("carl", "settle", 60, 200)).await;
    let next = tokio::spawn(async move {
        granted(&mut client, request_by("dora", "settle", 60, 30_000)).await
    });
    until("somebody to wait", || async {
        (proxy.metric("redlock_waiters").await == 1.0).then_some(())
    })
    .await;
    release(&mut proxy.client().await, &ann.lock_id).await;
    let dora = next.await.unwrap();
    let ran = run(&proxy, &["revoke", "settle", "--reason", "it hangs"]);
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    release(&mut proxy.client().await, &dora.lock_id).await;

    let recorded = events(&proxy, "settle", 6).await;
    let kinds = kinds_and_owners(&recorded);
    assert_eq!(
        kinds[..3],
        [(Kind::Granted, "ann"), (Kind::Refused, "carl"), (Kind::Released, "ann")]
    );
    assert!(matches!(kinds[3], (Kind::HandedOver | Kind::Granted, "dora")), "{kinds:?}");
    assert_eq!(kinds[4..], [(Kind::Revoked, "dora"), (Kind::Released, "dora")]);
    let [first, refused, released, second, revoked, _] = &recorded[..] else {
        panic!("{recorded:?}")
    };
    assert_eq!(
        (first.fencing_token, second.fencing_token),
        (Some(token(&ann)), Some(token(&dora)))
    );
    assert_eq!(
        (refused.count, &*refused.detail, &*refused.lease),
        (2, "the lock was held by ann", "")
    );
    assert!(std_duration(refused.lasted) >= Duration::from_millis(200), "{refused:?}");
    assert!(
        first.lease.len() == 16 && first.lease == released.lease && second.lease == revoked.lease
    );
    assert_contains(&revoked.detail, &["an operator", "it hangs"]);
}

#[tokio::test]
async fn expiry_is_recorded_before_the_next_grant() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start(&cluster, &[]).await;
    granted(&mut proxy.client().await, request_by("ann", "a", 1, 0)).await;
    let bob = granted(&mut proxy.client().await, request_by("bob", "a", 1, 30_000)).await;
    renew(&mut proxy.client().await, &bob.lock_id, seconds(1)).await;
    let all = events(&proxy, "a", 4).await;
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
    assert!(held >= Duration::from_millis(900) && held < Duration::from_millis(1_200), "{held:?}");
}

#[tokio::test]
async fn history_covers_sessions_multi_key_leases_and_adoptions() {
    let cluster = Cluster::start(3);
    let (here, there) = (Proxy::start(&cluster, &[]).await, Proxy::start(&cluster, &[]).await);
    let both = ["run", "--server", &here.url(), "--and", "c", "b", "--", "true"];
    assert_eq!(redlockd().args(both).status().unwrap().code(), Some(0));
    for name in ["b", "c"] {
        let kinds: Vec<Kind> =
            events(&here, name, 2).await.iter().map(HistoryEvent::kind).collect();
        assert_eq!(kinds, [Kind::Granted, Kind::Released], "{name}");
    }

    let lease = granted(&mut here.client().await, request_by("ann", "a", 60, 0)).await;
    for _ in 0..3 {
        renew(&mut there.client().await, &lease.lock_id, seconds(60)).await;
    }
    let before = events(&here, "a", 1).await.remove(0).lease;
    let renewed = events(&there, "a", 1).await;
    assert_eq!(kinds_and_owners(&renewed), [(Kind::Adopted, "ann")], "once");
    assert_eq!((&renewed[0].lease, &*renewed[0].detail), (&before, ""));
    let mut session = RawSession::open(&there).await;
    session.adopt(&lease.lock_id, 1);
    let adopted = events(&there, "a", 2).await;
    assert_eq!((adopted[1].kind(), &adopted[1].detail), (Kind::Adopted, &before));
    assert_ne!(adopted[1].lease, before);
    assert_eq!(
        release(&mut here.client().await, &lease.lock_id).await,
        redlockd::proto::ReleaseOutcome::NotHeld
    );
    let late = events(&here, "a", 2).await;
    assert_eq!((late[1].kind(), &*late[1].detail), (Kind::Lost, "released too late"));
}

#[tokio::test]
async fn history_command_merges_proxies_and_reports_unreachable_ones() {
    let cluster = Cluster::start(3);
    let (here, there) = (Proxy::start(&cluster, &[]).await, Proxy::start(&cluster, &[]).await);
    let nobody = format!("http://127.0.0.1:{}", free_port());
    let long = "x".repeat(60);
    for (proxy, owner) in [(&here, "ann"), (&there, "bob"), (&here, &*long)] {
        let lease = granted(&mut proxy.client().await, request_by(owner, "a/1", 60, 0)).await;
        release(&mut proxy.client().await, &lease.lock_id).await;
    }
    let servers = [here.url(), nobody.clone(), there.url()].join(",");
    let ask = |args: &[&str]| -> CommandOutput {
        redlockd().arg("history").args(args).args(["--server", &servers]).output().unwrap().into()
    };
    let ran = ask(&["a/1", "-o", "json"]);
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    assert_contains(&ran.stderr, &[&nobody, "are missing"]);
    let lines: Vec<Value> =
        ran.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let told: Vec<[&str; 2]> = lines
        .iter()
        .map(|line| ["kind", "owner"].map(|field| line[field].as_str().unwrap()))
        .collect();
    let both = |owner| [["granted", owner], ["released", owner]];
    assert_eq!(told, [both("ann"), both("bob"), both(&long)].concat());
    assert!(lines.iter().all(|line| line["ago_ms"].is_u64()
        && line["lasted_ms"].is_u64()
        && line["name"] == "a/1"));
    assert!(lines[0]["proxy"] != lines[2]["proxy"] && lines[0]["lease"] == lines[1]["lease"]);

    for args in [&["a/1"][..], &["--prefix", "a/"], &[]] {
        let ran = ask(args);
        assert_eq!(ran.code, 0, "{}", ran.stderr);
        assert_contains(&ran.stdout, &["granted", "released", "ann", "bob", &long, "UTC"]);
        assert!(ran.stdout.lines().all(|line| line.chars().count() <= 80), "{}", ran.stdout);
    }
    assert_contains(&ask(&["b"]).stdout, &["no lock events have been recorded"]);
    let ran: CommandOutput =
        redlockd().args(["history", "a/1", "--server", &nobody]).output().unwrap().into();
    assert_eq!(ran.code, 69, "{}", ran.stderr);
    assert_contains(&ran.stderr, &[&nobody]);
}

#[tokio::test]
async fn history_since_omits_earlier_events() {
    let cluster = Cluster::start(1);
    let proxy = Proxy::start(&cluster, &[]).await;
    granted(&mut proxy.client().await, request_by("ann", "settle", 60, 0)).await;
    events(&proxy, "settle", 1).await;
    assert_contains(&run(&proxy, &["history", "--since", "1h"]).stdout, &["granted", "ann"]);
    let ran = until("the grant to leave the period", async || {
        Some(run(&proxy, &["history", "--since", "0s"]))
            .filter(|ran| !ran.stdout.contains("granted"))
    })
    .await;
    assert_eq!(
        (&*ran.stdout, &*ran.stderr),
        ("no lock events have been recorded since that time\n", "")
    );
    assert_contains(&run(&proxy, &["history", "--since", "noon"]).stderr, &["noon", "such as 15m"]);
}
