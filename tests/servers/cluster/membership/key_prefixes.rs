//! Tests applications that share the nodes and use different key prefixes.

use super::*;
use crate::support::clock::FakeWallClock;

const BILLING: [&str; 2] = ["--nodes-key-prefix", "billing:"];

/// Takes a lock through a proxy with the prefix `billing:`, and stops that proxy.
async fn hold_and_stop(cluster: &Cluster, request: proto::AcquireRequest) {
    let proxy = cluster.proxy().flags(&BILLING).start().await;
    granted(&mut proxy.client().await, request).await;

    let is_stored = |node: &Redis| {
        remaining_ms(node) > 0 && node.cli(&["GET", "redlockd:member"]).contains("billing:")
    };
    until("every node to store the lock and its prefix", || async {
        cluster.nodes.iter().all(is_stored).then_some(())
    })
    .await;
    proxy.idle().await;
}

fn one_day_hold() -> proto::AcquireRequest {
    proto::AcquireRequest {
        mode: proto::LockMode::Hold.into(),
        hold_for: seconds(86_400),
        ttl: seconds(4),
        ..request_for("job")
    }
}

fn remaining_ms(node: &Redis) -> i64 {
    node.cli(&["PTTL", "billing:job"]).parse().unwrap()
}

#[tokio::test]
async fn a_rolling_restart_keeps_the_locks_of_a_stopped_proxy_with_another_prefix() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    hold_and_stop(&cluster, long_lease("job")).await;
    let proxy = cluster.proxy().start().await;

    for node in &mut cluster.nodes {
        node.restart_empty();
        wait_for_rejoin(node).await;
        proxy.wait_for_voting(3).await;
    }

    assert!(cluster.nodes.iter().all(|node| remaining_ms(node) > 0));
    assert_not_granted(&cluster.proxy().flags(&BILLING).start().await, "job").await;

    let urls = cluster.urls().join(",");
    let check = ["check", "--nodes-urls", &urls];
    let output = |format| {
        CommandOutput::from(redlockd().args(check).args(["-o", format]).output().unwrap()).stdout
    };
    assert_contains(&output("text"), &[r#"key prefixes in use: "billing:", "lock:""#]);
    assert_contains(&output("json"), &[r#""key_prefixes":["billing:","lock:"]"#]);
}

#[tokio::test]
async fn a_resync_copies_a_long_hold_whose_prefix_is_no_longer_listed() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let records =
        Vec::from_iter(cluster.nodes.iter().map(|node| node.cli(&["GET", "redlockd:member"])));
    hold_and_stop(&cluster, one_day_hold()).await;

    // Restore the records from before the prefix was listed.
    for (node, record) in cluster.nodes.iter().zip(&records) {
        assert_eq!(node.cli(&["SET", "redlockd:member", record]), "OK");
    }
    let _proxy = cluster.proxy().start().await;

    cluster.nodes[0].restart_empty();
    wait_for_rejoin(&cluster.nodes[0]).await;
    assert!(remaining_ms(&cluster.nodes[0]) > 80_000_000);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn a_clock_step_extends_the_locks_of_every_prefix() {
    let clock = FakeWallClock::new();
    let stepping = Redis::start_with_env(&[], &[], clock.environment());
    let nodes = vec![stepping, Redis::start(&[]), Redis::start(&[])];
    let cluster = Deployment::on(nodes).patient().bootstrap().await;
    hold_and_stop(&cluster, long_lease("job")).await;
    let _proxy = cluster.proxy().start().await;

    clock.set_offset(100_000_000);
    let is_extended = || remaining_ms(&cluster.nodes[0]) + 50_000 > remaining_ms(&cluster.nodes[1]);
    until("the lock to be extended", || async { is_extended().then_some(()) }).await;
}

#[tokio::test]
async fn a_user_without_access_to_the_other_prefix_waits_for_its_leases() {
    let cluster = Deployment::nodes(3).patient().flags(&max_ttl_flags("4s")).bootstrap().await;
    for node in &cluster.nodes {
        let rules = ["on", ">secret", "~lock:*", "~redlockd:*", "&*", "+@all"];
        node.cli(&[&["ACL", "SETUSER", "shop"][..], &rules].concat());
    }

    hold_and_stop(&cluster, one_day_hold()).await;
    let urls = Vec::from_iter(cluster.urls().iter().map(|url| url.replace("//", "//shop:secret@")));
    let proxy = cluster.proxy().urls(&urls).start().await;

    let emptied = std::time::Instant::now();
    cluster.nodes[0].cli(&["FLUSHALL"]);
    wait_for_rejoin(&cluster.nodes[0]).await;

    assert!(emptied.elapsed().as_secs() >= 4);
    assert_contains(
        &proxy.log(),
        &[
            "may not access the key prefix of another proxy",
            "cannot restore the locks of other proxies",
        ],
    );
}
