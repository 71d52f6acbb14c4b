//! Tests how waiters get a semaphore's slots (`docs/design/protocol/lock-types.md`, "Waiting for a
//! slot").

use redlockd_engine::operations::semaphore::slot_name;

use super::subscriptions::{listening, publish};
use super::*;

const ROUND_TRIP_MS: u64 = 20;

async fn distant_world() -> TestCluster {
    let world = listening(world(3).await);
    world.set_delays(&[ROUND_TRIP_MS; 3]);
    world.fence.set_delay(ROUND_TRIP_MS);
    world
}

/// Queues `count` waiters for one of `slots` slots, in order and within one instant.
async fn burst(world: &TestCluster, slots: u32, count: usize) -> Vec<PendingAcquire> {
    let mut waiters = Vec::new();
    while waiters.len() < count {
        let coordinator = world.coordinator.clone();
        let request = AcquireRequest { slots, ..waiting() };
        waiters.push(tokio::spawn(async move { coordinator.acquire(request).await }));
        tokio::task::yield_now().await;
    }
    waiters
}

/// Stores another client's lease in each of `slots`.
fn occupy(world: &TestCluster, slots: std::ops::Range<u32>) {
    for slot in slots {
        let name = slot_name(&LockName::new("a").unwrap(), slot);
        world.nodes.iter().for_each(|node| node.hold_for(name.as_str(), 300_000));
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_take_free_slots_together() {
    for slots in [80, 1_000] {
        let world = distant_world().await;
        let waiters = burst(&world, slots, 80).await;

        // One at a time, they would need 160 round trips.
        sleep(Duration::from_millis(20 * ROUND_TRIP_MS)).await;
        assert!(waiters.iter().all(PendingAcquire::is_finished), "{slots} slots");
        for waiter in waiters {
            waiter.await.unwrap().unwrap().delivered();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_free_slots_go_to_the_first_waiters() {
    let world = distant_world().await;
    occupy(&world, 0..4);
    let waiters = burst(&world, 12, 20).await;

    sleep(Duration::from_secs(5)).await;
    let granted = (0..waiters.len()).filter(|index| waiters[*index].is_finished());
    assert_eq!(Vec::from_iter(granted), Vec::from_iter(0..8));
}

#[tokio::test(start_paused = true)]
async fn a_released_slot_causes_no_search_for_further_ones() {
    let world = listening(world(3).await);
    occupy(&world, 0..2);
    let waiters = burst(&world, 2, 10).await;
    sleep(Duration::from_millis(20)).await;

    // The first release comes from another proxy, and the others are handovers.
    world.nodes.iter().for_each(|node| node.delete_lock("a"));
    world.nodes.iter().for_each(|node| publish(node, 1));
    for waiter in waiters {
        let grant = waiter.await.unwrap().unwrap();
        let id = grant.lock_id();
        grant.delivered();
        sleep(Duration::from_millis(20)).await;
        world.coordinator.release(&id).await.unwrap();
    }

    let search = Operation::EstimateSlots { key: "".into(), slots: 2, request: "".into() };
    assert_eq!(world.received(&search), 0);
}
