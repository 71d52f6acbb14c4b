//! Tests how an operator changes, inspects and lifts a hold.

use std::time::{Duration, Instant, SystemTime};

use redlockd::proto::get_response::State;
use redlockd::proto::{AcquireRequest, LockMode};

use super::{CONFLICT, DONE, assert_failed, objects};
use crate::api::access::permissions::AccessFixture;
use crate::support::*;

fn job(name: &str) -> AcquireRequest {
    AcquireRequest {
        mode: LockMode::Hold.into(),
        hold_for: seconds(86_400),
        wait: seconds(60),
        ..request_for(name)
    }
}

#[tokio::test]
async fn a_hold_is_extended_and_shortened_without_a_gap() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let hold = ["hold", "deploy", "--for", "4h", "--replace", "-w", "1m", "--reason", "release"];
    assert_eq!(run(&proxy, &hold).code, DONE);

    let mut client = proxy.client().await;
    let request = AcquireRequest { wait: seconds(240), ..request_for("deploy") };
    let waiter = tokio::spawn(async move { granted(&mut client, request).await });
    until("the waiter", || async {
        (get(&mut proxy.client().await, "deploy").await.waiters == 1).then_some(())
    })
    .await;

    for (time, before, after) in [("9h", 240, 541), ("2m", 541, 2)] {
        assert_contains(
            &run(&proxy, &["hold", "deploy", "--for", time, "--replace"]).stdout,
            &["held: deploy until 20"],
        );
        for node in &cluster.nodes {
            // The proxy responds after a quorum, so this node may still store the previous time.
            let minutes = until("the node to store the change", || async {
                let minutes = (node.pttl("deploy")? + 30_000) / 60_000;
                (minutes.abs_diff(before) > 60).then_some(minutes)
            });
            assert_eq!(minutes.await, after);
        }
        assert_contains(&run(&proxy, &["list"]).stdout, &["hold until 20", ": release"]);
    }

    assert_eq!(
        run(&proxy, &["hold", "deploy", "--for", "1h", "--replace", "--reason", "incident"]).code,
        DONE
    );
    assert_contains(
        &run(&proxy, &["get", "deploy"]).stdout,
        &["reason: incident", "released: by the holder"],
    );
    assert!(!waiter.is_finished(), "the lock was free during a change");

    assert_contains(&run(&proxy, &["unhold", "deploy"]).stdout, &["free: deploy; lifted the hold"]);
    waiter.await.unwrap();
}

#[tokio::test]
async fn a_shortened_hold_wakes_its_waiter() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    assert_eq!(run(&proxy, &["hold", "deploy", "--for", "4h"]).code, DONE);

    let other = cluster.proxy().start().await;
    let mut client = other.client().await;
    let request = AcquireRequest { wait: seconds(240), ..request_for("deploy") };
    let waiter = tokio::spawn(async move { granted(&mut client, request).await });
    until("the waiter's subscription", || async {
        cluster.nodes[0].cli(&["PUBSUB", "NUMSUB", "redlockd:waiters"]).ends_with('1').then_some(())
    })
    .await;

    assert_eq!(run(&proxy, &["hold", "deploy", "--for", "1h", "--replace"]).code, DONE);
    other.wait_for_metric("redlock_wakeups_total{cause=\"told\"}", 1).await;
    waiter.abort();
}

#[tokio::test]
async fn the_hold_of_a_running_job_is_neither_changed_nor_lifted() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;
    let lease = granted(&mut client, job("backup")).await;

    assert_contains(
        &run(proxy, &["get", "backup"]).stdout,
        &["not released: the job is still running or has crashed"],
    );

    assert_failed(
        &run(proxy, &["hold", "backup", "--for", "1h", "--replace"]),
        CONFLICT,
        &["still running", "revoke --now"],
    );
    assert_eq!(run(proxy, &["unhold", "backup"]).code, CONFLICT);
    assert!(is_held(&mut client, &lease.lock_id).await);

    // The key's remaining time does not show a renewal, so only the metadata tells a running job from
    // a crashed one.
    let renewed_ago = async |mut client| match get(&mut client, "backup").await.state {
        Some(State::Held(holder)) => holder.renewed_ago.map(|ago| std_duration(Some(ago))),
        state => panic!("{state:?}"),
    };
    renew(&mut client, &lease.lock_id, seconds(1)).await;
    until("the TTL to pass", || async {
        renewed_ago(client.clone()).await.filter(|ago| ago.as_secs() >= 2)
    })
    .await;

    let sent = Instant::now();
    renew(&mut client, &lease.lock_id, seconds(1)).await;
    until("the renewal", || async {
        renewed_ago(client.clone())
            .await
            .filter(|ago| *ago < sent.elapsed() + Duration::from_secs(1))
    })
    .await;

    granted(&mut client, AcquireRequest { ttl: seconds(240), ..request_for("plain") }).await;
    assert_eq!(run(proxy, &["hold", "plain", "--for", "1h", "--replace"]).code, CONFLICT);
    assert_eq!(run(proxy, &["unhold", "plain"]).code, CONFLICT);
    assert_eq!(run(proxy, &["unhold", "free"]).code, DONE);
}

#[tokio::test]
async fn every_view_shows_the_reason_the_end_and_the_identity_of_a_hold() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let access = AccessFixture::new();
    access.write(&[
        ("worker", "lock = [\"*\"]\nsee = [\"*\"]\nforce = [\"*\"]\noperate = true"),
        ("public", "lock = [\"*\"]"),
    ]);
    let proxy = access.proxy(&cluster, &[]).await;
    let command = |args: &[&str]| access.run_as(&proxy, "worker", args);

    let hold = [
        "hold",
        "deploy",
        "--for",
        "30d",
        "-w",
        "1m",
        "--reason",
        "release freeze",
        "--owner",
        "ann",
    ];
    assert_eq!(access.run_as(&proxy, "public", &hold).code, DONE);
    assert_eq!(
        access.run_as(&proxy, "public", &["hold", "deploy", "--for", "1h", "--replace"]).code,
        77
    );

    let listed = &objects(&command(&["list", "-o", "json"]))[0];
    assert_eq!(listed["identity"].as_str(), Some("public"));
    assert_eq!(listed["reason"].as_str(), Some("release freeze"));

    let left = humantime::parse_rfc3339(listed["until"].as_str().unwrap())
        .unwrap()
        .duration_since(SystemTime::now())
        .unwrap();
    let stored = Duration::from_millis(
        cluster.nodes.iter().filter_map(|node| node.pttl("deploy")).max().unwrap().unsigned_abs(),
    );
    assert!(
        left.abs_diff(stored).as_secs() < 60,
        "the listed end is {left:?} away, and the nodes' end {stored:?}"
    );

    assert_contains(&command(&["list"]).stdout, &["hold until 20", " by public: release freeze"]);
    assert_contains(
        &command(&["get", "deploy"]).stdout,
        &["set by public", "requested from 127.0.0.1\n"],
    );
    until("top to show the hold", || async {
        command(&["top"]).stdout.contains("public: release freeze").then_some(())
    })
    .await;

    assert_eq!(command(&["hold", "deploy", "--for", "1h", "--replace"]).code, DONE);
    assert_contains(&command(&["list"]).stdout, &[" by worker: release freeze"]);

    let history = objects(&command(&["history", "deploy", "-o", "json"]));
    let details = Vec::from_iter(history.iter().map(|event| event["detail"].as_str().unwrap()));
    assert_eq!(details.len(), 3, "{details:?}");
    assert_contains(details[0], &["hold until 20", " by public: release freeze"]);
    assert_contains(details[1], &["the lock stays unavailable until 20"]);
    assert_contains(details[2], &["changed hold until 20", " by worker: release freeze"]);
}

#[tokio::test]
async fn a_hold_is_lifted_on_a_full_server() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    assert_eq!(run(&proxy, &["hold", "finished", "--for", "1h", "-w", "1m"]).code, DONE);
    granted(&mut proxy.client().await, job("crashed")).await;
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["CONFIG", "SET", "maxmemory", "1"])));

    for command in
        [&["unhold", "finished"][..], &["revoke", "crashed", "--now", "--reason", "full"]]
    {
        let output = run(&proxy, command);
        assert_eq!(output.code, DONE, "{}", output.stderr);
    }
    cluster.wait_for_no_keys().await;
}

/// A repair that overlaps the end of a hold can leave its tombstone until the hold would have
/// ended. Each step therefore has its own proxy, so that no repair is pending when a hold ends.
#[tokio::test]
async fn an_ended_hold_leaves_no_lasting_data() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let cancelled = granted(&mut proxy.client().await, job("cancelled")).await;
    assert_eq!(run(&proxy, &["hold", "lifted", "--for", "30d", "--reason", "freeze"]).code, DONE);
    proxy.idle().await;
    drop(proxy);

    // A proxy that has seen no hold waits five probe intervals before its first repair.
    let proxy = cluster.proxy().flags(&["--nodes-probe-interval", "2m"]).start().await;
    release(&mut proxy.client().await, &cancelled.lock_id).await;
    proxy.idle().await;
    drop(proxy);

    // A repair extends the metadata last, so longer metadata shows that the repair has finished.
    let shorten = "for _, key in ipairs(redis.call('KEYS', 'redlockd:about:*')) do \
                   redis.call('EXPIRE', key, 1800) end";
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["EVAL", shorten, "0"])));
    let proxy = cluster.proxy().flags(&["--nodes-probe-interval", "200ms"]).start().await;

    let script = "local count = 0 for _, key in ipairs(redis.call('KEYS', '*')) do \
                  if key == 'redlockd:holds' or redis.call('TTL', key) > 3600 then \
                  count = count + 1 end end return count";
    let lasting_keys = || {
        Vec::from_iter(
            cluster.nodes.iter().map(|node| node.cli(&["EVAL", script, "0"]).trim().to_owned()),
        )
    };
    until("the lock, its metadata and the index", || async {
        (lasting_keys() == ["3"; 3]).then_some(())
    })
    .await;

    assert_eq!(run(&proxy, &["unhold", "lifted"]).code, DONE);
    until("the data to be deleted", || async { (lasting_keys() == ["0"; 3]).then_some(()) }).await;
}
