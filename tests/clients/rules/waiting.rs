//! Scenarios for requests that find a lock held.

use super::*;

pub async fn contended_without_a_wait_and_with_one(mut stage: RuleFixture) {
    let held = stage.send_rival("a", json!({"wait": LONG_MS}));
    let token = stage.program.expect_event(held, "held").await["token"].as_u64().unwrap();
    for (id, wait) in [(1, 0), (2, 1_500)] {
        let began = Instant::now();
        let event = stage
            .program
            .send_and_expect(lock_command(id, "a", json!({"wait": wait})), "contended")
            .await;
        assert!(began.elapsed() >= Duration::from_millis(wait), "{event}");
        assert_eq!(event["owner"], "ann");
    }
    stage.program.send(&lock_command(3, "a", json!({"wait": LONG_MS})));
    stage.wait_for_waiters(1).await;
    stage.program.release(held, "released").await;
    stage.assert_acquires(3, token).await;
    stage.finish().await;
}

/// Checks that a cancelled request leaves the wait queue, so that it cannot delay later waiters.
pub async fn cancelled_waiter_leaves_the_queue(mut stage: RuleFixture) {
    let held = stage.rival_holds("a", json!({})).await;
    stage.program.send(&lock_command(1, "a", json!({"ttl": LONG_MS, "wait": LONG_MS})));
    stage.wait_for_waiters(1).await;
    stage.program.cancel(1);
    stage.program.expect_event(1, "cancelled").await;
    stage.wait_for_waiters(0).await;
    stage.program.release(held, "released").await;
    stage.assert_free("a", json!({})).await;
    stage.finish().await;
}

/// A double does not show when a request has arrived. A round with the wrong order is therefore
/// repeated with more time between the requests.
pub async fn waiters_are_served_in_order(mut stage: RuleFixture) {
    for interval in [100, 500, 2_500] {
        let mut holder = stage.rival_holds("a", json!({})).await;
        let mut waiters = Vec::new();
        for count in 1..=5 {
            waiters.push(stage.send_rival("a", json!({"wait": LONG_MS})));
            stage.wait_for_waiters(count).await;
            tokio::time::sleep(Duration::from_millis(interval)).await;
        }
        let mut served = Vec::new();
        while !waiters.is_empty() {
            stage.program.release(holder, "released").await;
            let next = || async {
                waiters.iter().position(|id| stage.program.pending_event(*id).is_some())
            };
            holder = waiters.remove(until("the next holder", next).await);
            stage.program.expect_event(holder, "held").await;
            served.push(holder);
        }
        stage.program.release(holder, "released").await;
        if served.is_sorted() {
            return stage.finish().await;
        }
    }
    panic!("the waiters were not served in the order of their arrival");
}

pub async fn try_lock_tells_busy_from_unavailable(mut stage: RuleFixture) {
    let held = stage.rival_holds("taken", json!({})).await;
    stage.program.send_and_expect(lock_command(1, "taken", json!({"try": true})), "busy").await;
    stage.program.lock(2, "free", json!({"try": true})).await;
    for id in [2, held] {
        stage.program.release(id, "released").await;
    }
    stage.start_outage().await;
    stage
        .program
        .send_and_expect(lock_command(3, "free", json!({"try": true})), "unavailable")
        .await;
    stage.program.end().await;
}
