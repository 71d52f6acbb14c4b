//! Tests that every proxy reports lock holders and their reasons, waiters and deadlocks, including
//! those at other proxies.

use std::assert_matches;
use std::time::{Duration, Instant};

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::get_response::State;
use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{
    AcquireRequest, DeadlockPolicy, ListRequest, ListWaitsRequest, ListWaitsResponse,
};
use tonic::Code;

use crate::support::*;

async fn list_waits(proxy: &Proxy) -> ListWaitsResponse {
    let mut client = OperatorServiceClient::new(proxy.channel().await);
    client.list_waits(ListWaitsRequest::default()).await.unwrap().into_inner()
}

fn request_by(name: &str, owner: &str) -> AcquireRequest {
    AcquireRequest { owner: owner.to_owned(), ttl: seconds(200), ..request_for(name) }
}

#[tokio::test]
async fn every_proxy_lists_remote_waiters_until_they_leave() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    let held = granted(&mut client, request_by("orders/1", "ann")).await;

    let waiting: Vec<_> = ["bob", "eve"]
        .into_iter()
        .map(|owner| {
            let mut client = client.clone();
            let request = AcquireRequest { wait: seconds(600), ..request_by("orders/1", owner) };
            tokio::spawn(async move { client.acquire(request).await })
        })
        .collect();

    let report = until("the other proxy to know both", async || {
        Some(list_waits(&other).await).filter(|report| report.waiters == 2)
    })
    .await;
    let queue = &report.lines[0];
    assert_eq!(queue.name, "orders/1");
    assert_eq!(queue.waiters, 2);
    assert_eq!(queue.first.len(), 2);

    let mut owners: Vec<&str> = queue.first.iter().map(|waiter| &*waiter.owner).collect();
    owners.sort_unstable();
    assert_eq!(owners, ["bob", "eve"]);

    let port = proxy.grpc.port().to_string();
    for waiter in &queue.first {
        assert!(waiter.proxy.ends_with(&port), "{} is at {}", waiter.proxy, proxy.url());
        assert!(std_duration(waiter.waited) >= Duration::from_secs(1));
        assert!(std_duration(waiter.waits_still) > Duration::from_secs(300));
    }

    let response = get(&mut other.client().await, "orders/1").await;
    assert_eq!(response.line.len(), 2);
    assert_eq!(response.waiters, 0, "its own wait queue is empty");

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

    let has_report = |node: &Redis| !node.cli(&["KEYS", "redlockd:waits:*"]).is_empty();
    assert!(cluster.nodes.iter().any(has_report));

    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    until("the waiters to leave", async || (list_waits(&other).await.waiters == 0).then_some(()))
        .await;
    release(&mut client, &held.lock_id).await;
    until("the wait reports to be deleted", async || {
        (!cluster.nodes.iter().any(has_report)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn every_proxy_reports_hold_time_and_reason() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    let mut other_client = other.client().await;

    let reason = "closes the day".to_owned();
    granted(&mut client, AcquireRequest { reason: reason.clone(), ..request_by("books", "ann") })
        .await;
    let without_reason = granted(&mut client, request_by("old", "ann")).await;

    let reported_holder = async |name: &'static str| {
        let response = get(&mut other.client().await, name).await;
        let Some(State::Held(holder)) = response.state else { panic!("{response:?}") };
        holder.held_for.is_some().then_some(holder)
    };
    let holder = until("the reason to be reported", || reported_holder("books")).await;
    assert_eq!(holder.reason, reason);
    assert_eq!(holder.peer, "127.0.0.1");

    let port = proxy.grpc.port().to_string();
    let holder = until("the old lease's holder to be reported", || reported_holder("old")).await;
    assert!(holder.proxy.ends_with(&port), "{holder:?}");
    assert_eq!(holder.reason, "");
    assert_contains(
        &run(&other, &["get", "books"]).stdout,
        &["reason: closes the day", "requested from 127.0.0.1"],
    );

    let list = other_client.list(ListRequest::default()).await.unwrap().into_inner();
    let reasons: Vec<&str> = list.locks.iter().map(|lock| &*lock.reason).collect();
    assert_eq!(reasons, [&*reason, ""]);
    assert!(list.locks.iter().all(|lock| lock.held_for.is_some()));

    // The renewing proxy records its own name, and keeps the client address that the granting proxy
    // stored.
    renew(&mut other_client, &without_reason.lock_id, seconds(200)).await;
    let holder = until("the other proxy to be reported", async || {
        reported_holder("old").await.filter(|holder| !holder.proxy.ends_with(&port))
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
            AcquireRequest {
                while_holding: vec![without_reason.lock_id.clone(); 65],
                ..request_for("a")
            },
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
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let other = cluster.proxy().start().await;
    let mut client = proxy.client().await;
    let mut other_client = other.client().await;

    let a = granted(&mut client, request_by("a", "ann")).await;
    let b = granted(&mut other_client, request_by("b", "bob")).await;

    let wait_request = |name, owner, holds: &str| AcquireRequest {
        wait: seconds(600),
        while_holding: vec![holds.to_owned()],
        deadlock: DeadlockPolicy::Refuse.into(),
        ..request_by(name, owner)
    };
    let ann = tokio::spawn({
        let mut client = client.clone();
        let request = wait_request("b", "ann", &a.lock_id);
        async move { client.acquire(request).await }
    });
    until("ann to wait", async || (list_waits(&proxy).await.waiters == 1).then_some(())).await;

    let status = other_client.acquire(wait_request("a", "bob", &b.lock_id)).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted, "{status:?}");
    assert_contains(
        status.message(),
        &["holds a and waits for b", "holds b and waits for a", "ann at ", "bob at "],
    );

    release(&mut other_client, &b.lock_id).await;
    assert_matches!(ann.await.unwrap().unwrap().into_inner().outcome, Some(Outcome::Granted(_)));
}

/// Without the `REFUSE` policy, the waiter keeps waiting and the deadlock is only reported. A
/// client that waits for its own lock forms a cycle of one.
#[tokio::test]
async fn deadlock_is_reported_without_aborting_by_default() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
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

    let report = until("the deadlock to be reported", async || {
        Some(list_waits(proxy).await).filter(|report| !report.deadlocks.is_empty())
    })
    .await;
    let member = &report.deadlocks[0].members[0];
    assert_eq!(member.holds, "a");
    assert_eq!(member.wants, "a");
    proxy.wait_for_metric("redlock_deadlocks", 1).await;
    assert_contains(&run(proxy, &["waits"]).stdout, &["DEADLOCK", "holds a, waits for a: ann"]);

    // Releasing the lease ends the deadlock, although the waiter still lists it in `while_holding`.
    release(&mut client, &a.lock_id).await;
    assert!(waiting.await.unwrap().is_ok());
    proxy.wait_for_metric("redlock_deadlocks", 0).await;
}

#[tokio::test]
async fn deadlock_across_shards_is_counted_once() {
    let deployment = Deployment::nodes(3).patient().flags(&["--threads", "4"]).start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    let mut held = Vec::new();
    for name in ["a", "b", "c", "d"] {
        held.push(granted(&mut client, request_by(name, "ann")).await.lock_id);
    }

    let mut waiting = tokio::task::JoinSet::new();
    for (held, next) in held.into_iter().zip(["b", "c", "d", "a"]) {
        let mut client = client.clone();
        let request = AcquireRequest {
            wait: seconds(600),
            while_holding: vec![held],
            ..request_by(next, "ann")
        };
        waiting.spawn(async move { client.acquire(request).await });
    }

    until("the deadlock to be counted", async || {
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
    let deployment = Deployment::nodes(3).patient().start().await;
    let directory = tempfile::tempdir().unwrap();

    let started = Instant::now();
    let runs = [("x", "y"), ("y", "x")].map(|(outer, inner)| {
        // Each waits until the other one has its first lock.
        let script = format!(
            "touch {outer}; while [ ! -e {inner} ]; do sleep 0.01; done; \"$REDLOCKD\" run {inner} -- sh -c 'echo got {inner}'"
        );
        let mut command = redlockd();
        command.args(["run", outer, "--", "sh", "-c", &script]).current_dir(directory.path());
        command.env("REDLOCKD", PROGRAM).env("REDLOCKD_SERVER", deployment.proxy.url());
        tokio::task::spawn_blocking(move || CommandOutput::from(command.output().unwrap()))
    });

    let mut outputs = futures::future::try_join_all(runs).await.unwrap();
    outputs.sort_by_key(|output| output.code);

    let completed = &outputs[0];
    assert_eq!(completed.code, 0, "{}", completed.stderr);
    assert_contains(&completed.stdout, &["got "]);

    let aborted = &outputs[1];
    assert_eq!(aborted.code, 75, "{}", aborted.stderr);
    assert_contains(
        &aborted.stderr,
        &["deadlock detected", "holds x and waits for y", "holds y and waits for x"],
    );
    println!("deadlock reported after {:?}", started.elapsed());
}
