//! Conformance scenarios that need a network: renewal, failures of proxies and nodes, and crashes
//! of the client. Each receives the command that starts the client's `conformance` program.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use redlockd::proto::get_response::State;
use serde_json::json;

pub use super::addresses::*;
use super::fixture::{LONG_MS, ScenarioFixture, TTL, TTL_MS, setup_request};
pub use super::force_release::*;
use super::languages::Program;
pub use super::load::*;
pub use super::resent_acquire::an_acquire_that_a_gateway_resends_gets_the_lock;
pub use super::routing::*;
use crate::support::*;

pub async fn held_for_five_ttls(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    let token = fixture.driver.lock(1, "a", json!({"ttl": TTL_MS, "owner": "ann"})).await;
    let rival = fixture.rival("a").await;

    fixture.assert_held_for(1, TTL, &rival, 5 * TTL).await;
    assert_eq!(fixture.holder("a").await, Some(("ann".to_owned(), token)));
    fixture.release_and_finish(1, token, rival).await;
}

pub async fn lease_survives_a_drained_proxy(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    let token = fixture.driver.lock(1, "a", json!({"ttl": TTL_MS})).await;
    let tokens_issued = fixture.servers.first.metric("redlock_fencing_tokens_total").await;
    assert_eq!(tokens_issued, 1.0, "the first proxy is asked first");
    let rival = fixture.rival("a").await;

    fixture.servers.first.process.signal(Signal::SIGTERM);
    fixture.assert_held_for(1, TTL, &rival, 2 * TTL).await;
    assert_eq!(fixture.servers.first.process.wait_for_exit().await.code(), Some(0));
    fixture.release_and_finish(1, token, rival).await;
}

/// Checks that the loss is reported `notice` before the lease expires. It must not come earlier,
/// because the nodes could still recover.
pub async fn quorum_loss_is_reported_before_expiry(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    let notice = TTL_MS / 2;
    fixture.driver.lock(1, "a", json!({"ttl": TTL_MS, "notice": notice})).await;
    let renewed = Instant::now();

    fixture.servers.cluster.nodes[1..].iter_mut().for_each(Redis::kill);
    let left = fixture.driver.expect_loss(1).await;
    let elapsed = renewed.elapsed();

    assert!((1..=notice).contains(&left), "{left} ms left after {elapsed:?}");
    assert!(elapsed < TTL, "{left} ms left after {elapsed:?}");
    fixture.driver.end().await;
}

/// Checks that a release sent within the lease's validity is not reported as `not_held`, even if
/// the proxy processes it after expiry.
pub async fn delayed_release_is_not_reported_as_not_held(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    for id in 1.. {
        let name = format!("a{id}");
        fixture.driver.lock(id, &name, json!({"ttl": TTL_MS, "notice": 1})).await;

        fixture.servers.signal_proxies(Signal::SIGSTOP);
        let left_ms = || fixture.servers.longest_pttl(&name).unwrap_or_default();
        until("its last second", || async { (left_ms() < 1_000).then_some(()) }).await;
        fixture.driver.send(&json!({"do": "release", "id": id}));
        until("its end", || async { (left_ms() == 0).then_some(()) }).await;
        fixture.servers.signal_proxies(Signal::SIGCONT);

        let event = fixture.driver.next_event(id).await;
        // On a busy machine the lease can be lost before the release is sent. Retry in that case.
        if event["is"] != "lost" {
            assert!(
                ["released", "unavailable"].contains(&event["is"].as_str().unwrap()),
                "{event}"
            );
            return fixture.driver.end().await;
        }
    }
}

pub async fn lease_is_renewed_while_the_program_blocks(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    let token = fixture.driver.lock(1, "a", json!({"ttl": TTL_MS})).await;
    let rival = fixture.rival("a").await;

    let block = json!({"do": "block", "id": 2, "for": 3 * TTL_MS});
    fixture.driver.send_and_expect(block, "done").await;

    fixture.assert_held_for(1, TTL, &rival, Duration::ZERO).await;
    fixture.release_and_finish(1, token, rival).await;
}

/// Checks that `at_most_every` blocks other clients for the rest of the period, unless the work
/// failed. After the period, a crashed holder blocks them for at most one TTL.
pub async fn at_most_every_enforces_a_minimum_hold(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    let mut other = fixture.servers.second.client().await;
    let period = 3 * TTL_MS;
    for (id, name) in [(1, "done"), (2, "failed"), (3, "dies")] {
        fixture.driver.lock(id, name, json!({"ttl": TTL_MS, "at_most_every": period})).await;
    }

    fixture.driver.release(1, "released").await;
    fixture.driver.release_after_failure(2).await;
    contended(&mut other, request_for("done")).await;
    granted(&mut other, request_for("failed")).await;

    let left_ms = || fixture.servers.longest_pttl("dies").unwrap();
    assert!(left_ms() > 2 * TTL_MS as i64, "others would get it within the period");
    until("a lease of one TTL", || async { (left_ms() <= TTL_MS as i64).then_some(()) }).await;
    assert!(fixture.driver.valid_for(3).await > 0);
    fixture.driver.kill();
}

/// Checks that a second proxy can renew and release shared, multi-key and subtree leases.
pub async fn leases_of_every_lock_type_survive_a_proxy_failure(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    let mut other = fixture.servers.second.client().await;

    let kinds = [
        ("read", json!({"shared": true})),
        ("a", json!({"and": ["b"]})),
        ("//w", json!({"subtree": true})),
    ];
    for (id, (name, mut kind)) in (0..).zip(kinds) {
        kind["ttl"] = TTL_MS.into();
        fixture.driver.lock(id, name, kind).await;
    }

    fixture.servers.first.process.signal(Signal::SIGKILL);
    let killed = Instant::now();
    while killed.elapsed() < 2 * TTL {
        for name in ["read", "a", "b", "//w/7"] {
            contended(&mut other, request_for(name)).await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    for id in 0..3 {
        assert!(fixture.driver.valid_for(id).await > 0);
        fixture.driver.release(id, "released").await;
    }
    fixture.servers.cluster.wait_for_no_keys().await;
    fixture.driver.end().await;
}

pub async fn reason_is_visible_to_other_clients(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    fixture.driver.lock(1, "a", json!({"reason": "stocktaking"})).await;

    let mut other = fixture.servers.first.client().await;
    let Some(State::Held(held)) = get(&mut other, "a").await.state else { panic!("not held") };
    assert_eq!(held.reason, "stocktaking");
    fixture.driver.end().await;
}

/// Checks that a period far above `limits.max_ttl` blocks the lock after the holder has crashed.
pub async fn a_long_hold_outlasts_its_holder(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    fixture.driver.lock(1, "a", json!({"ttl": TTL_MS, "at_most_every": 23 * 3_600_000})).await;
    tokio::time::sleep(TTL).await;
    assert!((1..=TTL_MS).contains(&fixture.driver.valid_for(1).await));

    fixture.driver.kill();
    let refusal = contended(&mut fixture.servers.second.client().await, request_for("a")).await;
    assert!(std_duration(refusal.hold_left) > Duration::from_hours(22));
}

/// Checks that a release reports a loss that no renewal has found yet. A test double signals every
/// loss at once, so only a proxy has this case.
pub async fn a_release_that_finds_the_lock_gone_reports_the_loss(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    for (id, name, is_block) in [(1, "plain", false), (2, "block", true)] {
        fixture.driver.lock(id, name, json!({"ttl": LONG_MS, "block": is_block})).await;
        fixture.servers.delete_keys(name);

        granted(&mut fixture.servers.second.client().await, setup_request(name)).await;
        fixture.driver.release_lost(id).await;
    }
    fixture.driver.end().await;
}
