//! Tests when a waiter subscribes to wake-ups, and which ones make it retry
//! (`docs/design/protocol/wait-queues.md`, "Wake-ups").
//!
//! A node publishes nothing by itself, so deleting a key is a release that the waiter has missed.

use std::assert_matches;

use super::*;

/// The shortest interval between two polls of a subscribed waiter.
const POLL_MS: u128 = 250;

pub(super) async fn listening_world() -> TestCluster {
    listening(world(1).await)
}

pub(super) fn listening(world: TestCluster) -> TestCluster {
    for node in &world.nodes {
        node.with(|state| state.accepts_subscribers = true);
    }
    world
}

/// Publishes a wake-up for another proxy's release of the lock `a`.
pub(super) fn publish(node: &FakeNode, release: u32) {
    let message = format!("other.{release} lock:a").into();
    node.with(|state| state.subscriber.as_ref().unwrap().send(message).ok());
}

pub(super) fn channel_of(name: &str) -> PubSubChannel {
    PubSubChannel::Wake(channel_number("lock:", name))
}

/// Returns another name on the channel of the lock `a`.
fn neighbour() -> String {
    let mut names = (0..).map(|number| format!("b{number}"));
    names.find(|name| channel_of(name) == channel_of("a")).unwrap()
}

fn listeners(world: &TestCluster) -> usize {
    world.nodes[0].with(|state| state.listeners)
}

/// Starts a waiter for the held [`neighbour`], which subscribes to the channel of `a`.
async fn start_neighbour(world: &TestCluster) -> PendingAcquire {
    world.nodes[0].hold_for(&neighbour(), 300_000);
    world.start(named(&neighbour(), waiting())).await
}

async fn take_and_release(world: &TestCluster, request: AcquireRequest) {
    let id = hold(world, request).await;
    world.coordinator.release(&id).await.unwrap();
}

async fn assert_granted_without_a_poll(waiter: PendingAcquire) {
    let start = Instant::now();
    assert!(waiter.await.unwrap().is_ok());
    assert!(ms_since(start) < POLL_MS, "granted after {} ms", ms_since(start));
}

#[tokio::test(start_paused = true)]
async fn a_free_lock_sends_the_same_commands_with_and_without_a_wait() {
    for (mode, slots) in [(HoldMode::Exclusive, 1), (HoldMode::Shared, 1), (HoldMode::Exclusive, 3)]
    {
        let mut sent = Vec::new();
        for wait in [Duration::ZERO, Duration::from_secs(5)] {
            let world = listening_world().await;
            world.set_delays(&[5]);
            take_and_release(&world, AcquireRequest { wait, mode, slots, ..spec(10_000) }).await;
            sleep(Duration::from_millis(50)).await;

            assert_eq!(listeners(&world), 0);
            sent.push(world.nodes[0].with(|state| state.operations.clone()));
        }
        assert_eq!(sent[0], sent[1], "{mode:?} with {slots} slots");
    }
}

#[tokio::test(start_paused = true)]
async fn the_confirmation_wakes_a_waiter_that_has_missed_a_release() {
    let world = listening_world().await;
    let node = &world.nodes[0];
    node.with(|state| state.subscribe_delay = Duration::from_millis(900));
    node.hold_for("a", 300_000);

    // By the confirmation, the waiter's attempts are at least 125 ms apart.
    let waiter = world.start(waiting()).await;
    sleep(Duration::from_millis(894)).await;
    node.delete_lock("a");

    sleep(Duration::from_millis(3)).await;
    assert!(waiter.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_retries_at_once_if_its_channel_was_confirmed_during_its_attempt() {
    let world = listening_world().await;
    let node = &world.nodes[0];
    node.with(|state| state.subscribe_delay = Duration::from_millis(30));
    let _neighbour = start_neighbour(&world).await;

    node.set_delay(40);
    node.hold_for("a", 300_000);
    let sets = node.with(|state| state.sets);
    let waiter = world.start(waiting()).await;
    assert!(node.with(|state| state.sets) > sets, "the attempt has been refused");
    node.delete_lock("a");

    assert_granted_without_a_poll(waiter).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiter_does_not_retry_if_its_channel_was_confirmed_before_it_joined() {
    let world = listening_world().await;
    let node = &world.nodes[0];
    let _neighbour = start_neighbour(&world).await;
    sleep(Duration::from_millis(20)).await;

    node.hold_for("a", 300_000);
    let sets = node.with(|state| state.sets);
    let _waiter = world.start(waiting()).await;
    sleep(Duration::from_millis(20)).await;

    assert_eq!(node.with(|state| state.sets) - sets, 1);
}

#[tokio::test(start_paused = true)]
async fn a_follower_subscribes_and_ignores_a_refusal_from_before_the_confirmation() {
    let world = listening_world().await;
    let node = &world.nodes[0];
    node.set_delay(40);
    node.hold_for("a", 300_000);

    let head = world.start(AcquireRequest { wait: Duration::from_millis(20), ..waiting() }).await;
    node.delete_lock("a");
    assert_eq!(listeners(&world), 0);

    let follower = world.start(waiting()).await;
    assert_eq!(listeners(&world), 1);

    assert!(head.await.unwrap().is_err());
    assert_granted_without_a_poll(follower).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_yields_subscribes_without_an_attempt() {
    let world = listening_world().await;
    let node = &world.nodes[0];
    // A waiter at another proxy has subscribed, and stored a turn request after a minute.
    node.with(|state| {
        let ends_at_ms = Some(NODES_NOW.as_millis() + 4_000);
        state.server.subscribe(1, &[channel_of("a"), PubSubChannel::Waiters]);
        state.server.put("redlockd:turn:1:lock:a", b"redlockd:turn:other.1", ends_at_ms);
        state.server.put("redlockd:turn:other.1", b"60000", ends_at_ms);
    });

    let grants_per_turn = 17;
    for _ in 0..grants_per_turn {
        take_and_release(&world, waiting()).await;
    }
    assert_eq!(listeners(&world), 0);

    let _waiter = world.start(waiting()).await;
    assert_eq!(node.with(|state| state.sets), grants_per_turn);
    assert_eq!(listeners(&world), 1);
}

#[tokio::test(start_paused = true)]
async fn free_locks_do_not_keep_an_idle_channel_open() {
    let world = listening_world().await;
    start_neighbour(&world).await.abort();

    for _ in 0..4 {
        sleep(Duration::from_millis(400)).await;
        take_and_release(&world, waiting()).await;
        world.coordinator.run_maintenance();
    }
    assert_eq!(listeners(&world), 1);

    let _neighbour = start_neighbour(&world).await;
    assert_eq!(listeners(&world), 2, "the first connection was closed");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_is_woken_during_every_attempt_keeps_an_idle_channel_open() {
    let world = listening_world().await;
    let node = &world.nodes[0];
    start_neighbour(&world).await.abort();

    node.set_delay(40);
    node.hold_for("a", 300_000);
    let _waiter = world.start(waiting()).await;
    for release in 0..200 {
        publish(node, release);
        sleep(Duration::from_millis(10)).await;
        world.coordinator.run_maintenance();
    }

    sleep(Duration::from_millis(500)).await;
    assert_eq!(listeners(&world), 1, "the first connection was closed");
}

/// Starts a waiter for the held lock `a`, and lets it reach its slowest polls.
async fn start_sleeping_waiter(world: &TestCluster) -> PendingAcquire {
    world.nodes.iter().for_each(|node| node.hold_for("a", 300_000));
    let waiter = world.start(waiting()).await;
    sleep(Duration::from_secs(10)).await;
    waiter
}

/// Returns the number of acquire operations that all nodes have received.
fn attempts(world: &TestCluster) -> usize {
    world.nodes.iter().map(|node| node.with(|state| state.sets)).sum()
}

/// Cycles through the nodes, from the one that a waiter for `a` asks first.
fn nodes_from_first(world: &TestCluster) -> impl Iterator<Item = &FakeNode> {
    world.nodes.iter().cycle().skip(crc32fast::hash(b"a") as usize % world.nodes.len())
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_release_that_reaches_one_node_early_is_taken_without_a_poll() {
    for (count, quorum) in [(3, 2), (5, 3)] {
        for early in 0..count {
            let world = listening(world(count).await);
            let waiter = start_sleeping_waiter(&world).await;

            for node in world.nodes.iter().cycle().skip(early).take(quorum) {
                assert!(!waiter.is_finished());
                node.delete_lock("a");
                publish(node, 1);
                sleep(Duration::from_millis(60)).await;
            }
            assert!(waiter.is_finished(), "node {early} of {count} was early");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_wake_ups_of_a_minority_after_the_quorum_cause_no_attempt() {
    let world = listening(world(5).await);
    let _waiter = start_sleeping_waiter(&world).await;

    let mut nodes = nodes_from_first(&world);
    nodes.by_ref().take(3).for_each(|node| publish(node, 1));
    sleep(Duration::from_millis(60)).await;

    let before = attempts(&world);
    nodes.take(2).for_each(|node| publish(node, 1));
    sleep(Duration::from_millis(60)).await;
    assert_eq!(attempts(&world), before);
}

#[tokio::test(start_paused = true)]
async fn the_wake_up_of_the_quorum_causes_no_attempt_after_a_refusal_by_one_node() {
    let world = listening(world(3).await);
    let _waiter = start_sleeping_waiter(&world).await;
    // Only the first release after a slow job lets the oldest waiter ask all nodes at once.
    nodes_from_first(&world).take(1).for_each(|node| publish(node, 0));
    sleep(Duration::from_millis(10)).await;

    let round_trip = 40;
    world.set_delays(&[round_trip; 3]);

    let before = attempts(&world);
    for node in nodes_from_first(&world).take(2) {
        publish(node, 1);
        sleep(Duration::from_millis(round_trip / 2)).await;
    }

    // The first node has just refused the retry, and the backoff has not ended.
    sleep(Duration::from_millis(2)).await;
    assert_eq!(attempts(&world) - before, 1);
}

#[tokio::test(start_paused = true)]
async fn the_wake_up_of_a_standby_node_does_not_count_towards_the_quorum() {
    let world = listening(world_with_standbys(3, 2).await);
    let waiter = start_sleeping_waiter(&world).await;

    let (first_node, standby, second_member) = (2, 3, 0);
    for node in [first_node, standby, second_member] {
        assert!(!waiter.is_finished());
        world.nodes[node].delete_lock("a");
        publish(&world.nodes[node], 1);
        sleep(Duration::from_millis(60)).await;
    }
    assert!(waiter.is_finished());
}

/// Only a waiter that has made an attempt may retry after its wait has ended.
#[tokio::test(start_paused = true)]
async fn a_waiter_that_times_out_leaves_a_missed_release_to_the_head() {
    let world = listening_world().await;
    world.nodes[0].hold_for("a", 300_000);
    let head = world.start(waiting()).await;
    // The head retries once it has subscribed, and then sleeps until its next poll.
    sleep(Duration::from_millis(50)).await;
    world.nodes[0].delete_lock("a");

    let brief = AcquireRequest { wait: Duration::from_millis(10), ..waiting() };
    let failure = world.acquire(brief).await.expect_err("the second waiter passed the head");
    assert_matches!(failure, AcquireError::Contended { .. });
    assert!(!head.is_finished());
    assert!(head.await.unwrap().is_ok());
}
