//! Conformance scenarios for the ways in which a lease starts, changes and ends.

use std::time::{Duration, Instant};

use redlockd::proto::{AcquireRequest, LockMode};
use serde_json::json;

use super::driver::lock_command;
use super::fixture::{LONG_MS, ScenarioFixture, TTL, setup_request};
use super::languages::Program;
use crate::support::*;

const TTL_MS: u64 = TTL.as_millis() as u64;
const DAILY_MS: u64 = 23 * 3_600_000;

/// Checks that a period far above `limits.max_ttl` blocks the lock, also after the holder has died.
pub async fn a_daily_job_keeps_a_long_hold(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    for (id, name) in [(1, "done"), (2, "failed"), (3, "dies")] {
        stage.program.lock(id, name, json!({"ttl": TTL_MS, "at_most_every": DAILY_MS, "reason": "daily report"})).await;
    }
    stage.program.release(1, "released").await;
    stage.program.send_and_expect(json!({"do": "release", "id": 2, "failed": true}), "released").await;
    granted(&mut other, setup_request("failed")).await;
    let refusal = stage.program.send_and_expect(lock_command(4, "done", json!({})), "contended").await;
    assert_eq!(refusal["reason"], "daily report");
    assert!(refusal["hold_left"].as_u64().is_some_and(|left| left.abs_diff(DAILY_MS) < DAILY_MS / 100), "{refusal}");
    let too_long = lock_command(5, "yearly", json!({"at_most_every": 40 * DAILY_MS}));
    assert_contains(stage.program.send_and_expect(too_long, "invalid").await["detail"].as_str().unwrap(), &["limits.max_hold"]);

    tokio::time::sleep(TTL).await;
    assert!((1..=TTL_MS).contains(&stage.program.valid_for(3).await));
    stage.program.kill();
    assert!(std_duration(contended(&mut other, request_for("dies")).await.hold_left) > Duration::from_secs(22 * 3_600));
}

pub async fn try_lock_tells_busy_from_unavailable(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    granted(&mut stage.second.client().await, setup_request("taken")).await;
    stage.program.send_and_expect(lock_command(1, "taken", json!({"try": true})), "busy").await;
    stage.program.lock(2, "free", json!({"try": true})).await;
    stage.program.release(2, "released").await;
    stage.cluster.nodes.iter_mut().for_each(Redis::kill);
    stage.program.send_and_expect(lock_command(3, "free", json!({"try": true})), "unavailable").await;
    stage.program.end().await;
}

pub async fn at_most_for_signals_the_holder_and_frees_the_lock(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let (sent, limit) = (Instant::now(), 2 * TTL);
    let token = stage.program.lock(1, "a", json!({"ttl": TTL_MS, "notice": TTL_MS / 2, "at_most_for": 2 * TTL_MS})).await;
    let rival = stage.rival("a").await;
    assert!(stage.expect_loss(1).await > 0, "the holder has no time to stop");
    assert!(sent.elapsed() > limit - TTL, "the lease was not renewed");
    rival.assert_acquires(&stage.second, token).await;
    stage.program.end().await;
}

pub async fn close_signals_the_holder_before_the_lock_is_free(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let token = stage.program.lock(1, "a", json!({"ttl": TTL_MS, "notice": TTL_MS / 2})).await;
    let rival = stage.rival("a").await;
    stage.program.send(&json!({"do": "close", "id": 9}));
    rival.assert_acquires(&stage.second, token).await;
    assert!(stage.program.has_lost(&(1..2)), "the lock was freed under running work");
    stage.program.expect_event(9, "closed").await;
    stage.program.send(&lock_command(2, "b", json!({})));
    let event = stage.program.next_event(2).await;
    assert!(["invalid", "unavailable"].contains(&event["is"].as_str().unwrap()), "{event}");
    stage.program.end().await;
}

pub async fn a_downgraded_lease_admits_readers_and_is_renewed(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    let token = stage.program.lock(1, "a", json!({"ttl": TTL_MS})).await;
    let reader = AcquireRequest { mode: LockMode::Shared.into(), ..request_for("a") };
    contended(&mut other, reader.clone()).await;
    stage.program.send_and_expect(json!({"do": "downgrade", "id": 1}), "downgraded").await;
    let reader = granted(&mut other, AcquireRequest { wait: millis(LONG_MS), ..reader }).await;
    release(&mut other, &reader.lock_id).await;
    let rival = stage.rival("a").await;
    stage.assert_held_for(1, &rival, 2 * TTL).await;
    stage.release_and_finish(1, token, rival).await;
}

/// Checks that a detached lease stays held, and that only the attached handle renews it.
pub async fn a_lease_can_be_detached_and_attached(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let token = stage.program.lock(1, "a", json!({"ttl": 2 * TTL_MS})).await;
    stage.program.lock(2, "left", json!({"ttl": TTL_MS})).await;
    let rival = stage.rival("a").await;
    let mut lock_ids = Vec::new();
    for id in [2, 1] {
        lock_ids.push(stage.program.send_and_expect(json!({"do": "detach", "id": id}), "detached").await["lock_id"].clone());
    }
    let attach = |id: u64, index: usize| json!({"do": "attach", "id": id, "lock_id": lock_ids[index], "ttl": 2 * TTL_MS});
    assert_eq!(stage.program.send_and_expect(attach(3, 1), "held").await["token"], token);
    tokio::time::sleep(3 * TTL).await;
    assert!(stage.program.valid_for(3).await > 0);
    until("the other lease to expire", || async { stage.holder("left").await.is_none().then_some(()) }).await;
    stage.program.send_and_expect(attach(4, 0), "not_held").await;
    stage.release_and_finish(3, token, rival).await;
}
