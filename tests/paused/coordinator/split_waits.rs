//! Tests of what outlasts one request of a wait (`docs/design/protocol/wait-queues.md`, "Split
//! waits").

use std::assert_matches;

use super::multi_key::{multi_key_spec, releases};
use super::*;

const MARKER: &str = "redlockd:first:";
const MINUTE: Duration = Duration::from_secs(60);

/// Turns `request` into an attempt that waits for 10 s, and announces `further_wait`.
fn part(mut request: AcquireRequest, attempt: u32, further_wait: Duration) -> AcquireRequest {
    request.wait = Duration::from_secs(10);
    request.request_id = Some((vec![7; 16], attempt));
    request.options.waited = (attempt - 1) * request.wait;
    request.options.further_wait = further_wait;
    request
}

async fn wait_in_vain(world: &TestCluster, request: AcquireRequest) {
    assert_matches!(world.acquire(request).await, Err(AcquireError::Contended { .. }));
    sleep(Duration::from_millis(10)).await;
}

#[tokio::test(start_paused = true)]
async fn a_marker_outlasts_every_request_of_a_wait_but_the_last() {
    let world = world(3).await;
    hold(&world, AcquireRequest { mode: HoldMode::Shared, ..spec(300_000) }).await;

    wait_in_vain(&world, part(waiting(), 1, MINUTE)).await;
    let ttls = Vec::from_iter(world.nodes[0].stored(MARKER).into_iter().map(|(_, ttl)| ttl));
    assert_eq!(ttls, [Some(1_000)]);

    // The nodes' clocks are frozen, so only a request with the marker's ID can remove it.
    let mut last = part(waiting(), 2, Duration::ZERO);
    last.options.waited = Duration::ZERO;
    last.wait = Duration::from_secs(1);
    wait_in_vain(&world, last).await;
    assert_eq!(world.nodes[0].stored(MARKER), []);
}

#[tokio::test(start_paused = true)]
async fn kept_keys_are_released_one_second_after_a_wait_that_does_not_continue() {
    let world = world(3).await;
    hold(&world, named("b", spec(300_000))).await;

    wait_in_vain(&world, part(multi_key_spec(&["a", "b"]), 1, MINUTE)).await;
    sleep(Duration::from_millis(980)).await;
    assert_eq!(world.nodes[0].stored("lock:a").len(), 1);
    sleep(Duration::from_millis(20)).await;
    assert_eq!(world.nodes[0].stored("lock:a"), []);
}

#[tokio::test(start_paused = true)]
async fn the_next_request_takes_over_the_kept_keys_and_the_last_one_releases_them() {
    let world = world(3).await;
    hold(&world, named("b", spec(300_000))).await;
    let first = world.start(part(multi_key_spec(&["a", "b"]), 1, MINUTE)).await;
    let rival = world.start(waiting()).await;
    assert!(first.await.unwrap().is_err());

    let last = world.start(part(multi_key_spec(&["a", "b"]), 2, Duration::ZERO)).await;
    sleep(Duration::from_secs(9)).await;
    assert!(!rival.is_finished(), "the release of the first request's key must free nothing");

    assert!(last.await.unwrap().is_err());
    let ended = Instant::now();
    assert!(rival.await.unwrap().is_ok());
    assert!(ms_since(ended) < 100, "{}", ms_since(ended));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_next_request_takes_over_all_kept_keys_at_once_although_they_have_waiters() {
    let world = world(3).await;
    let names = ["a", "b", "c", "d", "e", "f"];
    hold(&world, named("f", spec(300_000))).await;
    let first = world.start(part(multi_key_spec(&names), 1, MINUTE)).await;
    let mut rivals = Vec::new();
    for name in &names[..5] {
        rivals.push(world.start(named(name, waiting())).await);
    }
    assert!(first.await.unwrap().is_err());

    // One key after the other would take longer than the second for which they are kept.
    world.set_delays(&[200; 3]);
    let _next = world.start(part(multi_key_spec(&names), 2, MINUTE)).await;
    sleep(Duration::from_secs(9)).await;
    assert!(!rivals.iter().any(PendingAcquire::is_finished));
}

#[tokio::test(start_paused = true)]
async fn the_next_request_attempts_no_key_after_an_awaited_one_that_it_has_not_kept() {
    let world = world(3).await;
    hold(&world, named("b", spec(300_000))).await;
    let _head = world.start(named("b", waiting())).await;

    let _next = world.start(part(multi_key_spec(&["a", "b", "c"]), 2, MINUTE)).await;
    assert_eq!(world.nodes[0].stored("lock:a").len(), 1);
    assert_eq!(world.coordinator.waiters(&LockName::new("b").unwrap()), 2);
    assert_eq!(releases(&world), 0, "the request has taken `c` and released it");
}

/// Returns the key for which the owner of the lock `a` waits, or `None` if it holds its lease.
async fn awaited_by_owner_of_a(world: &TestCluster) -> Option<LockName> {
    let leases = world.coordinator.leases(&LockName::new("a").unwrap()).await.unwrap();
    assert_eq!(leases.len(), 1);
    world.coordinator.awaited_keys(leases).await.remove(0)
}

#[tokio::test(start_paused = true)]
async fn a_reservation_is_marked_throughout_a_split_wait_and_until_the_grant() {
    for nodes in [1, 3, 5] {
        let world = world(nodes).await;
        let blocker = hold(&world, named("b", spec(300_000))).await;
        let awaited = Some(blocker.name.clone());

        let first = world.start(part(multi_key_spec(&["a", "b"]), 1, MINUTE)).await;
        assert_eq!(world.nodes[0].stored("redlockd:about:"), [], "a short wait needs no note");
        sleep(Duration::from_millis(100)).await;
        assert_eq!(awaited_by_owner_of_a(&world).await, awaited);

        assert_matches!(first.await.unwrap(), Err(AcquireError::Contended { .. }));
        assert_eq!(awaited_by_owner_of_a(&world).await, awaited, "between two requests");
        // A stub need not report its earlier wait.
        let mut second = part(multi_key_spec(&["a", "b"]), 2, MINUTE);
        second.options.waited = Duration::ZERO;
        let second = world.start(second).await;
        assert_eq!(awaited_by_owner_of_a(&world).await, awaited, "in the next request");

        world.coordinator.release(&blocker).await.unwrap();
        second.await.unwrap().unwrap().delivered();
        assert_eq!(awaited_by_owner_of_a(&world).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_grant_overrules_the_mark_of_a_node_that_missed_it() {
    for stale in 0..3 {
        let world = world(3).await;
        let blocker = hold(&world, named("b", spec(300_000))).await;
        let waiter = world.start(multi_key_spec(&["a", "b"])).await;
        sleep(Duration::from_millis(200)).await;
        let lease = world.coordinator.leases(&LockName::new("a").unwrap()).await.unwrap()[0];
        let key = format!("redlockd:about:{lease}:reserved");
        let (mark, _) = world.nodes[stale].stored(&key).remove(0);

        world.coordinator.release(&blocker).await.unwrap();
        waiter.await.unwrap().unwrap().delivered();
        sleep(Duration::from_millis(5)).await;
        world.nodes[stale].with(|state| state.server.put(&key, mark.as_ref(), Some(600_000)));
        assert_eq!(awaited_by_owner_of_a(&world).await, None, "node {stale}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mark_is_rewritten_every_ten_seconds() {
    let world = world(3).await;
    hold(&world, named("b", spec(300_000))).await;
    let request = AcquireRequest { wait: MINUTE, ..multi_key_spec(&["a", "b"]) };
    let _waiter = world.start(request).await;
    sleep(Duration::from_millis(200)).await;

    let lease = world.coordinator.leases(&LockName::new("a").unwrap()).await.unwrap()[0];
    for node in &world.nodes {
        node.with(|state| state.server.delete(&format!("redlockd:about:{lease}:reserved")));
    }
    assert_eq!(awaited_by_owner_of_a(&world).await, None);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(awaited_by_owner_of_a(&world).await, LockName::new("b").ok());
}
