//! Scenarios for the ways in which a lease changes and ends.

use super::*;

const DAILY_MS: u64 = 23 * 3_600_000;

pub async fn deleted_lease_is_reported_lost(mut stage: RuleFixture) {
    let token = stage.program.lock(1, "a", json!({"ttl": TTL_MS})).await;
    stage.lose("a").await;
    stage.program.expect_loss(1).await;
    stage.program.release(1, "not_held").await;
    let next = stage.send_rival("a", json!({}));
    stage.assert_acquires(next, token).await;
    stage.finish().await;
}

/// Checks that a period far above `limits.max_ttl` blocks the lock, unless the work failed.
pub async fn a_daily_job_keeps_a_long_hold(mut stage: RuleFixture) {
    for (id, name) in [(1, "done"), (2, "failed")] {
        stage
            .program
            .lock(
                id,
                name,
                json!({"ttl": TTL_MS, "at_most_every": DAILY_MS, "reason": "daily report"}),
            )
            .await;
    }
    stage.program.release(1, "released").await;
    stage
        .program
        .send_and_expect(json!({"do": "release", "id": 2, "failed": true}), "released")
        .await;
    stage.assert_free("failed", json!({})).await;
    let refusal =
        stage.program.send_and_expect(lock_command(4, "done", json!({})), "contended").await;
    assert_eq!(refusal["reason"], "daily report");
    assert!(
        refusal["hold_left"].as_u64().is_some_and(|left| left.abs_diff(DAILY_MS) < DAILY_MS / 100),
        "{refusal}"
    );
    let too_long = lock_command(5, "yearly", json!({"at_most_every": 40 * DAILY_MS}));
    assert_contains(
        stage.program.send_and_expect(too_long, "invalid").await["detail"].as_str().unwrap(),
        &["limits.max_hold"],
    );
    stage.program.end().await;
}

pub async fn a_short_period_ends(mut stage: RuleFixture) {
    let (sent, period) = (Instant::now(), 2_000);
    stage.program.lock(1, "a", json!({"ttl": LONG_MS, "at_most_every": period})).await;
    stage.program.release(1, "released").await;
    stage.assert_free("a", json!({})).await;
    assert!(
        sent.elapsed() >= Duration::from_millis(period),
        "the lock was free after {:?}",
        sent.elapsed()
    );
    stage.finish().await;
}

pub async fn at_most_for_signals_the_holder_and_frees_the_lock(mut stage: RuleFixture) {
    let sent = Instant::now();
    let token = stage
        .program
        .lock(1, "a", json!({"ttl": TTL_MS, "notice": TTL_MS / 2, "at_most_for": 2 * TTL_MS}))
        .await;
    let rival = stage.send_rival("a", json!({"wait": LONG_MS}));
    assert!(stage.program.expect_loss(1).await > 0, "the holder has no time to stop");
    assert!(sent.elapsed() > TTL, "the lease was not renewed");
    stage.assert_acquires(rival, token).await;
    stage.finish().await;
}

pub async fn close_signals_the_holder_before_the_lock_is_free(mut stage: RuleFixture) {
    let token = stage.program.lock(1, "a", json!({"ttl": TTL_MS, "notice": TTL_MS / 2})).await;
    let rival = stage.send_rival("a", json!({"wait": LONG_MS}));
    stage.wait_for_waiters(1).await;
    let closing = Instant::now();
    stage.program.send(&json!({"do": "close", "id": 9}));
    stage.assert_acquires(rival, token).await;
    assert!(stage.program.has_lost(&(1..2)), "the lock was freed under running work");
    assert!(closing.elapsed() > TTL / 4, "the holder had no time to stop");
    stage.program.expect_event(9, "closed").await;
    // A Python client can be used again. The others refuse the request.
    stage.program.send(&lock_command(2, "b", json!({})));
    let event = stage.program.next_event(2).await;
    assert!(["held", "invalid", "unavailable"].contains(&event["is"].as_str().unwrap()), "{event}");
    stage.finish().await;
}

pub async fn the_work_decides_about_its_period_after_close(mut stage: RuleFixture) {
    let jobs = [(1, "done"), (2, "failed")];
    for (id, name) in jobs {
        stage.program.lock(id, name, json!({"ttl": LONG_MS, "at_most_every": DAILY_MS})).await;
    }
    stage.program.send_and_expect(json!({"do": "close", "id": 9}), "closed").await;

    for (id, name) in jobs {
        stage.program.expect_event(id, "lost").await;
        stage.assert_taken(name, json!({})).await;
        stage.program.send(&json!({"do": "release", "id": id, "failed": name == "failed"}));
        stage.program.next_event(id).await;
    }

    stage.assert_free("failed", json!({})).await;
    stage.assert_taken("done", json!({})).await;
    stage.program.end().await;
}

pub async fn a_downgraded_lease_admits_readers_and_is_renewed(mut stage: RuleFixture) {
    let token = stage.program.lock(1, "a", json!({"ttl": TTL_MS})).await;
    stage.assert_taken("a", json!({"shared": true})).await;
    stage.program.send_and_expect(json!({"do": "downgrade", "id": 1}), "downgraded").await;
    stage.assert_free("a", json!({"shared": true})).await;
    let writer = stage.send_rival("a", json!({"wait": LONG_MS}));
    stage.assert_held_for(1, writer, 2 * TTL).await;
    stage.program.release(1, "released").await;
    stage.assert_acquires(writer, token).await;
    stage.finish().await;
}

/// Checks that a detached lease stays held, and that only the attached handle renews it.
pub async fn a_lease_can_be_detached_and_attached(mut stage: RuleFixture) {
    let token = stage.program.lock(1, "a", json!({"ttl": 2 * TTL_MS})).await;
    stage.program.lock(2, "left", json!({"ttl": TTL_MS})).await;
    let waiter = stage.send_rival("a", json!({"wait": LONG_MS}));
    let mut lock_ids = Vec::new();
    for id in [2, 1] {
        lock_ids.push(stage.program.send_and_expect(json!({"do": "detach", "id": id}), "detached").await["lock_id"].clone());
    }
    let attach = |id: u64, index: usize| json!({"do": "attach", "id": id, "lock_id": lock_ids[index], "ttl": 2 * TTL_MS});
    assert_eq!(stage.program.send_and_expect(attach(3, 1), "held").await["token"], token);
    stage.assert_held_for(3, waiter, TTL * 5 / 2).await;
    stage.assert_free("left", json!({})).await;
    stage.program.send_and_expect(attach(4, 0), "not_held").await;
    stage.program.release(3, "released").await;
    stage.assert_acquires(waiter, token).await;
    stage.finish().await;
}
