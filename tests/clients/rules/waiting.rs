//! Scenarios for requests that find a lock held.

use super::*;

pub async fn contended_without_a_wait_and_with_one(mut fixture: RuleFixture) {
    let held = fixture.send_rival("a", json!({"wait": LONG_MS}));
    let token = fixture.driver.expect_event(held, "held").await["token"].as_u64().unwrap();

    for (id, wait) in [(1, 0), (2, 1_500)] {
        let started = Instant::now();
        let command = lock_command(id, "a", json!({"wait": wait}));
        let event = fixture.driver.send_and_expect(command, "contended").await;
        assert!(started.elapsed() >= Duration::from_millis(wait), "{event}");
        assert_eq!(event["owner"], "ann");
    }

    fixture.driver.send(&lock_command(3, "a", json!({"wait": LONG_MS})));
    fixture.wait_for_waiters(1).await;
    fixture.driver.release(held, "released").await;
    fixture.assert_acquires(3, token).await;
    fixture.finish().await;
}

/// Checks that a cancelled request leaves the wait queue, so that it cannot delay later waiters.
pub async fn cancelled_waiter_leaves_the_queue(mut fixture: RuleFixture) {
    let held = fixture.rival_holds("a", json!({})).await;
    fixture.driver.send(&lock_command(1, "a", json!({"ttl": LONG_MS, "wait": LONG_MS})));
    fixture.wait_for_waiters(1).await;

    fixture.driver.cancel(1);
    fixture.driver.expect_event(1, "cancelled").await;
    fixture.wait_for_waiters(0).await;

    fixture.driver.release(held, "released").await;
    fixture.assert_free("a", json!({})).await;
    fixture.finish().await;
}

/// A double does not show when a request has arrived. A round with the wrong order is therefore
/// repeated with more time between the requests.
pub async fn waiters_are_served_in_order(mut fixture: RuleFixture) {
    for interval in [100, 500, 2_500] {
        let mut holder = fixture.rival_holds("a", json!({})).await;
        let mut waiters = Vec::new();
        for count in 1..=5 {
            waiters.push(fixture.send_rival("a", json!({"wait": LONG_MS})));
            fixture.wait_for_waiters(count).await;
            tokio::time::sleep(Duration::from_millis(interval)).await;
        }

        let mut served = Vec::new();
        while !waiters.is_empty() {
            fixture.driver.release(holder, "released").await;
            let next = || async {
                waiters.iter().position(|id| fixture.driver.pending_event(*id).is_some())
            };
            holder = waiters.remove(until("the next holder", next).await);
            fixture.driver.expect_event(holder, "held").await;
            served.push(holder);
        }
        fixture.driver.release(holder, "released").await;

        if served.is_sorted() {
            return fixture.finish().await;
        }
    }
    panic!("the waiters were not served in the order of their arrival");
}

pub async fn try_lock_tells_busy_from_unavailable(mut fixture: RuleFixture) {
    let held = fixture.rival_holds("taken", json!({})).await;
    fixture.driver.send_and_expect(lock_command(1, "taken", json!({"try": true})), "busy").await;
    fixture.driver.lock(2, "free", json!({"try": true})).await;
    for id in [2, held] {
        fixture.driver.release(id, "released").await;
    }

    fixture.start_outage().await;
    let command = lock_command(3, "free", json!({"try": true}));
    fixture.driver.send_and_expect(command, "unavailable").await;
    fixture.driver.end().await;
}
