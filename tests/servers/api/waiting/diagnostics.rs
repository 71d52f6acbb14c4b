//! Tests that every proxy reports lock holders and their reasons, waiters and deadlocks, including
//! those at other proxies.

use std::time::{Duration, Instant};

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::get_response::State;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{
    AcquireRequest, DeadlockPolicy, GetRequest, ListRequest, ListWaitsRequest, ListWaitsResponse,
};
use tonic::Code;

use crate::support::*;

async fn waits(proxy: &Proxy) -> ListWaitsResponse {
    let mut client = OperatorServiceClient::new(proxy.channel().await);
    client.list_waits(ListWaitsRequest::default()).await.unwrap().into_inner()
}

fn request_by(name: &str, owner: &str) -> AcquireRequest {
    AcquireRequest { owner: owner.to_owned(), ttl: seconds(200), ..request_for(name) }
}

#[tokio::test]
async fn every_proxy_lists_remote_waiters_until_they_leave() {
    let cluster = Cluster::start(3);
    let [proxy, other] = [
        Proxy::start_all_voting(&cluster, &[]).await,
        Proxy::start_all_voting(&cluster, &[]).await,
    ];
    let mut client = proxy.client().await;
    let held = granted(&mut client, request_by("orders/1", "ann")).await;
    let waiting: Vec<_> = ["bob", "eve"]
        .into_iter()
        .map(|owner| {
            let (mut client, request) = (
                client.clone(),
                AcquireRequest { wait: seconds(600), ..request_by("orders/1", owner) },
            );
            tokio::spawn(async move { client.acquire(request).await })
        })
        .collect();
    let told = until("the other proxy to know both", async || {
        Some(waits(&other).await).filter(|told| told.waiters == 2)
    })
    .await;
    let line = &told.lines[0];
    assert_eq!((&*line.name, line.waiters, line.first.len()), ("orders/1", 2, 2));
    let mut owners: Vec<&str> = line.first.iter().map(|waiter| &*waiter.owner).collect();
    owners.sort_unstable();
    assert_eq!(owners, ["bob", "eve"]);
    let port = proxy.url().rsplit(':').next().unwrap().to_owned();
    for waiter in &line.first {
        assert!(waiter.proxy.ends_with(&port), "{} is at {}", waiter.proxy, proxy.url());
        assert!(
            std_duration(waiter.waited) >= Duration::from_secs(1)
                && std_duration(waiter.waits_still) > Duration::from_secs(300)
        );
    }
    let elsewhere = get(&mut other.client().await, "orders/1").await;
    assert_eq!((elsewhere.line.len(), elsewhere.waiters), (2, 0), "its own line has nobody");

    let shown = run(&other, &["waits"]);
    assert_contains(
        &shown.stdout,
        &["orders/1: 2 waiting", "bob (waiting ", "2 clients are waiting for 1 lock"],
    );
    assert_eq!(run(&other, &["waits", "customers/"]).stdout, "nobody is waiting\n");
    assert_contains(
        &run(&other, &["get", "orders/1"]).stdout,
        &["waits: bob (waiting ", "waits: eve (waiting "],
    );

    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    until("them to be gone", async || (waits(&other).await.waiters == 0).then_some(())).await;
    release(&mut client, &held.lock_id).await;
    until("no note to be left", async || {
        cluster.keys_on(&[0, 1, 2]).iter().all(|key| !key.contains("waits")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn every_proxy_reports_hold_time_and_reason() {
    let cluster = Cluster::start(3);
    let [proxy, other] = [
        Proxy::start_all_voting(&cluster, &[]).await,
        Proxy::start_all_voting(&cluster, &[]).await,
    ];
    let (mut client, mut elsewhere) = (proxy.client().await, other.client().await);
    let reason = "closes the day".to_owned();
    granted(&mut client, AcquireRequest { reason: reason.clone(), ..request_by("books", "ann") })
        .await;
    let silent = granted(&mut client, request_by("old", "ann")).await;
    let told = async |name: &'static str| {
        let answer = other
            .client()
            .await
            .get(GetRequest { name: name.to_owned(), slots: 0 })
            .await
            .unwrap()
            .into_inner();
        let Some(State::Held(holder)) = answer.state else { panic!("{answer:?}") };
        holder.held_for.is_some().then_some(holder)
    };
    let holder = until("the reason to be reported", || told("books")).await;
    assert_eq!((&*holder.reason, &*holder.peer), (&*reason, "127.0.0.1"));
    let port = proxy.url().rsplit(':').next().unwrap().to_owned();
    let holder = until("the old lease's holder to be reported", || told("old")).await;
    assert!(holder.proxy.ends_with(&port) && holder.reason.is_empty(), "{holder:?}");
    assert_contains(
        &run(&other, &["get", "books"]).stdout,
        &["reason: closes the day", "requested from 127.0.0.1"],
    );

    let list = elsewhere.list(ListRequest::default()).await.unwrap().into_inner();
    let reasons: Vec<&str> = list.locks.iter().map(|lock| &*lock.reason).collect();
    assert_eq!(reasons, [&*reason, ""]);
    assert!(list.locks.iter().all(|lock| lock.held_for.is_some()));

    // The renewing proxy records its own name, and keeps the client address that the granting proxy
    // stored.
    renew(&mut elsewhere, &silent.lock_id, seconds(200)).await;
    let holder = until("the other proxy to be reported", async || {
        told("old").await.filter(|holder| !holder.proxy.ends_with(&port))
    })
    .await;
    assert_eq!(&*holder.peer, "127.0.0.1");

    for (request, field) in [
        (AcquireRequest { reason: "x".repeat(257), ..request_for("a") }, "reason"),
        (AcquireRequest { reason: "a\nb".to_owned(), ..request_for("a") }, "reason"),
        (
            AcquireRequest { while_holding: vec!["x".to_owned()], ..request_for("a") },
            "while_holding",
        ),
        (
            AcquireRequest { while_holding: vec![silent.lock_id.clone(); 65], ..request_for("a") },
            "while_holding",
        ),
        (AcquireRequest { deadlock: 9, ..request_for("a") }, "deadlock"),
    ] {
        let status = acquire_error(&mut client, request).await;
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_contains(status.message(), &[field]);
    }
}

/// The two clients wait at different proxies. One is aborted, and the other acquires the lock.
#[tokio::test]
async fn deadlock_aborts_the_latest_waiter() {
    let cluster = Cluster::start(3);
    let [proxy, other] = [
        Proxy::start_all_voting(&cluster, &[]).await,
        Proxy::start_all_voting(&cluster, &[]).await,
    ];
    let (mut client, mut elsewhere) = (proxy.client().await, other.client().await);
    let [a, b] = [
        granted(&mut client, request_by("a", "ann")).await,
        granted(&mut elsewhere, request_by("b", "bob")).await,
    ];
    let wants = |name, owner, holds: &str| AcquireRequest {
        wait: seconds(600),
        while_holding: vec![holds.to_owned()],
        deadlock: DeadlockPolicy::Refuse.into(),
        ..request_by(name, owner)
    };
    let ann = tokio::spawn({
        let (mut client, request) = (client.clone(), wants("b", "ann", &a.lock_id));
        async move { client.acquire(request).await }
    });
    until("ann to wait", async || (waits(&proxy).await.waiters == 1).then_some(())).await;
    let status = elsewhere.acquire(wants("a", "bob", &b.lock_id)).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted, "{status:?}");
    assert_contains(
        status.message(),
        &["holds a and waits for b", "holds b and waits for a", "ann at ", "bob at "],
    );
    release(&mut elsewhere, &b.lock_id).await;
    assert!(matches!(ann.await.unwrap().unwrap().into_inner().outcome, Some(Outcome::Granted(_))));
}

/// Without the `REFUSE` policy, the waiter keeps waiting and the deadlock is only reported. A
/// client that waits for its own lock forms a cycle of one.
#[tokio::test]
async fn deadlock_is_reported_without_aborting_by_default() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let mut client = proxy.client().await;
    let a = granted(&mut client, request_by("a", "ann")).await;
    let request = AcquireRequest {
        wait: seconds(600),
        while_holding: vec![a.lock_id.clone()],
        ..request_by("a", "ann")
    };
    let waiting = tokio::spawn({
        let mut client = client.clone();
        async move { client.acquire(request).await }
    });
    let told = until("the circle to be known", async || {
        Some(waits(&proxy).await).filter(|told| !told.deadlocks.is_empty())
    })
    .await;
    let member = &told.deadlocks[0].members[0];
    assert_eq!((&*member.holds, &*member.wants), ("a", "a"));
    until("it to be counted", async || {
        (proxy.metric("redlock_deadlocks").await == 1.0).then_some(())
    })
    .await;
    assert_contains(&run(&proxy, &["waits"]).stdout, &["DEADLOCK", "holds a, waits for a: ann"]);
    // Releasing the lease ends the deadlock, although the waiter still lists it in `while_holding`.
    release(&mut client, &a.lock_id).await;
    assert!(waiting.await.unwrap().is_ok());
    until("it to be over", async || (proxy.metric("redlock_deadlocks").await == 0.0).then_some(()))
        .await;
}

#[tokio::test]
async fn deadlock_across_shards_is_counted_once() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &["--threads", "4"]).await;
    let (mut client, mut held, mut waiting) =
        (proxy.client().await, Vec::new(), tokio::task::JoinSet::new());
    for name in ["a", "b", "c", "d"] {
        held.push(granted(&mut client, request_by(name, "ann")).await.lock_id);
    }
    for (held, next) in held.into_iter().zip(["b", "c", "d", "a"]) {
        let (mut client, request) = (
            client.clone(),
            AcquireRequest {
                wait: seconds(600),
                while_holding: vec![held],
                ..request_by(next, "ann")
            },
        );
        waiting.spawn(async move { client.acquire(request).await });
    }
    until("it to be counted", async || {
        (proxy.metric("redlock_deadlocks").await > 0.0).then_some(())
    })
    .await;
    // Give the other shards time to run their deadlock detection.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(proxy.metric("redlock_deadlocks").await <= 1.0);
}

/// Starts two nested `redlockd run` commands that acquire the same two locks in opposite order.
#[tokio::test]
async fn deadlocked_nested_runs_abort_one_and_complete_the_other() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    let folder = tempfile::tempdir().unwrap();
    let begun = Instant::now();
    let runs = [("x", "y"), ("y", "x")].map(|(outer, inner)| {
        // Each waits until the other one has its first lock.
        let script = format!(
            "touch {outer}; while [ ! -e {inner} ]; do sleep 0.01; done; \"$REDLOCKD\" run {inner} -- sh -c 'echo got {inner}'"
        );
        let mut command = redlockd();
        let program = command.get_program().to_owned();
        command.args(["run", outer, "--", "sh", "-c", &script]).current_dir(folder.path());
        command.env("REDLOCKD", program).env("REDLOCKD_SERVER", proxy.url());
        tokio::task::spawn_blocking(move || CommandOutput::from(command.output().unwrap()))
    });
    let ended = futures::future::join_all(runs).await;
    let mut codes: Vec<(i32, CommandOutput)> =
        ended.into_iter().map(|ran| ran.unwrap()).map(|ran| (ran.code, ran)).collect();
    codes.sort_by_key(|(code, _)| *code);
    assert_eq!([codes[0].0, codes[1].0], [0, 75], "{} {}", codes[0].1.stderr, codes[1].1.stderr);
    assert_contains(&codes[0].1.stdout, &["got "]);
    assert_contains(
        &codes[1].1.stderr,
        &["deadlock detected", "holds x and waits for y", "holds y and waits for x"],
    );
    println!("deadlock reported after {:?}", begun.elapsed());
}
