//! Scenarios for addresses without a scheme, and for hostnames whose last address is outdated.

use std::time::Duration;

use serde_json::json;

use super::driver::{ConformanceDriver, lock_command};
use super::fixture::LONG_MS;
use super::languages::Program;
use crate::support::certificates::Certificates;
use crate::support::fault_gate::FaultGate;
use crate::support::resolver::FakeResolver;
use crate::support::*;

/// A proxy behind a gate, and a program in which every hostname resolves to the gate's IP address.
struct NamedProxy {
    deployment: Deployment,
    gate: FaultGate,
    resolver: FakeResolver,
    /// The gate's hostname and port.
    address: String,
}

impl NamedProxy {
    async fn start(program: &mut Program) -> Self {
        let deployment = Deployment::nodes(1).patient().start().await;
        let gate = FaultGate::in_front_of(deployment.proxy.grpc.port()).await;
        let resolver = FakeResolver::new();
        resolver.set_address("127.0.0.1");

        // Go's own resolver would bypass the preloaded one.
        program.command.envs(resolver.environment()).env("GODEBUG", "netdns=cgo");
        let address = format!("proxy.test:{}", gate.address.port());
        Self { deployment, gate, resolver, address }
    }
}

/// Gives the program a bearer token, whose file lasts as long as the result.
fn add_token(program: &mut Program) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "rlt_secret").unwrap();
    program.command.env("REDLOCKD_TOKEN_FILE", file.path());
    file
}

async fn lock_and_release(driver: &mut ConformanceDriver, id: u64) {
    driver.lock(id, "a", json!({"wait": LONG_MS})).await;
    driver.release(id, "released").await;
}

pub async fn a_ca_file_makes_a_bare_address_https(mut program: Program) {
    let files = Certificates::new();
    let [cert, key] = [&files.cert, &files.key].map(|path| path.to_str().unwrap());
    let only_tls = ["--tls-cert-file", cert, "--tls-key-file", key];
    let deployment = Deployment::nodes(1).patient().flags(&only_tls).start().await;
    let _token = add_token(&mut program);
    program.command.env("REDLOCKD_CA_FILE", &files.ca);

    let mut driver =
        ConformanceDriver::start(program.command, &[deployment.proxy.grpc.to_string()]);
    lock_and_release(&mut driver, 1).await;
    driver.end().await;
}

pub async fn a_token_is_sent_in_plaintext_only_to_loopback_or_with_a_scheme(mut program: Program) {
    let named = NamedProxy::start(&mut program).await;
    let _token = add_token(&mut program);
    let explicit = format!("http://{}", named.address);

    let mut driver = ConformanceDriver::start(&mut program.command, &[named.address]);
    let refusal = driver.send_and_expect(lock_command(1, "a", json!({})), "invalid").await;
    assert_contains(refusal["detail"].as_str().unwrap(), &["https://", &explicit]);
    driver.end().await;
    assert_eq!(named.gate.accepted(), 0);

    for address in [explicit, named.gate.address.to_string()] {
        let mut driver = ConformanceDriver::start(&mut program.command, &[address]);
        lock_and_release(&mut driver, 1).await;
        driver.end().await;
    }
}

pub async fn an_earlier_dns_answer_leads_only_to_the_same_cluster(mut program: Program) {
    /// A duration of lookups for which no client waits.
    const SLOW_LOOKUP: Duration = Duration::from_millis(300);
    let named = NamedProxy::start(&mut program).await;
    let other = Deployment::nodes(1).patient().start().await;
    let mut driver = ConformanceDriver::start(program.command, &[named.address]);
    lock_and_release(&mut driver, 1).await;

    named.resolver.fail();
    named.gate.redirect_to(other.proxy.grpc.port());
    let refusal = driver.send_and_expect(lock_command(2, "a", json!({})), "unavailable").await;
    assert_contains(refusal["detail"].as_str().unwrap(), &["another cluster ID"]);
    assert_eq!(other.cluster.nodes[0].lock_set_count(), 0);

    // The refusal has not cost the client its DNS answer.
    named.gate.redirect_to(named.deployment.proxy.grpc.port());
    lock_and_release(&mut driver, 3).await;

    // DNS confirms the address, so the other cluster has replaced the first.
    named.resolver.set_delay(SLOW_LOOKUP);
    named.resolver.set_address("127.0.0.1");
    named.gate.redirect_to(other.proxy.grpc.port());
    driver.lock(4, "a", json!({"wait": LONG_MS})).await;
    contended(&mut other.proxy.client().await, request_for("a")).await;
    driver.end().await;
}
