//! Tests restarts and outages of proxies behind one address. `make prove-haproxy` is the long form.

use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::join_all;
use nix::sys::signal::Signal;
use redlockd::proto::lock_service_client::LockServiceClient;
use serde_json::json;
use tokio::time::sleep;

use crate::balancer::{Balancer, BalancerKind};
use crate::driver::{ConformanceDriver, lock_command};
use crate::fixture::{LONG_MS, proxy_behind_gates, setup_request};
use crate::languages::{self, Driver::Conformance, Program};
use crate::support::fault_gate::FaultGate;
use crate::support::*;

/// The default TTL of every client.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// A time in which the load balancer detects that a proxy is ready.
const READINESS_DELAY: Duration = Duration::from_secs(2);

/// The IDs of each library's leases. With several, it renews them in batches.
const LEASES: std::ops::Range<u64> = 1..4;

/// Returns the name and the driver of each library whose toolchain is installed.
async fn libraries() -> Vec<(&'static str, Program)> {
    let all = [
        ("python", languages::python(Conformance).await),
        ("node", languages::node(Conformance).await),
        ("go", languages::go(Conformance).await),
        ("java", languages::java(Conformance).await),
        ("rust", languages::rust(Conformance).await),
    ];
    all.into_iter().filter_map(|(name, program)| Some((name, program?))).collect()
}

/// The libraries and a `redlockd run`, which hold their leases throughout a test.
struct Holders {
    libraries: Vec<(&'static str, ConformanceDriver)>,
    command: Process,
    next_id: u64,
}

impl Holders {
    async fn start(urls: &[String], ttl: Duration) -> Self {
        let mut drivers = Vec::new();
        for (name, program) in libraries().await {
            let mut driver = ConformanceDriver::start(program.command, urls);
            for id in LEASES {
                let options = json!({"ttl": ttl.as_millis(), "wait": LONG_MS});
                driver.lock(id, &format!("{name}/{id}"), options).await;
            }
            drivers.push((name, driver));
        }

        let started = tempfile::NamedTempFile::new().unwrap();
        let mut run = redlockd();
        run.args(["run", "--server", &urls[0], &format!("--ttl={}s", ttl.as_secs()), "command"]);
        run.args(["--", "sh", "-c", "echo > $0; cat"]).arg(started.path());
        let command = Process::spawn(run.stdin(Stdio::piped()));
        until("the command", async || std::fs::read(started.path()).unwrap().pop()).await;

        Self { libraries: drivers, command, next_id: LEASES.end }
    }

    /// Asserts for `time` that no lease is lost, and that every library gets a free lock.
    async fn assert_working_for(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep(Duration::from_secs(1)).await;
            self.next_id += 1;
            for (name, driver) in &mut self.libraries {
                assert!(!driver.has_lost(&LEASES), "{name} has lost a lease");
                driver.lock(self.next_id, &format!("{name}/{}", self.next_id), json!({})).await;
                driver.release(self.next_id, "released").await;
            }
            assert_eq!(self.command.exit_status(), None, "`redlockd run` has lost its lease");
        }
    }

    async fn finish(mut self) {
        for (_, mut driver) in self.libraries {
            for id in LEASES {
                driver.release(id, "released").await;
            }
            driver.end().await;
        }

        drop(self.command.stdin());
        assert!(self.command.wait_for_exit().await.success());
    }
}

#[tokio::test]
async fn leases_survive_a_partition_and_a_rolling_restart_behind_haproxy() {
    if !BalancerKind::HaproxyTcp.is_installed() {
        return;
    }

    let rolls: Option<u32> = std::env::var("ROLLS").ok().map(|rolls| rolls.parse().unwrap());
    // The short form shares its machine with other tests.
    let ttl = if rolls.is_some() { DEFAULT_TTL } else { 2 * DEFAULT_TTL };

    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let (mut first, gates) = proxy_behind_gates(&cluster).await;
    let mut second = cluster.proxy().start().await;
    let balancer = Balancer::start(BalancerKind::HaproxyTcp, false, &[&[&first, &second]]).await;
    let mut holders = Holders::start(&balancer.urls, ttl).await;

    for roll in 0..rolls.unwrap_or(1) {
        // Every connection leads to the first proxy, whose partition resets or drops its traffic.
        for gate in gates.iter() {
            if roll % 2 == 0 { gate.refuse() } else { gate.hold_requests() }
        }
        holders.assert_working_for(ttl).await;
        for gate in gates.iter() {
            gate.open();
        }

        for proxy in [&mut first, &mut second] {
            proxy.process.signal(Signal::SIGTERM);
            proxy.process.wait_for_exit().await;
            proxy.restart().await;
            proxy.ready().await;
            holders.assert_working_for(READINESS_DELAY).await;
        }
    }

    if rolls.is_some() {
        holders.assert_working_for(ttl).await;
    }
    holders.finish().await;
}

#[tokio::test]
async fn no_request_fails_in_a_rolling_restart_behind_nginx() {
    if !BalancerKind::Nginx.is_installed() {
        return;
    }

    let Deployment { cluster, proxy: mut first } = Deployment::nodes(1).patient().start().await;
    let mut second = cluster.proxy().start().await;
    let balancer = Balancer::start(BalancerKind::Nginx, true, &[&[&first, &second]]).await;
    let mut client = LockServiceClient::connect(balancer.urls[0].clone()).await.unwrap();

    for proxy in [&mut first, &mut second] {
        proxy.process.signal(Signal::SIGTERM);
        proxy.process.wait_for_exit().await;

        // nginx sends one of these two requests to the stopped proxy first.
        let lease = granted(&mut client, setup_request("job")).await;
        release(&mut client, &lease.lock_id).await;

        proxy.restart().await;
        proxy.ready().await;
    }
}

#[tokio::test]
#[ignore = "a stall of the machine would end the only connection; `make prove-haproxy` runs it"]
async fn an_outage_of_all_proxies_opens_few_connections_and_keeps_the_last() {
    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let (proxy, gates) = proxy_behind_gates(&cluster).await;

    let mut clients = Vec::new();
    for (name, program) in libraries().await {
        let address = FaultGate::in_front_of(proxy.grpc.port()).await;
        let mut driver =
            ConformanceDriver::start(program.command, &[format!("http://{}", address.address)]);
        driver.lock(1, name, json!({"ttl": LONG_MS})).await;
        clients.push((name, address, driver));
    }

    for gate in gates.iter() {
        gate.refuse();
    }
    let outages = clients.iter_mut().map(async |(name, address, driver)| {
        let before = address.accepted();
        let started = Instant::now();
        driver.send_and_expect(lock_command(2, "free", json!({})), "unavailable").await;
        let opened = address.accepted() - before;
        println!("{name}: {opened} connections in {:.1?}", started.elapsed());
        assert!(opened <= started.elapsed().as_secs() + 2, "{name} opened {opened} connections");

        // A load balancer without a ready proxy closes new connections.
        address.redirect_new_connections_to(free_port());
        driver.send_and_expect(lock_command(3, "free", json!({})), "unavailable").await;
    });
    join_all(outages).await;

    for gate in gates.iter() {
        gate.open();
    }
    proxy.ready().await;
    for (_, _, driver) in &mut clients {
        driver.release(1, "released").await;
    }
}
