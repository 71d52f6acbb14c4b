//! Timing of the auxiliary keys: writer-intent markers (`docs/lock-types.md`), and queue reports
//! and lease metadata (`docs/design/protocol/sessions.md`,
//! "Deadlock detection and lease metadata").

use redlockd_cluster::coordinator::caller_info::CallerInfo;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::waiting::wait_report::HeldLease;

use super::*;

/// Advances the clock by `ms` and runs the housekeeping. Returns the TTLs of the keys with
/// `prefix`.
async fn ttls_after(world: &TestCluster, ms: u64, prefix: &str) -> Vec<u64> {
    sleep(Duration::from_millis(ms)).await;
    world.coordinator.run_maintenance();
    sleep(Duration::from_millis(5)).await;
    world.nodes[0].stored(prefix).into_iter().map(|(_, ttl)| ttl.unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_writer_intent_is_refreshed_and_removed_when_the_wait_ends() {
    const MARKER: &str = "redlockd:first:lock:a";
    for is_granted in [true, false] {
        let world = world(3).await;
        let reader = hold(&world, AcquireRequest { mode: HoldMode::Shared, ..spec(300_000) }).await;
        let writer = world.start(waiting()).await;
        assert_eq!(ttls_after(&world, 0, MARKER).await, [1_000]);
        world.nodes[0].with(|state| state.server.delete(MARKER));
        assert!(ttls_after(&world, 250, MARKER).await.is_empty());
        assert_eq!(ttls_after(&world, 50, MARKER).await, [1_000]);
        if is_granted {
            world.coordinator.release(&reader).await.unwrap();
            writer.await.unwrap().unwrap().delivered();
        } else {
            writer.abort();
        }
        assert!(ttls_after(&world, 0, MARKER).await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_is_reported_after_one_second() {
    let world = world(3).await;
    hold(&world, spec(300_000)).await;
    let _waiter = world.start(waiting()).await;
    assert!(ttls_after(&world, 950, "redlockd:waits:").await.is_empty());
    assert_eq!(ttls_after(&world, 50, "redlockd:waits:").await, [5_000]);
}

#[tokio::test(start_paused = true)]
async fn lease_metadata_is_stored_after_one_second_or_at_once_with_a_reason() {
    for (reason, early, lease_left_ms) in [("", 0, 8_995), ("backup", 1, 10_000)] {
        let world = world(3).await;
        let caller = Arc::new(CallerInfo { reason: reason.to_owned(), ..CallerInfo::default() });
        hold(&world, AcquireRequest { caller, ..spec(10_000) }).await;
        assert_eq!(ttls_after(&world, 950, "redlockd:about:").await.len(), early);
        assert_eq!(ttls_after(&world, 50, "redlockd:about:").await, [120_000 + lease_left_ms]);
    }
}

#[tokio::test(start_paused = true)]
async fn each_unreleased_reader_has_an_age_after_one_second() {
    let world = world(3).await;
    let read = || hold(&world, AcquireRequest { mode: HoldMode::Shared, ..spec(300_000) });
    let readers = [read().await, read().await, read().await];
    world.coordinator.release(&readers[1]).await.unwrap();

    assert!(ttls_after(&world, 900, "redlockd:about:").await.is_empty());
    let ttls = ttls_after(&world, 100, "redlockd:about:").await;
    assert!(ttls.iter().all(|ttl| (298_000..=299_000).contains(ttl)), "{ttls:?}");

    let leases = readers.iter().map(|id| lease_id(id.value.as_str().as_bytes()));
    let found = world.coordinator.lease_metadata(leases).await;
    assert_eq!(Vec::from_iter(found.iter().map(Option::is_some)), [true, false, true]);
}

#[tokio::test(start_paused = true)]
async fn the_ancestors_of_a_path_get_no_metadata_of_their_own() {
    let world = world(3).await;
    hold(&world, super::multi_key::multi_key_spec(&["//a/b/c"])).await;
    assert_eq!(ttls_after(&world, 1_000, "redlockd:about:").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_deadlock_is_broken_after_100_ms_and_only_if_its_leases_are_held() {
    for is_stale in [false, true] {
        let world = world(3).await;
        let a = hold(&world, spec(300_000)).await;
        let b = hold(&world, named("b", spec(300_000))).await;
        if is_stale {
            world.nodes.iter().for_each(|node| node.hold("b"));
        }

        let wait_for = |name, held: LockId| {
            let holds = vec![HeldLease {
                lease: lease_id(held.value.as_str().as_bytes()),
                name: held.name,
                mode: held.mode,
            }];
            named(
                name,
                AcquireRequest {
                    caller: Arc::new(CallerInfo {
                        holds,
                        aborts_on_deadlock: true,
                        ..CallerInfo::default()
                    }),
                    ..waiting()
                },
            )
        };

        let waiters = [world.start(wait_for("b", a)).await, world.start(wait_for("a", b)).await];
        assert!(ttls_after(&world, 70, "redlockd:waits:").await.is_empty());
        assert_eq!(ttls_after(&world, 30, "redlockd:waits:").await, [5_000]);

        sleep(Duration::from_millis(50)).await;
        assert_eq!(
            waiters.iter().filter(|waiter| waiter.is_finished()).count(),
            usize::from(!is_stale)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_reason_is_reported_although_one_node_has_lost_it() {
    for emptied in 0..3 {
        let world = world(3).await;
        let caller = Arc::new(CallerInfo { reason: "backup".to_owned(), ..CallerInfo::default() });
        let id = hold(&world, AcquireRequest { caller, ..spec(60_000) }).await;
        let lease = lease_id(id.value.as_str().as_bytes());
        sleep(Duration::from_millis(5)).await;
        world.nodes[emptied].with(|state| state.server.delete(&format!("redlockd:about:{lease}")));

        let ttl = spec(60_000).ttl;
        world.coordinator.renew(&id, ttl, world.coordinator.now()).await.unwrap();
        sleep(Duration::from_millis(5)).await;
        assert_eq!(world.nodes[emptied].stored(&format!("redlockd:about:{lease}")).len(), 2);

        let found = world.coordinator.lease_metadata([lease].into_iter()).await;
        assert_eq!(found[0].as_ref().unwrap().0.reason, "backup", "node {emptied}");
    }
}
