//! Conformance scenarios for failover between proxies, and for load balancers in front of them.

use std::time::Duration;

use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::{AcquireRequest, LockMode};
use serde_json::json;

use super::balancer::{Balancer, BalancerKind};
use super::driver::lock_command;
use super::fixture::{
    LONG_MS, ScenarioFixture, Servers, TTL, TTL_MS, proxy_behind_gates, setup_request,
};
use super::languages::Program;
use crate::support::fault_gate::FaultGate;
use crate::support::*;

/// Cuts the first proxy off from the nodes while it serves a lease and a wait.
pub async fn a_proxy_without_a_quorum_is_passed_over(program: Program) {
    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let (first, mut gates) = proxy_behind_gates(&cluster).await;
    let (second, mut other_gates) = proxy_behind_gates(&cluster).await;
    let servers = Servers::with_proxies(&program, cluster, first, second).await;
    let mut fixture = ScenarioFixture::with_servers(servers, program);

    // On a busy machine, the first call of a JVM can take a whole TTL.
    fixture.driver.lock(4, "warm-up", json!({"ttl": LONG_MS})).await;
    fixture.driver.release(4, "released").await;

    let servers = &mut fixture.servers;
    let busy = granted(&mut servers.second.client().await, setup_request("busy")).await;
    fixture.driver.send(&lock_command(2, "busy", json!({"wait": LONG_MS})));

    // If its first call timed out, the client has already moved to the second proxy.
    let has_moved = until("a waiter at one proxy", || async {
        let at_first = servers.first.metric("redlock_waiters").await > 0.0;
        let at_second = servers.second.metric("redlock_waiters").await > 0.0;
        (at_first != at_second).then_some(at_second)
    })
    .await;
    if has_moved {
        std::mem::swap(&mut servers.first, &mut servers.second);
        std::mem::swap(&mut gates, &mut other_gates);
    }

    let mut other = servers.second.client().await;
    // The failover needs a new connection, which takes a JVM long on a busy machine.
    let token = fixture.driver.lock(1, "a", json!({"ttl": 2 * TTL_MS})).await;
    let rival = fixture.rival("a").await;

    gates.iter().for_each(FaultGate::refuse);
    fixture.assert_held_for(1, 2 * TTL, &rival, 4 * TTL).await;
    fixture.driver.lock(3, "new", json!({})).await;
    release(&mut other, &busy.lock_id).await;
    fixture.driver.expect_event(2, "held").await;

    for id in [2, 3] {
        fixture.driver.release(id, "released").await;
    }
    fixture.release_and_finish(1, token, rival).await;
}

/// Waits for longer than one request may take, and than the timeouts of a load balancer.
pub async fn a_long_wait_keeps_its_place(program: Program) {
    // The client leaves the queue between its requests of 10 s, so the release falls within one.
    let wait = Duration::from_secs(if program.balancer.is_some() { 65 } else { 25 });
    let mut fixture = ScenarioFixture::start(program).await;
    let mut other = fixture.servers.first.client().await;

    let held = granted(&mut other, setup_request("a")).await;
    fixture.driver.send(&lock_command(1, "a", json!({"wait": LONG_MS})));
    fixture.servers.wait_for_waiters(1).await;

    // A client starts with a short request, to find a proxy that has a quorum.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut client = other.clone();
    let request = AcquireRequest { wait: millis(LONG_MS), ..request_for("a") };
    let later = tokio::spawn(async move { granted(&mut client, request).await });
    fixture.servers.wait_for_waiters(2).await;

    tokio::time::sleep(wait - Duration::from_secs(3)).await;
    fixture.servers.wait_for_waiters(2).await;

    release(&mut other, &held.lock_id).await;
    let first = fixture.driver.expect_event(1, "held").await["token"].as_u64().unwrap();
    fixture.driver.release(1, "released").await;
    assert!(token(&later.await.unwrap()) > first, "the later waiter came first");
    fixture.driver.end().await;
}

/// A reader holds a lock for longer than the first request of a waiting writer, which lasts 1.5 s.
pub async fn a_writer_blocks_later_readers_between_its_requests(program: Program) {
    let mut fixture = ScenarioFixture::start(program).await;
    let mut other = fixture.servers.first.client().await;
    let read = AcquireRequest { mode: LockMode::Shared.into(), ..setup_request("a") };

    // On a busy machine, the first call of a JVM can take a whole TTL.
    fixture.driver.lock(2, "warm-up", json!({"ttl": LONG_MS})).await;
    fixture.driver.release(2, "released").await;

    let earlier = granted(&mut other, read.clone()).await;
    fixture.driver.send(&lock_command(1, "a", json!({"wait": LONG_MS})));
    let waiters = || fixture.servers.metric_total("redlock_waiters");
    until("the writer", || async { (waiters().await > 0.0).then_some(()) }).await;

    // A reader can pass until the writer's first attempt has reached the nodes.
    let probe = AcquireRequest { wait: None, ..read.clone() };
    while let Outcome::Granted(passed) = acquire(&mut other, probe.clone()).await {
        release(&mut other, &passed.lock_id).await;
    }

    let mut client = other.clone();
    let later = tokio::spawn(async move { granted(&mut client, read).await });
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!later.is_finished(), "a later reader has passed the writer");

    release(&mut other, &earlier.lock_id).await;
    let written = fixture.driver.expect_event(1, "held").await["token"].as_u64().unwrap();
    fixture.driver.release(1, "released").await;
    assert!(token(&later.await.unwrap()) > written);
    fixture.driver.end().await;
}

/// Cancels a wait, holds a lease and crashes, through one address that balances over both proxies.
async fn works_behind(kind: BalancerKind, program: Program) {
    if !kind.is_installed() {
        return;
    }

    let Deployment { cluster, proxy: first } = Deployment::nodes(3).patient().start().await;
    let second = cluster.proxy().start().await;
    let balancer = Balancer::start(kind, program.uses_grpc, &[&[&first, &second]]).await;
    let servers = Servers { cluster, first, second, balancer: Some(balancer) };
    let mut fixture = ScenarioFixture::with_servers(servers, program);
    let mut other = fixture.servers.second.client().await;

    let held = granted(&mut other, setup_request("a")).await;
    fixture.driver.send(&lock_command(1, "a", json!({"ttl": LONG_MS, "wait": LONG_MS})));
    let waiters = || fixture.servers.metric_total("redlock_waiters");
    until("the waiter", || async { (waiters().await > 0.0).then_some(()) }).await;

    fixture.driver.cancel(1);
    fixture.driver.expect_event(1, "cancelled").await;
    release(&mut other, &held.lock_id).await;
    fixture.servers.cluster.wait_for_no_keys().await;

    let token = fixture.driver.lock(2, "a", json!({"ttl": TTL_MS, "wait": LONG_MS})).await;
    let rival = fixture.rival("a").await;
    fixture.assert_held_for(2, TTL, &rival, TTL).await;
    fixture.driver.release(2, "released").await;
    rival.assert_acquires(&fixture.servers.second, token).await;

    // The load balancer must not turn a lost connection into a release.
    fixture.driver.lock(3, "b", json!({"ttl": LONG_MS, "wait": LONG_MS})).await;
    fixture.driver.kill();
    let sessions = || fixture.servers.metric_total("redlock_sessions");
    until("the sessions to end", || async { (sessions().await == 0.0).then_some(()) }).await;
    contended(&mut other, AcquireRequest { wait: seconds(1), ..request_for("b") }).await;
}

pub async fn works_behind_nginx(program: Program) {
    works_behind(BalancerKind::Nginx, program).await;
}

pub async fn works_behind_haproxy(program: Program) {
    works_behind(BalancerKind::Haproxy, program).await;
}
