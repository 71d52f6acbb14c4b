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
    assert!(matches!(failure, AcquireError::Contended { settled: true, .. }), "{failure:?}");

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
