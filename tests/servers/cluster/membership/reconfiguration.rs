//! Tests changes of the stored node list and `max_ttl`, by rollout and by command.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tonic::Code;

use super::*;

/// Maximum TTL: long enough for a lease to survive a busy machine, and half the wait between steps.
const MAX_TTL: &str = "5s";

/// The time allowed for a rollout, or for several steps of a list change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(150);

fn stored_nodes(node: &Redis) -> String {
    record(node).map(|record| record.nodes.join(",")).unwrap_or_default()
}

fn lease_for(name: &str, ttl_seconds: u64) -> proto::AcquireRequest {
    proto::AcquireRequest { ttl: seconds(ttl_seconds), ..request_for(name) }
}

/// Returns a builder for a proxy that lists only the first `nodes` servers of `cluster`.
fn builder_for(cluster: &Cluster, nodes: usize) -> ProxyBuilder {
    cluster
        .proxy()
        .urls(&cluster.urls()[..nodes])
        .flags(&["--nodes-names", &node_names(nodes)])
        .flags(&["--limits-max-ttl", MAX_TTL, "--limits-default-ttl", "1s"])
}

/// Starts a proxy for the first `nodes` servers of `cluster`, and waits until it can grant locks.
async fn start_proxy_for(cluster: &Cluster, nodes: usize) -> Proxy {
    let proxy = builder_for(cluster, nodes).spawn().await;
    proxy.ready().await;
    proxy
}

/// Returns what `redlockd check` prints for all servers of `cluster` and the default limits.
fn check_output(cluster: &Cluster) -> String {
    let urls = cluster.urls().join(",");
    let names = node_names(cluster.nodes.len());
    let checked =
        redlockd().args(["check", "--nodes-urls", &urls, "--nodes-names", &names]).output();
    CommandOutput::from(checked.unwrap()).stdout
}

/// Runs a client command on another thread, so that the test's other tasks continue.
async fn run_in_background(proxy: &Proxy, args: &[&str]) -> CommandOutput {
    let mut command = redlockd();
    command.args(args).args(["--server", &proxy.url()]);
    tokio::task::spawn_blocking(move || command.output().unwrap().into()).await.unwrap()
}

#[tokio::test]
async fn a_rollout_adds_a_node_once_the_last_old_proxy_has_stopped() {
    let cluster = Deployment::nodes(4).patient().without_bootstrap();
    builder_for(&cluster, 3).bootstrap().await;
    let mut old = start_proxy_for(&cluster, 3).await;
    let new = start_proxy_for(&cluster, 4).await;

    granted(&mut new.client().await, lease_for("early", 5)).await;
    until("the new node to be a standby", || async {
        new.nodes().await.nodes[3].standby.then_some(())
    })
    .await;
    assert_contains(
        &run(&new, &["nodes"]).stdout,
        &["standby", "node list in effect: n1,n2,n3;", "redlockd nodes set n1,n2,n3,n4"],
    );
    assert_eq!(stored_nodes(&cluster.nodes[0]), "n1,n2,n3");

    old.process.kill();
    until_within(CHANGE_TIMEOUT, "four nodes to vote", || async {
        (new.nodes().await.voting == 4).then_some(())
    })
    .await;
    until("every node to store the new list", || async {
        cluster.nodes.iter().all(|node| stored_nodes(node) == "n1,n2,n3,n4").then_some(())
    })
    .await;

    // A proxy that is rolled back counts over the stored list, and so needs all three of its nodes.
    let rolled_back = start_proxy_for(&cluster, 3).await;
    until("the previous list to retire", || async {
        (rolled_back.nodes().await.quorum == 3).then_some(())
    })
    .await;
    granted(&mut rolled_back.client().await, lease_for("late", 5)).await;
}

#[tokio::test]
async fn standby_nodes_count_neither_in_get_nor_in_quorum_errors() {
    let mut cluster = Deployment::nodes(5).patient().without_bootstrap();
    builder_for(&cluster, 3).bootstrap().await;
    let proxy = start_proxy_for(&cluster, 5).await;
    until("two nodes on standby", || async {
        proxy.nodes().await.nodes[3..5]
            .iter()
            .all(|node| node.detail.contains("standby"))
            .then_some(())
    })
    .await;

    assert_contains(
        &run(&proxy, &["groups", "-o", "json"]).stdout,
        &[r#""nodes":["n1","n2","n3"]"#, r#""max_ttl_ms":5000"#],
    );

    let mut client = proxy.client().await;
    granted(&mut client, lease_for("job", 5)).await;
    proxy.idle().await;
    for vote in &get(&mut client, "job").await.votes[3..] {
        assert_eq!(vote.state(), proto::NodeVoteState::Unknown, "{vote:?}");
        assert!(vote.detail.starts_with("standby"), "{vote:?}");
    }

    cluster.nodes[..2].iter_mut().for_each(Redis::kill);
    let status = client.acquire(lease_for("other", 5)).await.unwrap_err();
    assert_unavailable(&status, &["at least 2 of 3 nodes", &cluster.nodes[0].address()]);
    assert!(!status.message().contains(&cluster.nodes[4].address()), "{status:?}");
}

#[tokio::test]
async fn a_watch_is_complete_while_a_standby_node_is_down() {
    let mut cluster = Deployment::nodes(5).patient().without_bootstrap();
    builder_for(&cluster, 3).bootstrap().await;
    let proxy = start_proxy_for(&cluster, 5).await;
    cluster.nodes[4].kill();

    let mut client = proxy.client().await;
    let mut events = client.watch(proto::WatchRequest::default()).await.unwrap().into_inner();
    let completion = async {
        while events.message().await.unwrap().unwrap().kind() != proto::WatchEventKind::Complete {}
    };
    tokio::time::timeout(TEST_TIMEOUT, completion).await.expect("the watch stays in a gap");
}

/// Renews one lease until `is_over`, and ends with a successful renewal. Fails if the lease is
/// lost, or if as many renewals fail in a row as fit into its TTL.
async fn keep_one_lease(proxy: &Proxy, is_over: &AtomicBool) {
    const TTL: Duration = Duration::from_secs(5);
    const RENEWALS_PER_TTL: u32 = 25;

    let mut client = proxy.client().await;
    let lock_id = granted(&mut client, lease_for("leader", TTL.as_secs())).await.lock_id;
    let request =
        proto::RenewRequest { lock_id, ttl: seconds(TTL.as_secs()), ..Default::default() };

    let mut failures = 0;
    while failures > 0 || !is_over.load(Ordering::Relaxed) {
        tokio::time::sleep(TTL / RENEWALS_PER_TTL).await;
        match client.renew(request.clone()).await.map(|response| response.into_inner().outcome) {
            Ok(Some(proto::renew_response::Outcome::Renewed(_))) => failures = 0,
            Ok(outcome) => panic!("the lease is lost: {outcome:?}"),
            Err(status) => {
                failures += 1;
                assert!(failures < RENEWALS_PER_TTL, "{status:?}");
            }
        }
    }
}

/// The token and the end of the latest grant of a contended lock, and the number of grants.
#[derive(Default)]
struct Grants {
    latest: Mutex<(u64, Option<Instant>)>,
    count: AtomicUsize,
}

/// Competes for one lock until `is_over`. Fails if two valid grants overlap or a token falls.
async fn compete(proxy: &Proxy, grants: &Grants, is_over: &AtomicBool) {
    let mut client = proxy.client().await;
    while !is_over.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let sent = Instant::now();
        let Some(grant) = try_acquire(&mut client, lease_for("job", 2)).await else { continue };

        let now = Instant::now();
        let valid_until = sent + std_duration(grant.validity);
        if now < valid_until {
            let (earlier, ended) = std::mem::replace(
                &mut *grants.latest.lock().unwrap(),
                (token(&grant), Some(valid_until)),
            );
            assert!(token(&grant) > earlier, "{grant:?} after token {earlier}");
            assert!(ended.is_none_or(|ended| ended <= now), "{grant:?} overlaps token {earlier}");
            grants.count.fetch_add(1, Ordering::Relaxed);

            tokio::time::sleep(Duration::from_millis(20)).await;
            let latest = &mut *grants.latest.lock().unwrap();
            latest.1.take_if(|_| latest.0 == token(&grant));
        }

        // A failed release leaves the lock to expire.
        let request = proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() };
        let _ = client.release(request).await;
    }
}

/// Goes from one node to three, five and three under load, beside a proxy that lacks one address.
async fn resize_under_load(mut cluster: Cluster) {
    builder_for(&cluster, 1).bootstrap().await;
    let first = start_proxy_for(&cluster, 5).await;
    let second = start_proxy_for(&cluster, 5).await;
    let stray = start_proxy_for(&cluster, 4).await;
    let grants = Grants::default();
    let is_over = AtomicBool::new(false);

    let operate = async {
        for list in ["n1,n2,n3", "n1,n2,n3,n4,n5", "n2,n3,n4"] {
            let is_connected = |node: &proto::NodeStatus| node.uptime.is_some();
            until("every server to be connected", || async {
                second.nodes().await.nodes.iter().all(is_connected).then_some(())
            })
            .await;

            let before = grants.count.load(Ordering::Relaxed);
            let output = run_in_background(&second, &["nodes", "set", list]).await;
            assert_eq!(output.code, 0, "{}", output.stderr);
            assert_contains(
                &output.stdout,
                &["step 2, 10s later", &format!("node list in effect: {list}\n")],
            );
            assert_eq!(stored_nodes(&cluster.nodes[2]), list);
            assert!(grants.count.load(Ordering::Relaxed) > before);

            if list.len() > "n1,n2,n3".len() {
                cluster.nodes[1].restart_empty();
            }
        }
        is_over.store(true, Ordering::Relaxed);
    };

    let competitors = futures::future::join_all(
        [&first, &second, &stray].map(|proxy| compete(proxy, &grants, &is_over)),
    );
    let all = async { tokio::join!(operate, keep_one_lease(&first, &is_over), competitors) };
    tokio::time::timeout(2 * CHANGE_TIMEOUT, all).await.expect("the list changes to complete");
}

#[tokio::test]
#[ignore = "slow"]
async fn resizing_with_the_designated_counter_loses_no_lease() {
    resize_under_load(Deployment::nodes(5).patient().counter_server().without_bootstrap()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn resizing_with_the_quorum_counter_loses_no_lease() {
    resize_under_load(Deployment::nodes(5).patient().without_bootstrap()).await;
}

#[tokio::test]
async fn an_invalid_change_or_a_dry_run_changes_nothing() {
    let mut cluster = Deployment::nodes(4).patient().without_bootstrap();
    builder_for(&cluster, 1).bootstrap().await;
    // A leftover bootstrap flag must not initialise the standby servers.
    let proxy = builder_for(&cluster, 4).flags(&BOOTSTRAP_NOW).spawn().await;
    proxy.ready().await;

    cluster.nodes[3].kill();
    until("one node to be down and two on standby", || async {
        let nodes = proxy.nodes().await.nodes;
        (nodes[3].state() == proto::NodeState::Down
            && nodes[1..3].iter().all(|node| node.detail.contains("standby")))
        .then_some(())
    })
    .await;

    assert_contains(
        &check_output(&cluster),
        &[" standby\n", "node list in effect: n1;", "warning settings"],
    );
    assert!(!check_output(&cluster).contains("no-marker"));

    let secret_url = cluster.nodes[1].url().replace("redis://", "redis://:hunter2@");
    for (args, code, fragments) in [
        (&["nodes", "set", "n1,n9"][..], 64, &["\"n9\"", "nodes.urls"][..]),
        (&["nodes", "set", "n1", "n2", &secret_url], 64, &["\"n2\" twice"]),
        (&["nodes", "set", "redis://:hunter2@"], 64, &["not a valid Redis URL"]),
        (&["nodes", "set", "n1", "--group", "eu"], 64, &["\"eu\"", "redlockd groups"]),
        (&["nodes", "set", "n1,n4"], 69, &["\"n4\" is unreachable", "nothing was changed"]),
        (&["limits", "set", "--max-ttl", "2h"], 64, &["2h", "to 1h"]),
        (&["limits", "set", "--max-ttl", "500ms"], 64, &["500ms", "limits.default_ttl"]),
    ] {
        let failed = run(&proxy, args);
        assert_eq!(failed.code, code, "{args:?}: {}", failed.stderr);
        assert!(!failed.stderr.contains("hunter2"), "{args:?}: {}", failed.stderr);
        assert_contains(&failed.stderr, fragments);
    }

    let planned =
        run(&proxy, &["nodes", "set", "n3, n2", &cluster.nodes[0].address(), "--dry-run"]).stdout;
    assert_eq!(
        planned,
        "step 1: add n2\nstep 2, 10s later: add n3\ndry run: nothing was changed\n"
    );
    assert_contains(
        &run(&proxy, &["limits", "set", "--max-ttl", "2s", "--dry-run"]).stdout,
        &["from 5s to 2s"],
    );
    assert!(!cluster.nodes[0].cli(&["GET", "redlockd:member"]).contains("pinned"));
}

#[tokio::test]
async fn lowering_max_ttl_shortens_renewals_and_then_the_stored_value() {
    let limits = ["--limits-max-ttl", "10s", "--limits-default-ttl", "1s"];
    let Deployment { cluster, proxy } =
        Deployment::nodes(3).patient().named_nodes().flags(&limits).start().await;
    let mut client = proxy.client().await;
    let held = granted(&mut client, lease_for("held", 10)).await;

    assert_eq!(run(&proxy, &["limits", "set", "--max-ttl", "4s", "--no-wait"]).code, 0);
    let proto::renew_response::Outcome::Renewed(renewed) =
        renew(&mut client, &held.lock_id, seconds(10)).await
    else {
        panic!("the lease is lost")
    };
    assert!(std_duration(renewed.validity) <= Duration::from_secs(4));

    let refused = acquire_error(&mut client, lease_for("long", 10)).await;
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
    assert_contains(refused.message(), &["to 4s"]);

    let output = run_in_background(&proxy, &["limits", "set", "--max-ttl", "4s"]).await;
    assert_contains(&output.stdout, &["max_ttl in effect: 4s\n"]);
    until("every node to store the new max_ttl", || async {
        cluster.nodes.iter().all(|node| record(node).unwrap().max_ttl_ms == 4_000).then_some(())
    })
    .await;
    assert_contains(
        &check_output(&cluster),
        &["the max_ttl in effect is 4s, but this proxy is configured with 5m. Update"],
    );
}
