//! Conformance scenarios for shared, multi-key and subtree locks, which every client must pass.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use redlockd::proto::{AcquireRequest, get_response::State};
use serde_json::{Value, json};

use super::driver::lock_command;
use super::fixture::{LONG_MS, ScenarioFixture, TTL};
use super::languages::Program;
use crate::support::*;

/// Builds a request for a lease that outlasts the test.
fn long_request(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: millis(LONG_MS), owner: "ann".to_owned(), ..request_for(name) }
}

/// Builds a request that waits, for a lock whose release may not have reached every node yet.
fn waiting_request(name: &str) -> AcquireRequest {
    AcquireRequest { wait: millis(LONG_MS / 2), ..long_request(name) }
}

pub async fn readers_share_and_a_writer_waits_for_all(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let write = |id, wait: u64| lock_command(id, "a", json!({"ttl": LONG_MS, "wait": wait}));
    let read = json!({"ttl": LONG_MS, "shared": true});
    let tokens = [stage.program.lock(1, "a", read.clone()).await, stage.program.lock(2, "a", read).await];
    stage.program.send_and_expect(write(3, 0), "contended").await;
    stage.program.release(1, "released").await;
    stage.program.send_and_expect(write(4, 0), "contended").await;
    stage.program.send(&write(5, LONG_MS));
    stage.wait_for_waiters(1).await;
    stage.program.release(2, "released").await;
    let token = stage.program.expect_event(5, "held").await["token"].as_u64();
    assert!(token > tokens.into_iter().max(), "{token:?} after {tokens:?}");
    stage.program.send_and_expect(lock_command(6, "a", json!({"shared": true})), "contended").await;
    stage.program.release(5, "released").await;
    stage.program.end().await;
    stage.cluster.wait_for_no_keys().await;
}

pub async fn multi_key_acquire_is_all_or_nothing(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    let names = ["stock", "shelf", "truck"];
    let all = |id| lock_command(id, names[0], json!({"and": names[1..], "ttl": LONG_MS}));
    for (id, busy) in (0..).zip(names) {
        let held = granted(&mut other, waiting_request(busy)).await;
        let event = stage.program.send_and_expect(all(id), "contended").await;
        assert_eq!(event["owner"], "ann", "{busy} is in the way: {event}");
        for free in names.into_iter().filter(|name| *name != busy) {
            let free = granted(&mut other, waiting_request(free)).await;
            release(&mut other, &free.lock_id).await;
        }
        release(&mut other, &held.lock_id).await;
    }
    stage.program.send_and_expect(all(3), "held").await;
    for name in names {
        contended(&mut other, request_for(name)).await;
    }
    stage.program.release(3, "released").await;
    stage.cluster.wait_for_no_keys().await;
    stage.program.end().await;
}

pub async fn a_subtree_excludes_what_is_below(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    let tree = json!({"ttl": LONG_MS, "subtree": true});
    stage.program.lock(1, "//w/eu", tree.clone()).await;
    for excluded in ["//w/eu/7", "//w/eu", "//w"] {
        contended(&mut other, request_for(excluded)).await;
    }
    let beside = granted(&mut other, long_request("//w/us")).await;
    stage.program.release(1, "released").await;
    let below = granted(&mut other, waiting_request("//w/eu/7")).await;
    stage.program.send_and_expect(lock_command(2, "//w/eu", tree.clone()), "contended").await;
    release(&mut other, &below.lock_id).await;
    stage.program.lock(3, "//w/eu", tree).await;
    stage.program.release(3, "released").await;
    release(&mut other, &beside.lock_id).await;
    stage.cluster.wait_for_no_keys().await;
    stage.program.end().await;
}

/// Checks that a second proxy can renew and release shared, multi-key and subtree leases.
pub async fn leases_of_every_lock_type_survive_a_proxy_failure(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let mut other = stage.second.client().await;
    let kinds = [("read", json!({"shared": true})), ("a", json!({"and": ["b"]})), ("//w", json!({"subtree": true}))];
    for (id, (name, mut kind)) in (0..).zip(kinds) {
        kind["ttl"] = (TTL.as_millis() as u64).into();
        stage.program.lock(id, name, kind).await;
    }
    stage.first.process.signal(Signal::SIGKILL);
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
    stage.cluster.wait_for_no_keys().await;
    stage.program.end().await;
}

pub async fn reason_is_visible_to_other_clients(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    stage.program.lock(1, "a", json!({"reason": "stocktaking"})).await;
    let mut other = stage.first.client().await;
    let Some(State::Held(held)) = get(&mut other, "a").await.state else { panic!("nobody has it") };
    assert_eq!(held.reason, "stocktaking");
    stage.program.end().await;
}

/// Checks that conflicting options are rejected with a message that names them.
pub async fn invalid_option_combinations_are_rejected(program: Program) {
    let mut stage = ScenarioFixture::start(program).await;
    let wrong: [(&str, Value, [&str; 2]); 8] = [
        ("a", json!({"shared": true, "slots": 2}), ["slots", "shared"]),
        ("a", json!({"and": ["b"], "slots": 2}), ["slots", "names"]),
        ("a", json!({"and": ["a"]}), ["names", "twice"]),
        ("a", json!({"subtree": true}), ["name", "subtree"]),
        ("//a", json!({"shared": true, "subtree": true}), ["subtree", "shared"]),
        ("a", json!({"shared": true, "at_most_every": 1_000}), ["every", "shared"]),
        ("a", json!({"and": ["b"], "at_most_every": 1_000}), ["every", "and"]),
        ("//a", json!({"subtree": true, "at_most_every": 1_000}), ["every", "subtree"]),
    ];
    for (id, (name, kind, words)) in (0..).zip(wrong) {
        let event = stage.program.send_and_expect(lock_command(id, name, kind), "invalid").await;
        let detail = event["detail"].as_str().unwrap().to_lowercase();
        assert!(words.iter().all(|word| detail.contains(word)), "{event}");
    }
    stage.program.end().await;
    stage.cluster.wait_for_no_keys().await;
}
