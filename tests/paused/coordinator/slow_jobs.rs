//! Tests who gets a lock after a slow job (`docs/design/protocol/wait-queues.md`, "Slow jobs").

use super::subscriptions::{channel_of, listening, listening_world, publish};
use super::*;

const OTHER_REQUEST: &str = "redlockd:turn:other.1";
const HOUR_MS: &str = "3600000";

/// Stores the turn request of a waiter at another proxy. It does not age, like the nodes' clocks.
fn wait_elsewhere(world: &TestCluster, waited_ms: &str) {
    let ends_at_ms = Some(NODES_NOW.as_millis() + 4_000);
    for node in &world.nodes {
        node.with(|state| {
            state.server.subscribe(1, &[channel_of("a"), PubSubChannel::Waiters]);
            state.server.subscribe(2, &[channel_of("a"), PubSubChannel::Waiters]);
            state.server.put("redlockd:turn:1:lock:a", OTHER_REQUEST.as_bytes(), ends_at_ms);
            state.server.put(OTHER_REQUEST, waited_ms.as_bytes(), ends_at_ms);
        });
    }
}

/// Returns whether releasing `held` passes the lock directly to a waiter.
async fn is_handed_over(world: &TestCluster, held: &LockId) -> bool {
    let sets = world.nodes[0].with(|state| state.sets);
    world.coordinator.release(held).await.unwrap();
    !world.nodes[0].is_empty() && world.nodes[0].with(|state| state.sets) == sets
}

#[tokio::test(start_paused = true)]
async fn a_slow_job_is_handed_over_unless_a_waiter_elsewhere_is_older() {
    for job in [Duration::from_millis(100), Duration::from_secs(60)] {
        for (waited_elsewhere, expected) in
            [(None, true), (Some("0"), true), (Some(HOUR_MS), false)]
        {
            let world = listening_world().await;
            let held = hold(&world, spec(300_000)).await;
            if let Some(waited_ms) = waited_elsewhere {
                wait_elsewhere(&world, waited_ms);
            }

            let _waiter = world.start(waiting()).await;
            sleep(job).await;
            assert_eq!(
                is_handed_over(&world, &held).await,
                expected,
                "{job:?}, {waited_elsewhere:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_arrives_at_the_end_of_a_slow_job_passes_no_older_one() {
    let world = listening_world().await;
    let held = hold(&world, spec(300_000)).await;
    wait_elsewhere(&world, HOUR_MS);
    sleep(Duration::from_secs(60)).await;

    let _waiter = world.start(waiting()).await;
    assert!(!is_handed_over(&world, &held).await);
}

#[tokio::test(start_paused = true)]
async fn the_handover_returns_when_the_older_waiter_has_given_up() {
    let world = listening_world().await;
    let held = hold(&world, spec(300_000)).await;
    wait_elsewhere(&world, HOUR_MS);
    let _waiter = world.start(waiting()).await;
    sleep(Duration::from_secs(10)).await;

    world.nodes[0].with(|state| state.server.delete(OTHER_REQUEST));
    sleep(Duration::from_secs(4)).await;
    assert!(is_handed_over(&world, &held).await);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_yields_for_one_second_to_a_proxy_that_hangs() {
    let world = listening_world().await;
    let held = hold(&world, spec(300_000)).await;
    wait_elsewhere(&world, HOUR_MS);
    let waiter = world.start(waiting()).await;
    sleep(Duration::from_secs(60)).await;

    let released = Instant::now();
    world.coordinator.release(&held).await.unwrap();
    assert!(waiter.await.unwrap().is_ok());
    assert!((1_000..1_010).contains(&ms_since(released)), "{}", ms_since(released));
}

#[tokio::test(start_paused = true)]
async fn the_oldest_waiter_needs_one_round_trip_after_a_release_elsewhere() {
    let world = listening(world(3).await);
    world.nodes.iter().for_each(|node| node.hold_for("a", 300_000));
    wait_elsewhere(&world, "0");
    let waiter = world.start(waiting()).await;
    sleep(Duration::from_millis(100)).await;

    let round_trip_ms = 20;
    world.set_delays(&[round_trip_ms; 3]);
    world.nodes.iter().for_each(|node| node.delete_lock("a"));
    world.nodes.iter().for_each(|node| publish(node, 1));

    let released = Instant::now();
    assert!(waiter.await.unwrap().is_ok());
    assert!(ms_since(released) < 2 * u128::from(round_trip_ms), "{}", ms_since(released));
}
