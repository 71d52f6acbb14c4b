//! Tests recovery and quarantine for replaced servers, new clusters and clusters that lost power.

use std::time::{Duration, Instant};

use super::*;
use crate::support::clock::FakeWallClock;

/// Simulates a load balancer switching to an empty server with days of uptime, so uptime cannot
/// reveal the data loss. The server must be resynced and vote within seconds, regardless of
/// `max_ttl`.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn empty_replacement_server_is_resynced_and_votes() {
    let clock = FakeWallClock::new();
    clock.set_offset(-3 * 86_400_000_000);
    let replacement = Redis::start_with_env(&[], &[], clock.environment());
    clock.set_offset(0);

    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let gates = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls: Vec<String> = gates.iter().map(fault_gate::FaultGate::url).collect();
    let proxy = cluster.proxy().urls(&urls).start().await;

    let mut client = proxy.client().await;
    let request = |name: &str| proto::AcquireRequest { ttl: seconds(240), ..request_for(name) };
    let held = granted(&mut client, request("held")).await;
    let freed = granted(&mut client, request("freed")).await;
    until("the locks on every node", || async {
        (cluster.keys_on(&[0, 1, 2]).len() == 6).then_some(())
    })
    .await;

    gates[0].redirect_to(replacement.port);
    let started = Instant::now();
    proxy.wait_for_log("recovering: the node had no membership record").await;
    assert_eq!(release(&mut client, &freed.lock_id).await, proto::ReleaseOutcome::Released);
    proxy.wait_for_voting(3).await;
    println!("the node votes again after {:?}", started.elapsed());

    assert_eq!(replacement.keys(), ["lock:held"], "what the others hold, and no more");
    assert_eq!(replacement.value("held"), cluster.nodes[1].value("held"));
    assert!(replacement.pttl("held") >= cluster.nodes[1].pttl("held"));

    // The replacement now enforces the lock too.
    cluster.nodes[2].pause();
    contended(&mut client, request("held")).await;
    cluster.nodes[2].resume();

    assert_eq!(release(&mut client, &held.lock_id).await, proto::ReleaseOutcome::Released);
    until("the replacement to drop the lock", || async {
        replacement.keys().is_empty().then_some(())
    })
    .await;
}

#[tokio::test]
async fn bootstrapped_cluster_grants_immediately() {
    let cluster = Deployment::nodes(5).patient().without_bootstrap();
    let proxy = cluster.proxy().flags(&BOOTSTRAP_NOW).start().await;
    let first = granted(&mut proxy.client().await, long_lease("a")).await;

    // Only one proxy needs to bootstrap the cluster.
    let second = cluster.proxy().start().await;
    contended(&mut second.client().await, request_for("a")).await;

    release(&mut proxy.client().await, &first.lock_id).await;
    let again = proto::AcquireRequest { wait: seconds(30), ..long_lease("a") };
    assert!(token(&granted(&mut second.client().await, again).await) > token(&first));

    // A node that loses its data later is resynced from the others.
    cluster.nodes[1].cli(&["FLUSHALL"]);
    until("the node to store the lock again", || async {
        (cluster.nodes[1].keys().contains(&"lock:a".to_owned())).then_some(())
    })
    .await;
    for proxy in [&proxy, &second] {
        proxy.wait_for_voting(5).await;
    }
}

#[tokio::test]
async fn new_cluster_is_quarantined_without_bootstrap() {
    let cluster = Deployment::nodes(3).patient().flags(&SHORT_TTL).without_bootstrap();
    let started = Instant::now();
    let proxy = cluster.proxy().spawn().await;

    let status = until("a refusal that includes the reason", || async {
        let refused = proxy.client().await.acquire(request_for("a")).await.err()?;
        refused.message().contains("quarantined for another").then_some(refused)
    })
    .await;
    assert_unavailable(&status, &["redlockd bootstrap"]);

    proxy.ready().await;
    assert!(started.elapsed() > Duration::from_secs(10));
    granted(&mut proxy.client().await, request_for("a")).await;
}

#[tokio::test]
async fn cluster_that_lost_all_data_reports_the_remaining_quarantine() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().counter_server().start().await;
    granted(&mut proxy.client().await, request_for("a")).await;

    drop(proxy);
    for node in &mut cluster.nodes {
        node.restart();
    }

    // The counter still has its data, so the cluster must not be treated as new.
    let proxy = cluster.proxy().flags(&BOOTSTRAP_NOW).spawn().await;
    for node in 0..3 {
        wait_for_quarantine(&proxy, node).await;
    }

    let status = acquire_error(&mut proxy.client().await, request_for("a")).await;
    assert_unavailable(&status, &["no quorum"]);
    let line = status.message().lines().find(|line| line.contains("quarantined for another"));
    let listed = cluster.nodes.iter().filter(|node| line.unwrap().contains(&node.address()));
    assert!(listed.count() >= 2, "a majority must be listed: {}", status.message());

    let (code, text) = proxy.http_get("/readyz?verbose").await;
    assert_eq!(code, 503);
    assert_contains(
        &text,
        &["0 nodes can vote, 2 are needed; a quorum can vote again in", "quarantined for another"],
    );

    let urls = cluster.urls().join(",");
    let args = ["check", "--nodes-urls", &urls, "--fencing-url", &cluster.counter().url()];
    let checked = CommandOutput::from(redlockd().args(args).output().unwrap());
    assert_eq!(checked.code, 1);
    assert_contains(&checked.stdout, &["No locks can be granted", "quarantined for another"]);

    let (page, nodes) = (proxy.http_get("/").await.1, run(&proxy, &["nodes"]).stdout);
    for output in [status.message(), &text, &checked.stdout, &page, &nodes] {
        let words = Vec::from_iter(output.split_whitespace()).join(" ");
        assert_eq!(words.matches("had no membership record").count(), 1, "{output}");
        assert!(!words.contains(" s:") && !words.contains(" s "), "{output}");
    }
}
