//! Tests of `List`: which nodes count, how remaining times are calculated, and cancellation.

use std::collections::BTreeSet;

use redlockd_cluster::coordinator::NoQuorum;
use redlockd_cluster::coordinator::inspect::listing::{ListedLock, LockListPage};
use redlockd_engine::inspection::listing_progress::ListingPosition;
use redlockd_engine::inspection::lock_listing::LockPageQuery;
use redlockd_engine::lease::NamePrefix;

use super::*;

/// The number of locks on each node, which is enough for a scan of several pages.
const LOCK_COUNT: usize = 1_000;

fn page(size: usize) -> LockPageQuery {
    LockPageQuery {
        prefix: NamePrefix::new("").unwrap(),
        after: None,
        size,
        seen_by: None,
        owner: None,
    }
}

/// Returns a cluster whose nodes reply after 10 ms and store the same locks, with ten minutes left.
async fn world_with_locks(nodes: usize) -> TestCluster {
    let world = world(nodes).await;
    for node in &world.nodes {
        node.set_delay(10);
        for number in 0..LOCK_COUNT {
            let value = LockValue::new(number as u128, None, None);
            let ends_at_ms = Some(NODES_NOW.as_millis() + 600_000);
            node.with(|state| {
                state.server.put(
                    &format!("lock:{number:04}"),
                    value.as_str().as_bytes(),
                    ends_at_ms,
                )
            });
        }
    }
    world
}

impl TestCluster {
    async fn list(&self, spec: &LockPageQuery) -> Result<LockListPage, NoQuorum> {
        self.coordinator.list(spec).await
    }
}

fn held(listing: &LockListPage) -> Vec<(usize, usize)> {
    let number = |held: &ListedLock| (held.name.as_str().parse().unwrap(), held.nodes);
    listing.held.iter().map(number).collect()
}

fn scans(world: &TestCluster) -> Vec<usize> {
    world.nodes.iter().map(|node| node.with(|state| state.scans)).collect()
}

#[tokio::test(start_paused = true)]
async fn list_subtracts_its_own_duration_from_remaining_times() {
    let world = world_with_locks(3).await;

    let first = world.list(&page(2)).await.unwrap();
    assert_eq!(
        (held(&first), first.next_after),
        (vec![(0, 3), (1, 3)], LockName::new("0001").ok())
    );

    let start = Instant::now();
    let before = scans(&world)[0];
    let listing = world.list(&page(LOCK_COUNT)).await.unwrap();
    let steps = (scans(&world)[0] - before) as u64;
    let took = u64::try_from(ms_since(start)).unwrap();

    assert!((4..=6).contains(&steps), "{steps}");
    assert_eq!(took, 10 * steps, "one step at a time, all nodes side by side");

    // The node clocks are frozen, so each lock had ten minutes left when its page was requested.
    let left = |sent: u64| 600_000 + sent - took - DriftFactor::DEFAULT.drift_ms(600_000 + sent);
    let expected: BTreeSet<u64> = (0..steps).map(|step| left(10 * step)).collect();
    let lefts: BTreeSet<u64> =
        listing.held.iter().map(|held| u64::try_from(held.left.as_millis()).unwrap()).collect();
    assert_eq!((lefts, listing.next_after), (expected, None));
}

#[tokio::test(start_paused = true)]
async fn list_pauses_between_pages_when_other_clients_are_active() {
    let world = world_with_locks(3).await;
    world.list(&page(LOCK_COUNT)).await.unwrap();
    [1, 2]
        .into_iter()
        .for_each(|caller| world.coordinator.client_activity().record_activity(caller));
    let start = Instant::now();
    let before = scans(&world)[0];
    world.list(&page(LOCK_COUNT)).await.unwrap();
    let steps = (scans(&world)[0] - before) as u64;
    assert!(steps >= 4, "{steps}");
    // Each page counts as one millisecond of node time, however long its round trip takes.
    assert_eq!(u64::try_from(ms_since(start)).unwrap(), (10 + 3) * steps);
}

#[tokio::test(start_paused = true)]
async fn list_ignores_a_node_that_stops_responding_mid_scan() {
    let world = world_with_locks(3).await;
    let half_way = async {
        sleep(Duration::from_millis(25)).await;
        world.nodes[2].set_delay(5_000);
    };
    let spec = page(LOCK_COUNT);
    let (listing, ()) = tokio::join!(world.list(&spec), half_way);
    let expected: Vec<_> = (0..LOCK_COUNT).map(|number| (number, 2)).collect();
    assert_eq!(held(&listing.unwrap()), expected, "the node's partial scan is not counted");
    assert!(scans(&world)[2] < scans(&world)[0], "{:?}", scans(&world));

    // The scan stops as soon as a quorum is impossible.
    let world = world_with_locks(3).await;
    world.set_delays(&[900, 5_000, 5_000]);
    let start = Instant::now();
    let no_quorum = world.list(&spec).await.unwrap_err();
    assert_eq!(ms_since(start), 3_500);
    assert_eq!(no_quorum.needed, 2);
    let said: Vec<&str> = no_quorum.nodes.iter().map(|word| word.message.as_str()).collect();
    assert_eq!(said[0], "the lock scan of this node has not finished");
    assert!(said[1].contains("timeout") && said[2].contains("timeout"), "{said:?}");
}

/// A long scan must tolerate an occasional page that times out.
#[tokio::test(start_paused = true)]
async fn list_retries_a_page_that_times_out() {
    let world = world_with_locks(3).await;
    let slow = async {
        for (at, delay) in [(25, 1_500), (10, 10)] {
            sleep(Duration::from_millis(at)).await;
            world.nodes[2].set_delay(delay);
        }
    };
    let spec = page(LOCK_COUNT);
    let start = Instant::now();
    let (listing, ()) = tokio::join!(world.list(&spec), slow);
    let expected: Vec<_> = (0..LOCK_COUNT).map(|number| (number, 3)).collect();
    assert_eq!(held(&listing.unwrap()), expected);
    assert!((1_500..1_700).contains(&ms_since(start)), "{} ms", ms_since(start));
    assert_eq!(scans(&world)[2], scans(&world)[0] + 1, "one step was asked for twice");

    // A node that is unresponsive from the first page is not retried.
    world.nodes[2].set_delay(1_500);
    let listing = world.list(&spec).await.unwrap();
    let ms = ms_since(start);
    assert!(listing.held.iter().all(|held| held.nodes == 2) && ms < 3_000, "{ms} ms");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_list_stops_scanning() {
    let world = world_with_locks(3).await;
    for timeout_ms in [5, 15, 35] {
        let before = scans(&world);
        let list =
            tokio::time::timeout(Duration::from_millis(timeout_ms), world.list(&page(2))).await;
        assert!(list.is_err());
        let at_the_end = scans(&world);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(scans(&world), at_the_end, "after {timeout_ms} ms");
        assert_eq!(at_the_end[0] - before[0], timeout_ms as usize / 10 + 1);
    }
    for _ in 0..10 {
        assert!(world.list(&page(2)).await.is_ok(), "its place is free again");
    }
}

/// A scan cursor is valid only for the process that issued it, because a restarted server orders
/// its keys differently.
#[tokio::test(start_paused = true)]
async fn list_ignores_a_node_that_restarts_between_pages() {
    let world = world_with_locks(3).await;
    let spec = page(LOCK_COUNT);
    let mut list = Box::pin(world.list(&spec));
    assert!(tokio::time::timeout(Duration::from_millis(25), &mut list).await.is_err());
    // Stall the proxy after a reply, so that it requests the next page on the new connection.
    sleep(Duration::from_millis(10)).await;
    world.nodes[1].restart("n1-again");
    sleep(Duration::from_secs(2)).await;
    let listing = list.await.unwrap();
    assert!(listing.held.iter().all(|held| held.nodes == 2), "{listing:?}");
    assert_eq!(listing.held.len(), LOCK_COUNT);
    let again = world.list(&spec).await.unwrap();
    assert!(again.held.iter().all(|held| held.nodes == 3));
}

/// Reads all pages of an unordered listing, and calls `between_pages` with the number of each page
/// except the last. Returns the distinct locks.
async fn list_unordered(
    world: &TestCluster,
    between_pages: impl AsyncFn(usize),
) -> Result<BTreeSet<usize>, NoQuorum> {
    let mut position = ListingPosition::default();
    let mut all = BTreeSet::new();
    for number in 1..100 {
        let (held, next) = world.router.list_unordered(&page(1), None, position).await?;
        all.extend(held.iter().map(|held| held.name.as_str().parse::<usize>().unwrap()));
        let Some(next) = next else { return Ok(all) };
        position = ListingPosition::parse(&next.to_string()).unwrap();
        between_pages(number).await;
    }
    panic!("the listing does not end");
}

#[tokio::test(start_paused = true)]
async fn an_unordered_list_has_the_locks_that_one_node_lacks_but_no_leftovers() {
    let world = world_with_locks(3).await;
    for (number, nodes) in [(0, &[0][..]), (1, &[1]), (2, &[2]), (3, &[1, 2]), (4, &[0, 2])] {
        nodes.iter().for_each(|node| world.nodes[*node].delete_lock(&format!("{number:04}")));
    }
    let listed = list_unordered(&world, async |_| {}).await.unwrap();
    assert_eq!(listed, (0..3).chain(5..LOCK_COUNT).collect());
}

/// The first node's scan has passed the lock when a repair copies it there.
#[tokio::test(start_paused = true)]
async fn an_unordered_list_has_a_lock_that_is_repaired_on_a_scanned_node() {
    let world = world_with_locks(3).await;
    (0..100).for_each(|number| world.nodes[0].delete_lock(&format!("{number:04}")));
    let repair = async |page_number| {
        for number in (0..100).filter(|_| page_number == 4) {
            let value = LockValue::new(number, None, None);
            world.nodes[0].with(|state| {
                state.server.put(&format!("lock:{number:04}"), value.as_str().as_bytes(), None)
            });
        }
    };
    assert_eq!(list_unordered(&world, repair).await.unwrap().len(), LOCK_COUNT);
}

#[tokio::test(start_paused = true)]
async fn an_unordered_list_needs_complete_scans_of_a_quorum() {
    let world = world_with_locks(3).await;
    let pages = std::cell::Cell::new(0);
    let count_and_restart = async |number| {
        pages.set(number + 1);
        if number == 2 {
            world.nodes[0].restart("n0-again");
            sleep(Duration::from_secs(2)).await;
        }
    };
    list_unordered(&world, async |number| pages.set(number + 1)).await.unwrap();
    let undisturbed = pages.get();
    assert_eq!(list_unordered(&world, count_and_restart).await.unwrap().len(), LOCK_COUNT);
    assert_eq!(pages.get(), undisturbed + 2, "the cursor of the old process must not be used");

    let silence_one = async |_| world.nodes[0].set_delay(60_000);
    assert_eq!(list_unordered(&world, silence_one).await.unwrap().len(), LOCK_COUNT);
    let silence_two = async |_| world.nodes[2].set_delay(60_000);
    assert_eq!(list_unordered(&world, silence_two).await.unwrap_err().needed, 2);
}
