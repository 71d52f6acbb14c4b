//! Tests of the released acquire methods, which the proxy itself does not call.

use redlockd::coordinator::acquire::spec::AcquireFailure;
use tokio::sync::oneshot;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_failure_reaches_the_reply_channel() {
    let world = world(3).await;
    let _held = world.coordinator.acquire(spec(300_000).into()).await.ok().unwrap();

    let (answer, answered) = oneshot::channel();
    world.coordinator.clone().acquire_with_reply(spec(1_000).into(), answer).await;

    let failure = answered.await.unwrap().err().unwrap();
    assert!(matches!(failure, AcquireFailure::Contended { sharers: 0, .. }), "{failure:?}");
}

#[tokio::test(start_paused = true)]
async fn closing_the_reply_channel_ends_the_wait() {
    let world = world(3).await;
    let held = hold(&world, spec(300_000)).await;

    let (answer, answered) = oneshot::channel();
    tokio::spawn(world.coordinator.clone().acquire_with_reply(waiting().into(), answer));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(world.coordinator.waiters(&held.name), 1);

    drop(answered);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(world.coordinator.waiters(&held.name), 0);
}
