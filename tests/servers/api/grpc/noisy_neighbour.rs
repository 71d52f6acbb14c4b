//! Measures how a noisy client affects another client's lock latency. `make prove-greed` runs each
//! workload for several seconds and prints the results.
//!
//! The noisy client runs on its own lowest-priority thread. In production it would be on another
//! machine and take no CPU time from the proxy or the nodes.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use futures::future::join_all;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::lock_service_client::LockServiceClient;
use redlockd::proto::{self, ListRequest};
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};

use super::resource_limits::{connect, try_start_request};
use crate::support::*;

/// The load that the noisy client generates continuously.
#[derive(Clone, Copy, Debug)]
enum NoisyWorkload {
    Nothing,
    /// Thirty-two concurrent `List` requests for all locks.
    Lists,
    /// A thousand concurrent requests whose bodies never arrive.
    Unfinished,
    /// A thousand waiters for one lock that cancel and retry.
    Waits,
    /// A hundred concurrent acquire/release cycles.
    Locks,
}

const WORKLOADS: [NoisyWorkload; 5] = [
    NoisyWorkload::Nothing,
    NoisyWorkload::Lists,
    NoisyWorkload::Unfinished,
    NoisyWorkload::Waits,
    NoisyWorkload::Locks,
];

const NOISY_CLIENT_ADDRESS: &str = "127.0.0.1";

async fn client_from(proxy: SocketAddr, address: &str) -> LockServiceClient<Channel> {
    let address: IpAddr = address.parse().unwrap();
    let endpoint =
        Endpoint::from_shared(format!("http://{proxy}")).unwrap().local_address(Some(address));
    LockServiceClient::new(endpoint.connect().await.unwrap())
}

/// Acquires and releases one lock.
async fn acquire_and_release(
    client: &mut LockServiceClient<Channel>,
    name: String,
) -> Result<(), String> {
    let response = client.acquire(request_for(&name)).await.map_err(|status| status.to_string())?;
    let Some(Outcome::Granted(grant)) = response.into_inner().outcome else {
        return Err(format!("{name} is contended"));
    };

    let release = client
        .release(proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() })
        .await;
    release.map(drop).map_err(|status| status.to_string())
}

/// Runs one round of the workload, ignoring errors.
async fn run_round(
    workload: NoisyWorkload,
    proxy: SocketAddr,
    client: &LockServiceClient<Channel>,
) {
    match workload {
        NoisyWorkload::Nothing => tokio::time::sleep(Duration::from_millis(10)).await,

        NoisyWorkload::Lists => {
            let lists = (0..32).map(|_| client.clone()).map(|mut client| async move {
                client.list(ListRequest { page_size: 1_000, ..Default::default() }).await.map(drop)
            });
            join_all(lists).await;
        }

        NoisyWorkload::Unfinished => {
            let requests = connect(proxy, NOISY_CLIENT_ADDRESS, 65_535).await;
            join_all(
                (0..1_000)
                    .map(|_| try_start_request(&requests, "redlock.v1.OperatorService/ListNodes")),
            )
            .await;
        }

        NoisyWorkload::Waits => {
            let waits = (0..1_000).map(|_| client.clone()).map(|mut client| async move {
                let wait = proto::AcquireRequest { wait: seconds(60), ..request_for("held/0") };
                tokio::time::timeout(Duration::from_millis(200), client.acquire(wait))
                    .await
                    .map(drop)
            });
            join_all(waits).await;
        }

        NoisyWorkload::Locks => {
            let locks = (0..100).map(|number| (number, client.clone()));
            join_all(locks.map(|(number, mut client)| async move {
                acquire_and_release(&mut client, format!("greedy/{number}")).await
            }))
            .await;
        }
    }
}

/// Runs the workload on a low-priority thread until the returned sender is dropped.
fn spawn_noisy_client(workload: NoisyWorkload, proxy: SocketAddr) -> oneshot::Sender<()> {
    let (stop_on_drop, stopped) = oneshot::channel();
    std::thread::spawn(move || {
        let thread = nix::unistd::gettid().to_string();
        let renice = Command::new("renice").args(["-n", "19", "-p", &thread]).output().unwrap();
        assert!(renice.status.success());

        let rounds = async {
            let client = client_from(proxy, NOISY_CLIENT_ADDRESS).await;
            loop {
                run_round(workload, proxy, &client).await;
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            tokio::select! {
                () = rounds => {}
                _ = stopped => {}
            }
        });
    });

    stop_on_drop
}

/// Starts a deployment that holds a thousand locks.
async fn start_with_locks() -> Deployment {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxy = cluster.proxy().start().await;

    let mut client = proxy.client().await;
    for number in 0..1_000 {
        let name = format!("held/{number}");
        let request = proto::AcquireRequest { ttl: seconds(290), ..request_for(&name) };
        granted(&mut client, request).await;
    }

    Deployment { cluster, proxy }
}

/// Runs acquire/release cycles for `duration`, at least 20 of them, and returns their latencies in
/// ascending order.
async fn measure_latencies(
    quiet_client: &mut LockServiceClient<Channel>,
    duration: Duration,
) -> Vec<Duration> {
    let mut latencies = Vec::new();
    let started = Instant::now();
    while started.elapsed() < duration || latencies.len() < 20 {
        let cycle_started = Instant::now();
        acquire_and_release(quiet_client, format!("modest/{}", latencies.len())).await.unwrap();
        latencies.push(cycle_started.elapsed());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    latencies.sort_unstable();
    latencies
}

/// All processes share this machine. As a baseline for that effect, the noisy client first targets
/// a separate proxy with its own nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn noisy_client_does_not_starve_others() {
    let duration = Duration::from_millis(
        std::env::var("GREED_MS").map_or(150, |ms| ms.parse().expect("GREED_MS is a number")),
    );
    let measured = start_with_locks().await;
    let baseline = start_with_locks().await;
    let mut quiet_client = client_from(measured.proxy.grpc, "127.0.0.2").await;

    println!(
        "| a greedy client makes | at another proxy: median | 99 % | at the same: median | 99 % |"
    );
    println!("| --- | --- | --- | --- | --- |");
    for workload in WORKLOADS {
        let mut row = format!("| {workload:?} |");
        for target in [&baseline.proxy, &measured.proxy] {
            let noisy_client = spawn_noisy_client(workload, target.grpc);
            let latencies = measure_latencies(&mut quiet_client, duration).await;
            drop(noisy_client);

            let median = latencies[latencies.len() / 2];
            let p99 = latencies[latencies.len() * 99 / 100];
            row += &format!(" {median:.1?} | {p99:.1?} |");
        }
        println!("{row}");
    }
}
