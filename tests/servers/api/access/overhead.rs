//! Measures the overhead of TLS and access control. `make prove-access` prints acquire/release
//! cycles per second and the proxy's CPU time per cycle.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use redlockd::client::Client;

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
    pairs: Vec<f64>,
    cpu: Vec<f64>,
}

/// Runs acquire/release cycles on one session for `span`, and records the throughput and CPU time.
async fn measure_window(way: &mut BenchmarkSetup, span: Duration) {
    let (began, cpu) = (Instant::now(), way.proxy.cpu());
    let worker = async |number: usize| {
        let (name, mut pairs) = (format!("work/{number}"), 0_u32);
        while began.elapsed() < span {
            way.client.lock(&name).acquire().await.unwrap().release().await.unwrap();
            pairs += 1;
        }
        pairs
    };
    let pairs: u32 = join_all((0..IN_FLIGHT).map(worker)).await.iter().sum();
    way.pairs.push(f64::from(pairs) / began.elapsed().as_secs_f64());
    way.cpu.push((way.proxy.cpu() - cpu).as_micros() as f64 / f64::from(pairs));
}

fn median(figures: &mut [f64]) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

#[tokio::test]
#[ignore = "slow"]
async fn measure_session_throughput_with_access_control() {
    let span = Duration::from_millis(
        std::env::var("ACCESS_MS").map_or(50, |ms| ms.parse().expect("ACCESS_MS is a number")),
    );
    let program = std::env::var_os("ACCESS_AT").map(PathBuf::from);
    let (clusters, files) = ([(); 3].map(|()| Cluster::start(5)), Certificates::new());
    let (cert, key) = (files.file("client.pem"), files.file("client-key.pem"));
    // Use the last identity, which takes the longest to look up.
    files.sign(&format!("worker-{}.internal", IDENTITIES - 1), &cert, &key);
    let table = |number| {
        format!(
            "[worker-{number}]\ncertificates = [\"dns:worker-{number}.internal\"]\nlock = [\"work/*\"]\n"
        )
    };
    let access = files.file("access.toml");
    std::fs::write(&access, (0..IDENTITIES).map(table).collect::<String>()).unwrap();
    let path = |path: &std::path::Path| path.to_str().unwrap().to_owned();
    let flags = [
        ["--tls-cert-file".to_owned(), path(&files.cert)],
        ["--tls-key-file".to_owned(), path(&files.key)],
        ["--tls-client-ca-file".to_owned(), path(&files.ca)],
        ["--access-file".to_owned(), path(&access)],
    ]
    .concat();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let open = Proxy::start_measured(program.as_deref(), &clusters[0], &[]).await;
    let guarded = Proxy::start_measured(program.as_deref(), &clusters[1], &flags).await;
    let (collector, audit) = (TraceCollector::start().await, path(&files.file("audit.log")));
    let more = [
        "--audit-file",
        &audit,
        "--audit-leases",
        "true",
        "--tracing-otlp-endpoint",
        &collector.url,
        "--tracing-sample-ratio",
        "0.01",
    ];
    let watched =
        Proxy::start_measured(program.as_deref(), &clusters[2], &[&flags[..], &more].concat())
            .await;
    let known = |proxy: &Proxy| {
        Client::builder([format!("https://{}", proxy.grpc)])
            .ca_file(&files.ca)
            .identity_files(&cert, &key)
    };
    let builders = [Client::builder([open.url()]), known(&guarded), known(&watched)];
    let clients = join_all(builders.map(async |builder| builder.connect().await.unwrap())).await;
    let names = [
        "anyone, in plain text",
        "TLS, certificates and 100 identities",
        "the same, with audit of leases and traces at 1 %",
    ];
    let mut ways: Vec<BenchmarkSetup> = names
        .into_iter()
        .zip([open, guarded, watched])
        .zip(clients)
        .map(|((name, proxy), client)| BenchmarkSetup {
            name,
            proxy,
            client,
            pairs: Vec::new(),
            cpu: Vec::new(),
        })
        .collect();
    for _ in 0..ROUNDS {
        for way in &mut ways {
            measure_window(way, span).await;
        }
    }
    println!("| a session of | pairs a second | CPU of the proxy for each |");
    println!("| --- | --- | --- |");
    for way in &mut ways {
        println!(
            "| {} | {:.0} | {:.1} us |",
            way.name,
            median(&mut way.pairs),
            median(&mut way.cpu)
        );
    }
    for BenchmarkSetup { client, .. } in ways {
        client.shutdown().await;
    }
}

/// Simulates clients reconnecting after a proxy restart. Their TLS handshakes share the single
/// thread that renews leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leases_are_renewed_during_a_tls_handshake_storm() {
    let program = std::env::var_os("ACCESS_AT").map(PathBuf::from);
    let count = if program.is_some() { 2_000 } else { 20 };
    let (cluster, files) = (Cluster::start(3), Certificates::new());
    let flags = [
        "--tls-cert-file",
        files.cert.to_str().unwrap(),
        "--tls-key-file",
        files.key.to_str().unwrap(),
    ];
    let flags = [&flags[..], &["--tls-plaintext", "true"]].concat();
    let proxy = Proxy::start_measured(program.as_deref(), &cluster, &flags).await;
    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("a", 6_000).await;
    let (url, ca) = (format!("https://{}", proxy.grpc), files.ca.clone());
    let storm = tokio::spawn(async move {
        let connect = |_| async {
            Client::builder([url.clone()]).ca_file(&ca).connect().await.expect("each comes in")
        };
        let clients: Vec<Client> =
            futures::stream::iter(0..count).map(connect).buffer_unordered(500).collect().await;
        join_all(clients.into_iter().map(Client::shutdown)).await;
    });
    let (mut last, mut longest, mut renewals) = (Instant::now(), Duration::ZERO, 0);
    while renewals < 2 || !storm.is_finished() {
        // This times out if the lease is lost.
        session.renewed(held.lease).await;
        longest = longest.max(last.elapsed());
        (last, renewals) = (Instant::now(), renewals + 1);
    }
    storm.await.unwrap();
    println!(
        "while {count} clients connected, a lease of 6 s was renewed after {longest:.1?} at the latest"
    );
}
