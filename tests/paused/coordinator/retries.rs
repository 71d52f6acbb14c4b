//! Tests retries that arrive without a quorum, after a lost grant
//! (`docs/design/protocol/wait-queues.md`, "Queueing at the proxy").

use super::*;

/// A delay that exceeds the wait for a late reply, which is 3.5 s.
const HANGS_MS: u64 = 60_000;

fn attempt(number: u32, wait_s: u64, slots: u32) -> AcquireRequest {
    let request_id = Some((vec![7; 16], number));
    AcquireRequest { request_id, wait: Duration::from_secs(wait_s), slots, ..spec(300_000) }
}

/// Grants the first attempt and queues a rival for its lock. Then two of three nodes hang.
async fn outage_after_lost_grant(slots: u32) -> (TestCluster, PendingAcquire) {
    let world = world(3).await;
    hold(&world, attempt(1, 0, slots)).await;
    for _ in 1..slots {
        hold(&world, AcquireRequest { slots, ..spec(300_000) }).await;
    }

    let rival = world.start(AcquireRequest { slots, ..waiting() }).await;
    world.set_delays(&[HANGS_MS, HANGS_MS, 0]);
    (world, rival)
}

#[tokio::test(start_paused = true)]
async fn a_retry_takes_over_its_lease_once_a_quorum_responds() {
    for slots in [1, 2] {
        let (world, rival) = outage_after_lost_grant(slots).await;
        let retry = world.start(attempt(2, 30, slots)).await;
        sleep(Duration::from_secs(10)).await;
        world.set_delays(&[0, 0, 0]);

        let _grant = retry.await.unwrap().unwrap();
        assert!(!rival.is_finished(), "{slots} slots");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_without_a_quorum_fails_and_does_not_flood_the_remaining_node() {
    let (world, _rival) = outage_after_lost_grant(1).await;
    let searches = |world: &TestCluster| {
        let search = Operation::Slots { key: "".into(), slots: 1, request: "".into() };
        let kinds = world.nodes[2].with(|state| state.operations.clone());
        kinds.into_iter().filter(|kind| *kind == kind_of(&search)).count()
    };

    let failure = world.acquire(attempt(2, 30, 1)).await.err().unwrap();
    assert_matches!(failure, AcquireError::NoQuorum(_));
    assert!(searches(&world) < 30, "the remaining node received {} searches", searches(&world));
}

#[tokio::test(start_paused = true)]
async fn a_retry_can_be_abandoned_while_it_searches() {
    let (world, _rival) = outage_after_lost_grant(1).await;
    let retry = world.start(attempt(2, 60, 1)).await;
    sleep(Duration::from_secs(10)).await;

    let mut abandon = attempt(3, 0, 1);
    abandon.options.abandon = true;
    world.start(abandon).await;
    std::assert_matches!(retry.await.unwrap().err(), Some(AcquireError::Deadline));
}
