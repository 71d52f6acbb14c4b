//! Scenarios for the ways in which a lease changes and ends.

use super::*;

const DAILY_MS: u64 = 23 * 3_600_000;

pub async fn deleted_lease_is_reported_lost(mut fixture: RuleFixture) {
    let token = fixture.driver.lock(1, "a", json!({"ttl": TTL_MS})).await;

    fixture.lose("a").await;
    fixture.driver.expect_loss(1).await;
    fixture.driver.release(1, "not_held").await;

    let next = fixture.send_rival("a", json!({}));
    fixture.assert_acquires(next, token).await;
    fixture.finish().await;
}

/// Checks that a period far above `limits.max_ttl` blocks the lock, unless the work failed.
pub async fn a_daily_job_keeps_a_long_hold(mut fixture: RuleFixture) {
    for (id, name) in [(1, "done"), (2, "failed")] {
        let options = json!({"ttl": TTL_MS, "at_most_every": DAILY_MS, "reason": "daily report"});
        fixture.driver.lock(id, name, options).await;
    }

    fixture.driver.release(1, "released").await;
    fixture.driver.release_after_failure(2).await;
    fixture.assert_free("failed", json!({})).await;

    let refusal =
        fixture.driver.send_and_expect(lock_command(4, "done", json!({})), "contended").await;
    assert_eq!(refusal["reason"], "daily report");
    assert!(
        refusal["hold_left"].as_u64().is_some_and(|left| left.abs_diff(DAILY_MS) < DAILY_MS / 100),
        "{refusal}"
    );

    let too_long = lock_command(5, "yearly", json!({"at_most_every": 40 * DAILY_MS}));
    let rejection = fixture.driver.send_and_expect(too_long, "invalid").await;
    assert_contains(rejection["detail"].as_str().unwrap(), &["limits.max_hold"]);
    fixture.driver.end().await;
}

pub async fn a_short_period_ends(mut fixture: RuleFixture) {
    let sent = Instant::now();
    let period = 2_000;
    fixture.driver.lock(1, "a", json!({"ttl": LONG_MS, "at_most_every": period})).await;
    fixture.driver.release(1, "released").await;

    fixture.assert_free("a", json!({})).await;
    let elapsed = sent.elapsed();
    assert!(elapsed >= Duration::from_millis(period), "the lock was free after {elapsed:?}");
    fixture.finish().await;
}

pub async fn at_most_for_signals_the_holder_and_frees_the_lock(mut fixture: RuleFixture) {
    let sent = Instant::now();
    let options = json!({"ttl": TTL_MS, "notice": TTL_MS / 2, "at_most_for": 2 * TTL_MS});
    let token = fixture.driver.lock(1, "a", options).await;
    let rival = fixture.send_rival("a", json!({"wait": LONG_MS}));

    assert!(fixture.driver.expect_loss(1).await > 0, "the holder has no time to stop");
    assert!(sent.elapsed() > TTL, "the lease was not renewed");
    fixture.assert_acquires(rival, token).await;
    fixture.finish().await;
}

pub async fn close_signals_the_holder_before_the_lock_is_free(mut fixture: RuleFixture) {
    let token = fixture.driver.lock(1, "a", json!({"ttl": TTL_MS, "notice": TTL_MS / 2})).await;
    let rival = fixture.send_rival("a", json!({"wait": LONG_MS}));
    fixture.wait_for_waiters(1).await;

    let closing = Instant::now();
    fixture.driver.send(&json!({"do": "close", "id": 9}));
    fixture.assert_acquires(rival, token).await;
    assert!(fixture.driver.has_lost(&(1..2)), "the lock was freed under running work");
    assert!(closing.elapsed() > TTL / 4, "the holder had no time to stop");
    fixture.driver.expect_event(9, "closed").await;

    // A Python client can be used again. The others refuse the request.
    fixture.driver.send(&lock_command(2, "b", json!({})));
    let event = fixture.driver.next_event(2).await;
    assert!(["held", "invalid", "unavailable"].contains(&event["is"].as_str().unwrap()), "{event}");
    fixture.finish().await;
}

pub async fn the_work_decides_about_its_period_after_close(mut fixture: RuleFixture) {
    let jobs = [(1, "done"), (2, "failed")];
    for (id, name) in jobs {
        fixture.driver.lock(id, name, json!({"ttl": LONG_MS, "at_most_every": DAILY_MS})).await;
    }
    fixture.driver.send_and_expect(json!({"do": "close", "id": 9}), "closed").await;

    for (id, name) in jobs {
        fixture.driver.expect_event(id, "lost").await;
        fixture.assert_taken(name, json!({})).await;
        fixture.driver.send(&json!({"do": "release", "id": id, "failed": name == "failed"}));
        fixture.driver.next_event(id).await;
    }

    fixture.assert_free("failed", json!({})).await;
    fixture.assert_taken("done", json!({})).await;
    fixture.driver.end().await;
}

pub async fn a_downgraded_lease_admits_readers_and_is_renewed(mut fixture: RuleFixture) {
    let token = fixture.driver.lock(1, "a", json!({"ttl": TTL_MS})).await;
    fixture.assert_taken("a", json!({"shared": true})).await;

    fixture.driver.send_and_expect(json!({"do": "downgrade", "id": 1}), "downgraded").await;
    fixture.assert_free("a", json!({"shared": true})).await;

    let writer = fixture.send_rival("a", json!({"wait": LONG_MS}));
    fixture.assert_held_for(1, writer, 2 * TTL).await;

    fixture.driver.release(1, "released").await;
    fixture.assert_acquires(writer, token).await;
    fixture.finish().await;
}

/// Checks that a detached lease stays held, and that only the attached handle renews it.
pub async fn a_lease_can_be_detached_and_attached(mut fixture: RuleFixture) {
    let token = fixture.driver.lock(1, "a", json!({"ttl": 2 * TTL_MS})).await;
    fixture.driver.lock(2, "abandoned", json!({"ttl": TTL_MS})).await;
    let waiter = fixture.send_rival("a", json!({"wait": LONG_MS}));

    let detach = |id: u64| json!({"do": "detach", "id": id});
    let abandoned = fixture.driver.send_and_expect(detach(2), "detached").await;
    let detached = fixture.driver.send_and_expect(detach(1), "detached").await;

    let attach = |id: u64, event: &Value| {
        let lock_id = &event["lock_id"];
        json!({"do": "attach", "id": id, "lock_id": lock_id, "ttl": 2 * TTL_MS})
    };
    let attached = fixture.driver.send_and_expect(attach(3, &detached), "held").await;
    assert_eq!(attached["token"], token);
    fixture.assert_held_for(3, waiter, TTL * 5 / 2).await;

    fixture.assert_free("abandoned", json!({})).await;
    fixture.driver.send_and_expect(attach(4, &abandoned), "not_held").await;

    fixture.driver.release(3, "released").await;
    fixture.assert_acquires(waiter, token).await;
    fixture.finish().await;
}

pub async fn force_release_frees_every_holder_and_period(mut fixture: RuleFixture) {
    assert!(!fixture.driver.force_release(1, "a").await);

    for id in [2, 3] {
        fixture.driver.lock(id, "a", json!({"shared": true, "ttl": LONG_MS})).await;
    }
    assert!(fixture.driver.force_release(4, "a").await);

    fixture.driver.lock(5, "a", json!({"at_most_every": 23 * 3_600_000})).await;
    fixture.driver.release(5, "released").await;
    assert!(fixture.driver.force_release(6, "a").await);

    fixture.driver.lock(7, "a", json!({"ttl": LONG_MS})).await;
    for id in [2, 3] {
        fixture.driver.release_lost(id).await;
    }
    fixture.driver.end().await;
}
