//! Conformance scenarios that need a network: renewal, failures of proxies and nodes, and crashes of
//! the client. Each receives the command that starts the client's `conformance` program.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use redlockd::proto::get_response::State;
use serde_json::json;

use super::fixture::{LONG_MS, ScenarioFixture, TTL, setup_request};
use super::languages::Program;
pub use super::load::*;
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

pub async fn lease_survives_a_drained_proxy(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let token = stage.program.lock(1, "a", json!({"ttl": ttl_ms()})).await;
    assert_eq!(
        stage.servers.first.metric("redlock_fencing_tokens_total").await,
        1.0,
        "the first proxy is asked first"
    );
    let rival = stage.rival("a").await;
    stage.servers.first.process.signal(Signal::SIGTERM);
    stage.assert_held_for(1, &rival, 2 * TTL).await;
    assert_eq!(stage.servers.first.process.wait_for_exit().await.code(), Some(0));
    stage.release_and_finish(1, token, rival).await;
}

/// Checks that the loss is reported `notice` before the lease expires. It must not come earlier,
/// because the nodes could still recover.
pub async fn quorum_loss_is_reported_before_expiry(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let notice = ttl_ms() / 2;
    stage.program.lock(1, "a", json!({"ttl": ttl_ms(), "notice": notice})).await;
    let renewed = Instant::now();
    stage.servers.cluster.nodes[1..].iter_mut().for_each(Redis::kill);
    let left = stage.program.expect_loss(1).await;
    assert!(
        left > 0 && left <= notice && renewed.elapsed() < TTL,
        "{left}, after {:?}",
        renewed.elapsed()
    );
    stage.program.end().await;
}

/// Checks that a release sent within the lease's validity is not reported as `not_held`, even if
/// the proxy processes it after expiry.
pub async fn delayed_release_is_not_reported_as_not_held(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    for id in 1.. {
        let name = format!("a{id}");
        stage.program.lock(id, &name, json!({"ttl": ttl_ms(), "notice": 1})).await;
        [&stage.servers.first, &stage.servers.second]
            .iter()
            .for_each(|proxy| proxy.process.signal(Signal::SIGSTOP));
        let key = || {
            stage
                .servers
                .cluster
                .nodes
                .iter()
                .filter_map(|node| node.pttl(&name))
                .max()
                .unwrap_or_default()
        };
        until("its last second", || async { (key() < 1_000).then_some(()) }).await;
        stage.program.send(&json!({"do": "release", "id": id}));
        until("its end", || async { (key() == 0).then_some(()) }).await;
        [&stage.servers.first, &stage.servers.second]
            .iter()
            .for_each(|proxy| proxy.process.signal(Signal::SIGCONT));
        let event = stage.program.next_event(id).await;
        // On a busy machine the lease can be lost before the release is sent. Retry in that case.
        if event["is"] != "lost" {
            assert!(
                ["released", "unavailable"].contains(&event["is"].as_str().unwrap()),
                "{event}"
            );
            return stage.program.end().await;
        }
    }
}

pub async fn lease_is_renewed_while_the_program_blocks(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let token = stage.program.lock(1, "a", json!({"ttl": ttl_ms()})).await;
    let rival = stage.rival("a").await;
    stage
        .program
        .send_and_expect(json!({"do": "block", "id": 2, "for": 3 * ttl_ms()}), "done")
        .await;
    stage.assert_held_for(1, &rival, Duration::ZERO).await;
    stage.release_and_finish(1, token, rival).await;
}

/// Checks that `at_most_every` blocks other clients for the rest of the period, unless the work
/// failed. After the period, a crashed holder blocks them for at most one TTL.
pub async fn at_most_every_enforces_a_minimum_hold(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.servers.second.client().await;
    let period = 3 * ttl_ms();
    for (id, name) in [(1, "done"), (2, "failed"), (3, "dies")] {
        stage.program.lock(id, name, json!({"ttl": ttl_ms(), "at_most_every": period})).await;
    }
    stage.program.release(1, "released").await;
    stage
        .program
        .send_and_expect(json!({"do": "release", "id": 2, "failed": true}), "released")
        .await;
    contended(&mut other, request_for("done")).await;
    granted(&mut other, request_for("failed")).await;
    let longest = |name: &str| {
        stage.servers.cluster.nodes.iter().filter_map(|node| node.pttl(name)).max().unwrap()
    };
    assert!(longest("dies") > 2 * ttl_ms() as i64, "others would get it within the period");
    until("a lease of one TTL", || async { (longest("dies") <= ttl_ms() as i64).then_some(()) })
        .await;
    assert!(stage.program.valid_for(3).await > 0);
    stage.program.kill();
}

/// Checks that a second proxy can renew and release shared, multi-key and subtree leases.
pub async fn leases_of_every_lock_type_survive_a_proxy_failure(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.servers.second.client().await;
    let kinds = [
        ("read", json!({"shared": true})),
        ("a", json!({"and": ["b"]})),
        ("//w", json!({"subtree": true})),
    ];
    for (id, (name, mut kind)) in (0..).zip(kinds) {
        kind["ttl"] = (TTL.as_millis() as u64).into();
        stage.program.lock(id, name, kind).await;
    }
    stage.servers.first.process.signal(Signal::SIGKILL);
    let killed = Instant::now();
    while killed.elapsed() < 2 * TTL {
        for name in ["read", "a", "b", "//w/7"] {
            contended(&mut other, request_for(name)).await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for id in 0..3 {
        assert!(stage.program.valid_for(id).await > 0);
        stage.program.release(id, "released").await;
    }
    stage.servers.cluster.wait_for_no_keys().await;
    stage.program.end().await;
}

pub async fn reason_is_visible_to_other_clients(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    stage.program.lock(1, "a", json!({"reason": "stocktaking"})).await;
    let mut other = stage.servers.first.client().await;
    let Some(State::Held(held)) = get(&mut other, "a").await.state else { panic!("nobody has it") };
    assert_eq!(held.reason, "stocktaking");
    stage.program.end().await;
}

/// Checks that a period far above `limits.max_ttl` blocks the lock after the holder has crashed.
pub async fn a_long_hold_outlasts_its_holder(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    stage.program.lock(1, "a", json!({"ttl": ttl_ms(), "at_most_every": 23 * 3_600_000})).await;
    tokio::time::sleep(TTL).await;
    assert!((1..=ttl_ms()).contains(&stage.program.valid_for(1).await));
    stage.program.kill();
    let refusal = contended(&mut stage.servers.second.client().await, request_for("a")).await;
    assert!(std_duration(refusal.hold_left) > Duration::from_secs(22 * 3_600));
}

/// Checks that a release reports a loss that no renewal has found yet. A test double signals every
/// loss at once, so only a proxy has this case.
pub async fn a_release_that_finds_the_lock_gone_reports_the_loss(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    for (id, name, is_block) in [(1, "plain", false), (2, "block", true)] {
        stage.program.lock(id, name, json!({"ttl": LONG_MS, "block": is_block})).await;
        stage.servers.delete_keys(name);
        granted(&mut stage.servers.second.client().await, setup_request(name)).await;
        stage.program.release_lost(id).await;
    }
    stage.program.end().await;
}
