//! Tests which nodes a refused attempt asks (`docs/design/protocol/leases.md`, "Attempts beside a
//! partial lease").

use super::*;

/// Starts three nodes, of which the last lacks the holder, and lets one attempt find that out.
async fn world_with_partial_holder() -> TestCluster {
    let world = world(3).await;
    world.set_delays(&[10, 10, 10]);
    world.nodes[..2].iter().for_each(|node| node.hold("a"));
    assert!(asks_last_node(&world).await);
    world
}

/// Makes an attempt that the holder refuses, and returns whether the last node has received it.
async fn asks_last_node(world: &TestCluster) -> bool {
    let before = world.nodes[2].with(|state| state.sets);
    let failure = world.acquire(spec(10_000)).await.err().unwrap();
    assert_matches!(failure, AcquireError::Contended { settled: true, .. });

    sleep(Duration::from_millis(100)).await;
    world.nodes[2].with(|state| state.sets) > before
}

#[tokio::test(start_paused = true)]
async fn attempts_avoid_the_node_without_the_holder_for_ten_seconds() {
    let world = world_with_partial_holder().await;
    sleep(Duration::from_secs(9)).await;
    assert!(!asks_last_node(&world).await);
    sleep(Duration::from_secs(1)).await;
    assert!(asks_last_node(&world).await);
}

#[tokio::test(start_paused = true)]
async fn the_next_lease_reaches_all_nodes_although_one_of_the_holder_s_hangs() {
    let world = world_with_partial_holder().await;
    world.nodes.iter().for_each(|node| node.delete_lock("a"));
    world.set_delays(&[900, 10, 10]);

    let start = Instant::now();
    hold(&world, spec(10_000)).await;
    assert_eq!(ms_since(start), 20);
    assert_eq!(world.leftovers().await, [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn the_retries_of_a_waiter_avoid_the_node_without_the_holder() {
    // One of the three is the node that a retry asks first.
    for lacking in 0..3 {
        let world = world(3).await;
        world.set_delays(&[1, 1, 1]);
        (0..3).filter(|node| *node != lacking).for_each(|node| world.nodes[node].hold("a"));

        let waiter = AcquireRequest { wait: Duration::from_secs(5), ..spec(10_000) };
        assert!(world.acquire(waiter).await.is_err());
        assert_eq!(world.nodes[lacking].with(|state| state.sets), 1, "node {lacking}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hung_node_of_the_holder_does_not_turn_a_refusal_into_an_error() {
    let world = world_with_partial_holder().await;
    world.set_delays(&[60_000, 10, 10]);

    let failure = world.acquire(spec(1_000)).await.err();
    std::assert_matches!(failure, Some(AcquireError::Contended { .. }));
}
