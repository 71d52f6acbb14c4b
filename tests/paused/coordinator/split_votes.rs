//! Tests the retries of a caller that does not wait (`docs/design/protocol/leases.md`,
//! "Split votes").

use std::assert_matches;

use redlockd_cluster::coordinator::NoQuorumCause;

use super::*;

fn sets(world: &TestCluster) -> Vec<usize> {
    world.nodes.iter().map(|node| node.with(|state| state.sets)).collect()
}

/// Stores a different competitor's value on each of the first two nodes.
pub(super) fn split(world: &TestCluster) {
    for (node, value) in world.nodes.iter().zip([b"one", b"two"]) {
        node.with(|state| state.server.put("lock:a", value, None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_free_lock_and_a_held_lock_cost_one_attempt() {
    let world = world(3).await;
    world.acquire(named("free", spec(10_000))).await.ok().unwrap().delivered();
    world.nodes[..2].iter().for_each(|node| node.hold("a"));
    assert_matches!(world.acquire(spec(10_000)).await, Err(AcquireError::Contended { .. }));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(sets(&world), [2; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_caller_wins_when_its_competitors_have_given_up() {
    let world = world(3).await;
    split(&world);
    let caller = world.start(spec(10_000)).await;
    world.nodes[..2].iter().for_each(|node| node.delete_lock("a"));
    assert!(caller.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_vote_that_stays_split_is_an_error() {
    for wait in [Duration::ZERO, Duration::from_millis(100)] {
        let world = world(3).await;
        split(&world);
        let start = Instant::now();
        let failure = world.acquire(AcquireRequest { wait, ..spec(10_000) }).await.err().unwrap();
        assert_matches!(&failure, AcquireError::NoQuorum(error) if error.cause == NoQuorumCause::SplitVote);
        assert!(ms_since(start) < 1_000);
        assert_eq!(world.leftovers().await, [0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_on_one_node_may_have_a_quorum_with_a_silent_one() {
    let world = world(3).await;
    world.nodes[0].hold("a");
    world.set_delays(&[0, 0, 60_000]);
    assert_matches!(world.acquire(spec(1_000)).await, Err(AcquireError::Contended { .. }));
}
