//! Conformance scenarios that every client must pass. Each receives the command that starts the
//! client's `conformance` program.

use std::ops::Range;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use redlockd::proto::AcquireRequest;
use redlockd::proto::acquire_response::Outcome;
use serde_json::json;

use super::fixture::{LONG_MS, ScenarioFixture, TTL, setup_request};
use super::languages::Program;
pub use super::lock_types::*;
pub use super::ownership::*;
pub use super::routing::*;
use crate::support::*;

fn ttl_ms() -> u64 {
    TTL.as_millis() as u64
}

pub async fn held_for_five_ttls(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let token = stage.program.lock(1, "a", json!({"ttl": ttl_ms(), "owner": "ann"})).await;
    let rival = stage.rival("a").await;
    stage.assert_held_for(1, &rival, 5 * TTL).await;
    assert_eq!(stage.holder("a").await, Some(("ann".to_owned(), Some(token))));
    stage.release_and_finish(1, token, rival).await;
}

/// Sends a signal to the proxy that granted a lease, and asserts that the lease survives.
async fn assert_lease_survives_signal(program: Program, signal: Signal) {
    let mut stage = ScenarioFixture::start(program).await;
    let token = stage.program.lock(1, "a", json!({"ttl": ttl_ms()})).await;
    assert_eq!(stage.first.metric("redlock_fencing_tokens_total").await, 1.0, "the first proxy is asked first");
    let rival = stage.rival("a").await;
    stage.first.process.signal(signal);
    stage.assert_held_for(1, &rival, 2 * TTL).await;
    if signal == Signal::SIGTERM {
        assert_eq!(stage.first.process.wait_for_exit().await.code(), Some(0));
    }
    stage.release_and_finish(1, token, rival).await;
}

pub async fn lease_survives_a_killed_proxy(program: Program) {
    assert_lease_survives_signal(program, Signal::SIGKILL).await;
}

pub async fn lease_survives_a_suspended_proxy(program: Program) {
    assert_lease_survives_signal(program, Signal::SIGSTOP).await;
}

pub async fn lease_survives_a_drained_proxy(program: Program) {
    assert_lease_survives_signal(program, Signal::SIGTERM).await;
}

/// Checks that the loss is reported `notice` before the lease expires. It must not come earlier,
/// because the nodes could still recover.
pub async fn quorum_loss_is_reported_before_expiry(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let notice = ttl_ms() / 2;
    stage.program.lock(1, "a", json!({"ttl": ttl_ms(), "notice": notice})).await;
    let renewed = Instant::now();
    stage.cluster.nodes[1..].iter_mut().for_each(Redis::kill);
    let left = stage.expect_loss(1).await;
    assert!(left > 0 && left <= notice && renewed.elapsed() < TTL, "{left}, after {:?}", renewed.elapsed());
    stage.program.end().await;
}

/// Checks that the next renewal detects deleted keys, well before the lease would have expired.
pub async fn deleted_lease_is_reported_lost(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let before = stage.program.lock(1, "a", json!({"ttl": ttl_ms()})).await;
    stage.delete_keys("a");
    stage.expect_loss(1).await;
    stage.program.release(1, "not_held").await;
    let next = granted(&mut stage.second.client().await, request_for("a")).await;
    assert!(token(&next) > before);
    stage.program.end().await;
}

/// Checks that a release sent within the lease's validity is not reported as `not_held`, even if
/// the proxy processes it after expiry.
pub async fn delayed_release_is_not_reported_as_not_held(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    for id in 1.. {
        let name = format!("a{id}");
        stage.program.lock(id, &name, json!({"ttl": ttl_ms(), "notice": 1})).await;
        [&stage.first, &stage.second].iter().for_each(|proxy| proxy.process.signal(Signal::SIGSTOP));
        let key = || stage.cluster.nodes.iter().filter_map(|node| node.pttl(&name)).max().unwrap_or_default();
        until("its last second", || async { (key() < 1_000).then_some(()) }).await;
        stage.program.send(&json!({"do": "release", "id": id}));
        until("its end", || async { (key() == 0).then_some(()) }).await;
        [&stage.first, &stage.second].iter().for_each(|proxy| proxy.process.signal(Signal::SIGCONT));
        let event = stage.program.next_event(id).await;
        // On a busy machine the lease can be lost before the release is sent. Retry in that case.
        if event["is"] != "lost" {
            assert!(["released", "unavailable"].contains(&event["is"].as_str().unwrap()), "{event}");
            return stage.program.end().await;
        }
    }
}

pub async fn contended_without_a_wait_and_with_one(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    let held = granted(&mut other, AcquireRequest { owner: "ann".to_owned(), ..setup_request("a") }).await;
    for (id, wait) in [(1, 0), (2, 1_500)] {
        let began = Instant::now();
        let event =
            stage.program.send_and_expect(json!({"do": "lock", "id": id, "name": "a", "wait": wait}), "contended").await;
        assert!(began.elapsed() >= Duration::from_millis(wait), "{event}");
        assert_eq!(event["owner"], "ann");
    }
    stage.program.send(&json!({"do": "lock", "id": 3, "name": "a", "wait": LONG_MS}));
    stage.wait_for_waiters(1).await;
    release(&mut other, &held.lock_id).await;
    let next = stage.program.expect_event(3, "held").await["token"].as_u64().unwrap();
    assert!(next > token(&held));
    stage.program.end().await;
    stage.cluster.wait_for_no_keys().await;
}

/// Checks that a cancelled request leaves the wait queue, so that it cannot delay later waiters.
pub async fn cancelled_waiter_leaves_the_queue(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    let held = granted(&mut other, setup_request("a")).await;
    stage.program.send(&json!({"do": "lock", "id": 1, "name": "a", "ttl": LONG_MS, "wait": LONG_MS}));
    stage.wait_for_waiters(1).await;
    stage.cancel(1);
    stage.program.expect_event(1, "cancelled").await;
    stage.wait_for_waiters(0).await;
    release(&mut other, &held.lock_id).await;
    stage.cluster.wait_for_no_keys().await;
    stage.program.end().await;
}

pub async fn lease_is_renewed_while_the_program_blocks(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let token = stage.program.lock(1, "a", json!({"ttl": ttl_ms()})).await;
    let rival = stage.rival("a").await;
    stage.program.send_and_expect(json!({"do": "block", "id": 2, "for": 3 * ttl_ms()}), "done").await;
    stage.assert_held_for(1, &rival, Duration::ZERO).await;
    stage.release_and_finish(1, token, rival).await;
}

/// Checks that a client can keep a thousand leases. A busy machine may not renew them all within a
/// third of the TTL, so a reported loss causes a retry with a longer TTL.
pub async fn a_thousand_leases(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    for (round, ttl) in [2 * TTL, 6 * TTL, 18 * TTL].into_iter().enumerate() {
        let first = 1_000 * round as u64;
        if holds_all_leases(&mut stage, first..first + 1_000, ttl).await {
            stage.cluster.wait_for_no_keys().await;
            return stage.program.end().await;
        }
    }
    panic!("a thousand leases are too many for it");
}

/// Acquires a lease for each ID in `all`, holds them for two TTLs and releases them. Returns
/// `false` if any was lost.
async fn holds_all_leases(stage: &mut ScenarioFixture, all: Range<u64>, ttl: Duration) -> bool {
    for id in all.clone() {
        // With many concurrent requests, some may have to wait for capacity.
        let ttl = ttl.as_millis() as u64;
        stage.program.send(&json!({"do": "lock", "id": id, "name": format!("a{id}"), "ttl": ttl, "wait": LONG_MS}));
    }
    for id in all.clone() {
        stage.program.expect_event(id, "held").await;
    }
    let held = Instant::now();
    while held.elapsed() < 2 * ttl && !stage.program.has_lost(&all) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut other = stage.second.client().await;
    let mut are_alone = true;
    for id in all.clone().step_by(50) {
        are_alone &= matches!(acquire(&mut other, request_for(&format!("a{id}"))).await, Outcome::Contended(_));
    }
    let mut is_lost = false;
    let ids: Vec<u64> = all.collect();
    // Release in chunks, because a client waits at most 10 s for a release.
    for some in ids.chunks(50) {
        some.iter().for_each(|id| stage.program.send(&json!({"do": "release", "id": id})));
        for id in some {
            let event = stage.program.next_event(*id).await;
            is_lost |= event["is"] != "released";
            assert_ne!(event["is"], "not_held", "the loss was not reported before the release: {event}");
        }
    }
    assert!(are_alone || is_lost, "two clients hold the same lock, and no loss was reported");
    !is_lost
}

/// Checks that `at_most_every` blocks other clients for the rest of the period, unless the work
/// failed. After the period, a crashed holder blocks them for at most one TTL.
pub async fn at_most_every_enforces_a_minimum_hold(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    let period = 3 * ttl_ms();
    for (id, name) in [(1, "done"), (2, "failed"), (3, "dies")] {
        stage.program.lock(id, name, json!({"ttl": ttl_ms(), "at_most_every": period})).await;
    }
    stage.program.release(1, "released").await;
    stage.program.send_and_expect(json!({"do": "release", "id": 2, "failed": true}), "released").await;
    contended(&mut other, request_for("done")).await;
    granted(&mut other, request_for("failed")).await;
    let longest = |name: &str| stage.cluster.nodes.iter().filter_map(|node| node.pttl(name)).max().unwrap();
    assert!(longest("dies") > 2 * ttl_ms() as i64, "others would get it within the period");
    until("a lease of one TTL", || async { (longest("dies") <= ttl_ms() as i64).then_some(()) }).await;
    assert!(stage.program.valid_for(3).await > 0);
    stage.program.kill();
}

pub async fn one_leader_at_a_time(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let lead = |id: u64| json!({"do": "lead", "id": id, "name": "a", "ttl": ttl_ms()});
    let first = stage.program.send_and_expect(lead(1), "leads").await["token"].as_u64();
    stage.program.send(&lead(2));
    stage.wait_for_waiters(1).await;
    let leader = json!({"do": "leader", "id": 3, "name": "a"});
    let event = stage.program.send_and_expect(leader.clone(), "leader").await;
    assert_eq!(event["owner"].as_str(), stage.holder("a").await.as_ref().map(|(owner, _)| owner.as_str()));
    resign(&mut stage, 1).await;
    let second = stage.program.expect_event(2, "leads").await["token"].as_u64();
    stage.delete_keys("a");
    stage.program.expect_event(2, "follows").await;
    let third = stage.program.expect_event(2, "leads").await["token"].as_u64();
    assert!(first.is_some() && first < second && second < third, "{first:?}, {second:?}, {third:?}");
    resign(&mut stage, 2).await;
    stage.cluster.wait_for_no_keys().await;
    assert!(stage.program.send_and_expect(leader, "leader").await["owner"].is_null());
    stage.program.end().await;
}

async fn resign(stage: &mut ScenarioFixture, id: u64) {
    stage.cancel(id);
    stage.program.expect_event(id, "follows").await;
    stage.program.expect_event(id, "cancelled").await;
}
