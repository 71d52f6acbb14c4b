//! Measures the overhead of TLS and access control. `make prove-access` prints acquire/release
//! cycles per second and the proxy's CPU time per cycle.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use redlockd::client::Client;

use super::{path_str, tls_flags};
use crate::api::session::client::RawSession;
use crate::monitoring::traces::TraceCollector;
use crate::support::certificates::Certificates;
use crate::support::*;

/// Number of identities in the access file, each with its own certificate name.
const IDENTITIES: usize = 100;

/// Number of concurrent acquire/release cycles.
const IN_FLIGHT: usize = 64;

/// Number of measurement windows per proxy configuration.
const ROUNDS: usize = 5;

/// One proxy configuration under test, with its client and its results per window.
struct BenchmarkSetup {
    name: &'static str,
    proxy: Proxy,
    client: Client,
    cycle_rates: Vec<f64>,
    cpu: Vec<f64>,
}

/// Runs acquire/release cycles in a session for `duration`, and records throughput and CPU time.
async fn measure_window(setup: &mut BenchmarkSetup, duration: Duration) {
    let started = Instant::now();
    let cpu = setup.proxy.cpu();
    let worker = async |number: usize| {
        let name = format!("work/{number}");
        let mut cycles = 0_u32;
        while started.elapsed() < duration {
            setup.client.lock(&name).acquire().await.unwrap().release().await.unwrap();
            cycles += 1;
        }
        cycles
    };

    let cycles: u32 = join_all((0..IN_FLIGHT).map(worker)).await.iter().sum();
    setup.cycle_rates.push(f64::from(cycles) / started.elapsed().as_secs_f64());
    setup.cpu.push((setup.proxy.cpu() - cpu).as_micros() as f64 / f64::from(cycles));
}

fn median(samples: &mut [f64]) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

/// Returns a builder for the binary at `ACCESS_AT`, or else for the binary under test.
fn measured_proxy(cluster: &Cluster) -> ProxyBuilder {
    let program = std::env::var_os("ACCESS_AT").unwrap_or_else(|| PROGRAM.into());
    cluster.proxy().program(&PathBuf::from(program))
}

#[tokio::test]
#[ignore = "slow"]
async fn measure_session_throughput_with_access_control() {
    let duration = Duration::from_millis(
        std::env::var("ACCESS_MS").map_or(50, |ms| ms.parse().expect("ACCESS_MS is a number")),
    );
    let bootstrap = || Deployment::nodes(5).patient().bootstrap();
    let clusters = [bootstrap().await, bootstrap().await, bootstrap().await];

    let files = Certificates::new();
    let cert = files.file("client.pem");
    let key = files.file("client-key.pem");
    // Use the last identity, which takes the longest to look up.
    files.sign(&format!("worker-{}.internal", IDENTITIES - 1), &cert, &key);

    let table = |number| {
        format!(
            "[worker-{number}]\ncertificates = [\"dns:worker-{number}.internal\"]\nlock = [\"work/*\"]\n"
        )
    };
    let access = files.file("access.toml");
    std::fs::write(&access, (0..IDENTITIES).map(table).collect::<String>()).unwrap();

    let secured_proxy = |cluster: &Cluster| {
        measured_proxy(cluster)
            .flags(&tls_flags(&files))
            .flags(&["--tls-client-ca-file", path_str(&files.ca)])
            .flags(&["--access-file", path_str(&access)])
    };
    let open = measured_proxy(&clusters[0]).start().await;
    let secured = secured_proxy(&clusters[1]).start().await;

    let collector = TraceCollector::start().await;
    let audited = secured_proxy(&clusters[2])
        .flags(&["--audit-file", path_str(&files.file("audit.log")), "--audit-leases", "true"])
        .flags(&["--tracing-otlp-endpoint", &collector.url, "--tracing-sample-ratio", "0.01"])
        .start()
        .await;

    let tls_client = |proxy: &Proxy| {
        Client::builder([format!("https://{}", proxy.grpc)])
            .ca_file(&files.ca)
            .identity_files(&cert, &key)
    };
    let builders = [Client::builder([open.url()]), tls_client(&secured), tls_client(&audited)];
    let clients = join_all(builders.map(async |builder| builder.connect().await.unwrap())).await;

    let names = [
        "anyone, in plain text",
        "TLS, certificates and 100 identities",
        "the same, with audit of leases and traces at 1 %",
    ];
    let mut setups: Vec<BenchmarkSetup> = names
        .into_iter()
        .zip([open, secured, audited])
        .zip(clients)
        .map(|((name, proxy), client)| BenchmarkSetup {
            name,
            proxy,
            client,
            cycle_rates: Vec::new(),
            cpu: Vec::new(),
        })
        .collect();

    for _ in 0..ROUNDS {
        for setup in &mut setups {
            measure_window(setup, duration).await;
        }
    }

    println!("| a session of | pairs a second | CPU of the proxy for each |");
    println!("| --- | --- | --- |");
    for setup in &mut setups {
        println!(
            "| {} | {:.0} | {:.1} us |",
            setup.name,
            median(&mut setup.cycle_rates),
            median(&mut setup.cpu)
        );
    }

    for BenchmarkSetup { client, .. } in setups {
        client.shutdown().await;
    }
}

/// Simulates clients reconnecting after a proxy restart. Their TLS handshakes share the single
/// thread that renews leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leases_are_renewed_during_a_tls_handshake_storm() {
    let count = if std::env::var_os("ACCESS_AT").is_some() { 2_000 } else { 20 };
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let files = Certificates::new();
    let proxy = measured_proxy(&cluster)
        .flags(&tls_flags(&files))
        .flags(&["--tls-plaintext", "true"])
        .start()
        .await;

    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 6_000).await;

    let url = format!("https://{}", proxy.grpc);
    let ca = files.ca.clone();
    let storm = tokio::spawn(async move {
        let connect = |_| async {
            Client::builder([url.clone()])
                .ca_file(&ca)
                .connect()
                .await
                .expect("every client connects")
        };
        let clients: Vec<Client> =
            futures::stream::iter(0..count).map(connect).buffer_unordered(500).collect().await;
        join_all(clients.into_iter().map(Client::shutdown)).await;
    });

    let mut last_renewal = Instant::now();
    let mut longest_gap = Duration::ZERO;
    let mut renewals = 0;
    while renewals < 2 || !storm.is_finished() {
        // This times out if the lease is lost.
        session.renewed(held.lease).await;
        longest_gap = longest_gap.max(last_renewal.elapsed());
        last_renewal = Instant::now();
        renewals += 1;
    }
    storm.await.unwrap();

    println!(
        "while {count} clients connected, a lease of 6 s was renewed after {longest_gap:.1?} at the latest"
    );
}
