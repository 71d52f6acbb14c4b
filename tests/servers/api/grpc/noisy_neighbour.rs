//! Measures how a noisy client affects another client's lock latency. `make prove-greed` runs each
//! workload for several seconds and prints the results.
//!
//! The noisy client runs on its own lowest-priority thread. In production it would be on another
//! machine and take no CPU time from the proxy or the nodes.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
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
    let answer = client.acquire(request_for(&name)).await.map_err(|status| status.to_string())?;
    let Some(Outcome::Granted(grant)) = answer.into_inner().outcome else {
        return Err(format!("{name} is contended"));
    };
    let release = client
        .release(proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() })
        .await;
    release.map(drop).map_err(|status| status.to_string())
}

/// Runs one round of the workload, ignoring errors.
async fn one_round(greed: NoisyWorkload, proxy: SocketAddr, client: &LockServiceClient<Channel>) {
    match greed {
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
fn spawn_noisy_client(greed: NoisyWorkload, proxy: SocketAddr) -> oneshot::Sender<()> {
    let (stop_on_drop, ended) = oneshot::channel();
    std::thread::spawn(move || {
        let thread = nix::unistd::gettid().to_string();
        assert!(
            Command::new("renice")
                .args(["-n", "19", "-p", &thread])
                .output()
                .unwrap()
                .status
                .success()
        );
        let rounds = async {
            let client = client_from(proxy, NOISY_CLIENT_ADDRESS).await;
            loop {
                one_round(greed, proxy, &client).await;
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            tokio::select! {
                () = rounds => {}
                _ = ended => {}
            }
        });
    });
    stop_on_drop
}

/// Starts a proxy. `make prove-greed` sets `GREED_AT` to measure a production build instead of the
/// test build.
async fn start(cluster: &Cluster) -> Proxy {
    let Some(program) = std::env::var_os("GREED_AT") else {
        return Proxy::start_all_voting(cluster, &[]).await;
    };
    let proxy = Proxy::start_version(Path::new(&program), cluster).await;
    until("every node to vote", || async { (proxy.nodes().await.voting == 3).then_some(()) }).await;
    proxy
}

/// Runs acquire/release cycles for `span`, at least 20 of them, and returns their durations in
/// ascending order.
async fn times(modest: &mut LockServiceClient<Channel>, span: Duration) -> Vec<Duration> {
    let (mut times, began) = (Vec::new(), Instant::now());
    while began.elapsed() < span || times.len() < 20 {
        let asked = Instant::now();
        acquire_and_release(modest, format!("modest/{}", times.len())).await.unwrap();
        times.push(asked.elapsed());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    times.sort_unstable();
    times
}

/// All processes share this machine. As a baseline for that effect, the noisy client first targets
/// a separate proxy with its own nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn noisy_client_does_not_starve_others() {
    let span = Duration::from_millis(
        std::env::var("GREED_MS").map_or(150, |ms| ms.parse().expect("GREED_MS is a number")),
    );
    let clusters = [Cluster::start(3), Cluster::start(3)];
    let [proxy, other] = [start(&clusters[0]).await, start(&clusters[1]).await];
    for proxy in [&proxy, &other] {
        let mut client = proxy.client().await;
        for number in 0..1_000 {
            granted(
                &mut client,
                proto::AcquireRequest {
                    ttl: seconds(290),
                    ..request_for(&format!("held/{number}"))
                },
            )
            .await;
        }
    }
    let mut modest = client_from(proxy.grpc, "127.0.0.2").await;
    println!(
        "| a greedy client makes | at another proxy: median | 99 % | at the same: median | 99 % |"
    );
    println!("| --- | --- | --- | --- | --- |");
    for greed in WORKLOADS {
        let mut row = format!("| {greed:?} |");
        for place in [&other, &proxy] {
            let greedy = spawn_noisy_client(greed, place.grpc);
            let times = times(&mut modest, span).await;
            drop(greedy);
            let (middle, most) = (times[times.len() / 2], times[times.len() * 99 / 100]);
            row += &format!(" {middle:.1?} | {most:.1?} |");
        }
        println!("{row}");
    }
}
