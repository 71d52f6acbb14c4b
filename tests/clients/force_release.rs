//! Scenarios for releasing a lock by its name. Rust's driver runs `redlockd revoke --now` for that.

use std::net::SocketAddr;

use redlockd::proto::{AcquireRequest, LockMode};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::driver::ConformanceDriver;
use super::fixture::{LONG_MS, setup_request};
use super::languages::Program;
use crate::support::fault_gate::FaultGate;
use crate::support::*;

pub async fn a_late_force_release_does_not_free_the_next_holder(program: Program) {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let gate = FaultGate::in_front_of(proxy.grpc.port()).await;
    gate.record_requests();
    let mut driver =
        ConformanceDriver::start(program.command, &[format!("http://{}", gate.address)]);
    let mut other = proxy.client().await;

    for _ in 0..2 {
        let reader = AcquireRequest { mode: LockMode::Shared.into(), ..setup_request("a") };
        granted(&mut other, reader).await;
    }
    assert!(driver.force_release(1, "a").await);
    granted(&mut other, AcquireRequest { ttl: millis(LONG_MS), ..request_for("a") }).await;

    let revocations = async || proxy.metric_sum("redlock_requests_total", r#"rpc="Revoke""#).await;
    let sent = revocations().await;
    let _connections = deliver_again(&gate, proxy.grpc).await;
    until("the late copies", async || (revocations().await >= 2.0 * sent).then_some(())).await;

    contended(&mut other, request_for("a")).await;
    driver.end().await;
}

pub async fn force_release_frees_a_name_that_guards_block(program: Program) {
    const GUARD: &str = "blocked:0123456789abcdef0123456789abcdef";
    const DAY_MS: &str = "86400000";
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut driver = ConformanceDriver::start(program.command, &[proxy.url()]);
    for node in &cluster.nodes[1..] {
        node.cli(&["SET", "lock:a", GUARD, "PX", DAY_MS]);
    }

    driver.force_release(1, "a").await;

    granted(&mut proxy.client().await, request_for("a")).await;
    driver.end().await;
}

/// Resends the recorded requests. The returned connections must stay open until they are served.
async fn deliver_again(gate: &FaultGate, proxy: SocketAddr) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for bytes in gate.recorded_requests() {
        let mut connection = TcpStream::connect(proxy).await.unwrap();
        connection.write_all(&bytes).await.unwrap();
        connections.push(connection);
    }
    connections
}
