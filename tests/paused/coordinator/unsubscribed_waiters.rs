//! Tests the turns of a proxy that cannot subscribe (`docs/design/protocol/wait-queues.md`,
//! "Waiters without a subscription").

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::task::JoinSet;

use super::multi_key::multi_key_spec;
use super::subscriptions::listening;
use super::*;

/// The grants per turn: one more than the handover limit.
const TURN: u32 = 17;
const ROUND_TRIP_MS: u64 = 1;

/// Stores the turn request of a waiter that has waited for an hour at another proxy.
fn request_turn(world: &TestCluster, request: &AcquireRequest) {
    let index = format!("redlockd:turn:{}:lock:{}", request.slots, request.name.as_str());
    let ends_at_ms = Some(NODES_NOW.as_millis() + 4_000);
    for node in &world.nodes {
        node.with(|state| {
            state.server.put(&index, b"redlockd:turn:other.1", ends_at_ms);
            state.server.put("redlockd:turn:other.1", b"3600000", ends_at_ms);
        });
    }
}

/// Returns the grants that `count` workers get within 900 ms, which is less than one yield.
async fn grants(world: &TestCluster, request: &AcquireRequest, count: usize, job_ms: u64) -> u32 {
    world.set_delays(&[ROUND_TRIP_MS; 3]);
    let grants = Arc::new(AtomicU32::new(0));
    let mut workers = JoinSet::new();
    for _ in 0..count {
        let (coordinator, request, grants) =
            (world.coordinator.clone(), request.clone(), grants.clone());
        workers.spawn(async move {
            let next = || AcquireRequest { received: Instant::now(), ..request.clone() };
            while let Ok(grant) = coordinator.acquire(next()).await {
                let id = grant.lock_id();
                grant.delivered();
                grants.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(job_ms)).await;
                coordinator.release(&id).await.unwrap();
            }
        });
    }

    sleep(Duration::from_millis(900)).await;
    grants.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_stored_request_ends_a_turn_without_any_subscriber() {
    let semaphore = AcquireRequest { slots: 2, ..waiting() };
    for request in [waiting(), semaphore, multi_key_spec(&["//a/b"])] {
        for (workers, job_ms) in [(1, 0), (1, 5), (4, 0), (4, 5)] {
            let world = listening(world(3).await);
            request_turn(&world, &request);

            let passed = grants(&world, &request, workers, job_ms).await;
            // The other slots finish their own handovers after the first one has been yielded.
            let limit = (TURN + 5) * request.slots + TURN * (request.slots - 1);
            assert!(passed <= limit, "{passed} for {workers} workers, {job_ms} ms: {request:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_found_during_a_slow_job_ends_the_turn_without_any_subscriber() {
    let world = listening(world(3).await);
    request_turn(&world, &waiting());
    assert_eq!(grants(&world, &waiting(), 2, 100).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_worker_without_competitors_pays_one_background_read_per_turn() {
    let mut rates = Vec::new();
    for request in [spec(300_000), waiting()] {
        let world = listening(world(3).await);
        let grants = grants(&world, &request, 1, 5).await;
        let reads = if request.wait.is_zero() { 0 } else { grants / (TURN + 1) };
        assert_eq!(world.nodes[0].with(|state| state.note_reads), reads as usize);
        rates.push(grants);
    }
    assert_eq!(rates[0], rates[1]);
}
