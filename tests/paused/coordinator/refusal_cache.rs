//! Tests of the refusal that a wait queue keeps for the waiters behind its head
//! (`docs/design/protocol/wait-queues.md`, "Queueing at the proxy").

use super::*;

/// Returns the holder that is reported to a waiter whose wait ends behind the head. The head's
/// first attempt is refused by a grant, which is undone during that attempt if `is_undone`.
async fn reported_holder(is_undone: bool) -> Option<OwnerLabel> {
    let world = world(3).await;
    let owner = OwnerLabel::new("undelivered").unwrap();
    let mut grant = world.acquire(AcquireRequest { owner, ..spec(60_000) }).await.ok();
    assert!(grant.is_some());
    sleep(Duration::from_millis(10)).await;

    // The refusal arrives after 100 ms, and the result of the next attempt after 200 ms.
    world.set_delays(&[100; 3]);
    let _head = world.start(waiting()).await;
    grant.take_if(|_| is_undone);

    let behind = AcquireRequest { wait: Duration::from_millis(145), ..spec(60_000) };
    match world.acquire(behind).await.err() {
        Some(AcquireError::Contended { owner, .. }) => owner,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_not_cached_if_the_lock_was_released_during_the_attempt() {
    assert_eq!(reported_holder(false).await, OwnerLabel::new("undelivered").unwrap());
    assert_eq!(reported_holder(true).await, None);
}
