//! Tests nodes whose wall clocks step forward while they run.

use std::time::Instant;

use super::*;
use crate::support::background_load::BackgroundLoad;
use crate::support::clock::FakeWallClock;

/// Each attempt takes about two seconds, so they span the start of the recovery.
const RIVAL_ATTEMPTS: usize = 10;

/// Stores a lease on only three of five nodes, then steps the clocks of `stepped` of them past its
/// expiry.
///
/// A majority now has no key, so a rival would acquire the lock if the stepped nodes could vote.
/// Asserts that it does not.
async fn assert_stepped_clocks_cannot_vote(stepped: usize) {
    let clocks: Vec<FakeWallClock> = (0..5).map(|_| FakeWallClock::new()).collect();
    let nodes =
        clocks.iter().map(|clock| Redis::start_with_env(&[], &[], clock.environment())).collect();
    let Deployment { cluster, proxy: holder } = Deployment::on(nodes).patient().start().await;
    let rival = cluster.proxy().start().await;

    cluster.nodes[3].pause();
    cluster.nodes[4].pause();
    let sent = Instant::now();
    let request = || proto::AcquireRequest { ttl: seconds(300), ..request_for("orders/42") };
    let held = granted(&mut holder.client().await, request()).await;
    let valid_until = sent + std_duration(held.served_for) + std_duration(held.validity);

    // Let the delayed SETs arrive and delete their keys, so that they cannot appear later.
    for node in [3, 4] {
        cluster.nodes[node].resume();
    }
    until("all nodes to answer", || async {
        let up = |nodes: proto::ListNodesResponse| {
            nodes.nodes.iter().filter(|node| node.state() == proto::NodeState::Up).count()
        };
        (up(holder.nodes().await) == 5 && up(rival.nodes().await) == 5).then_some(())
    })
    .await;

    holder.idle().await;
    for node in [3, 4] {
        cluster.nodes[node].cli(&["DEL", "lock:orders/42"]);
    }

    let load = start_load(&rival).await;
    load.wait_for_more_grants(21).await;

    for clock in &clocks[..stepped] {
        clock.set_offset(400_000_000);
    }
    for node in &cluster.nodes[..stepped] {
        assert_eq!(node.pttl("orders/42"), None, "the step must expire the key");
    }

    let mut client = rival.client().await;
    for attempt in 1..=RIVAL_ATTEMPTS {
        let grant = try_acquire(&mut client, request()).await;
        assert!(Instant::now() < valid_until, "the lease expired during attempt {attempt}");
        assert!(grant.is_none(), "two holders after attempt {attempt}");
    }

    for node in 0..stepped {
        for proxy in [&holder, &rival] {
            let status = wait_for_quarantine(proxy, node).await;
            assert_contains(&status.detail, &["clock stepped forward"]);
        }
        assert!(rival.node(node).await.votes_lost > 0, "no vote was discarded");
    }

    load.wait_for_more_grants(21).await;
    let grants = load.end().await;
    println!(
        "{stepped} clocks stepped: {RIVAL_ATTEMPTS} attempts refused during {grants} other grants"
    );
    assert_eq!(rival.nodes().await.voting as usize, 5 - stepped);
}

/// Starts a client that acquires and releases an unrelated lock, and ignores errors.
async fn start_load(proxy: &Proxy) -> BackgroundLoad {
    BackgroundLoad::start(vec![proxy.client().await], |mut client, name| async move {
        let Some(grant) = try_acquire(&mut client, request_for(&name)).await else { return false };
        let request = proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() };
        let _ = client.release(request).await;
        true
    })
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn node_with_a_stepped_clock_cannot_vote() {
    assert_stepped_clocks_cannot_vote(1).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn two_nodes_with_the_same_clock_step_cannot_vote() {
    assert_stepped_clocks_cannot_vote(2).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn the_only_node_resumes_after_a_clock_step_with_its_incarnation_and_counters() {
    let clock = FakeWallClock::new();
    let nodes = vec![Redis::start_with_env(&[], &[], clock.environment())];
    let cluster = Deployment::on(nodes).patient().flags(&RESUME).without_bootstrap();
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let mut client = proxies[0].client().await;

    let expired = granted(&mut client, long_lease("expired")).await;
    granted(&mut client, long_hold("daily")).await;
    let before = incarnation(&cluster.nodes[0]);

    // Its first regular renewal is due only after the test's timeout.
    let mut command = redlockd();
    command.args([
        "run",
        "--server",
        &proxies[1].url(),
        "--ttl",
        "5m",
        "job",
        "--",
        "sleep",
        "300",
    ]);
    let mut job = Process::spawn(command.stderr(std::process::Stdio::null()));
    until("the job's lock", async || cluster.nodes[0].pttl("job")).await;
    proxies[1].wait_for_metric("redlock_session_leases", 1).await;

    clock.set_offset(3_600_000_000);
    for proxy in &proxies {
        until("the report of a resumption", async || proxy.node(0).await.resumed_ago).await;
    }
    assert_eq!(job.wait_for_exit().await.code(), Some(75));

    let request = proto::AcquireRequest { wait: seconds(60), ..long_lease("expired") };
    let next = granted(&mut client, request).await;
    let token_rise = token(&next) - token(&expired);
    assert!((1..1_000).contains(&token_rise), "the tokens have followed the clock");
    assert_eq!(incarnation(&cluster.nodes[0]), before);
    assert_not_granted(&proxies[1], "daily").await;
}
