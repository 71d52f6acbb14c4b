//! Tests nodes whose wall clocks step forward while they run.

use std::time::Instant;

use super::*;
use crate::support::background_load::BackgroundLoad;
use crate::support::clock::FakeWallClock;

/// Stores a lease on only three of five nodes, then steps the clocks of `stepped` of them past its
/// expiry.
///
/// A majority now has no key, so a rival would acquire the lock if the stepped nodes could vote.
/// Asserts that it does not.
async fn assert_stepped_clocks_cannot_vote(stepped: usize) {
    let clocks: Vec<FakeWallClock> = (0..5).map(|_| FakeWallClock::new()).collect();
    let nodes =
        clocks.iter().map(|clock| Redis::start_with_env(&[], &[], clock.environment())).collect();
    let cluster = Cluster::of(nodes);
    let flags = max_ttl_flags("30s");
    let (holder, rival) =
        (Proxy::start(&cluster, &flags).await, Proxy::start(&cluster, &flags).await);
    wait_for_voting(&holder, 5).await;
    wait_for_voting(&rival, 5).await;

    cluster.nodes[3].pause();
    cluster.nodes[4].pause();
    let sent = Instant::now();
    let request = || proto::AcquireRequest { ttl: seconds(30), ..request_for("orders/42") };
    let held = granted(&mut holder.client().await, request()).await;
    let ends = sent + std_duration(held.served_for) + std_duration(held.validity);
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
        clock.set_offset(40_000_000);
    }
    for node in &cluster.nodes[..stepped] {
        assert_eq!(node.pttl("orders/42"), None, "its key has ended before its time");
    }
    let mut tries = 0;
    let mut client = rival.client().await;
    while Instant::now() + std::time::Duration::from_secs(2) < ends && tries < 25 {
        let answer = client.acquire(request()).await.map(|answer| answer.into_inner().outcome);
        assert!(Instant::now() < ends, "the lease expired during attempt {tries}");
        assert!(
            !matches!(answer, Ok(Some(proto::acquire_response::Outcome::Granted(_)))),
            "two hold it, after {tries} tries"
        );
        tries += 1;
    }
    assert!(tries > 20, "{tries} tries only");
    for node in 0..stepped {
        for proxy in [&holder, &rival] {
            let status = wait_for_quarantine(proxy, node).await;
            assert_contains(&status.detail, &["clock stepped forward"]);
        }
        assert!(rival.node(node).await.votes_lost > 0, "it was asked, and did not count");
    }
    load.wait_for_more_grants(21).await;
    println!(
        "{stepped} clocks set: {tries} tries in vain while {} other grants went on",
        load.end().await
    );
    assert_eq!(rival.nodes().await.voting as usize, 5 - stepped);
}

/// Starts a client that acquires and releases an unrelated lock, and ignores errors.
async fn start_load(proxy: &Proxy) -> BackgroundLoad {
    BackgroundLoad::start(vec![proxy.client().await], |mut client, name| async move {
        let response = client.acquire(request_for(&name)).await;
        let Ok(Some(proto::acquire_response::Outcome::Granted(grant))) =
            response.map(|response| response.into_inner().outcome)
        else {
            return false;
        };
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
