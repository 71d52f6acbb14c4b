//! Tests that leases never overlap while nodes without persistence are killed and restarted empty
//! under load.
//!
//! A node that may have lost locks must not vote until it is resynced or, if a majority lost data,
//! until those locks have expired. `make prove-restarts` runs hundreds of restarts, and repeats the
//! run with a shortened quarantine to show that the test then detects overlaps.
mod resync;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::oracle::history::{HeldInterval, History, Lease};
use crate::oracle::overlaps;
use crate::support::recorder::Recorder;
use crate::support::{Deployment, Redis, millis, std_duration, token, until};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use redlockd::proto;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::lock_service_client::LockServiceClient;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;
use tonic::transport::Channel;

const NODES: usize = 5;
const NAMES: u32 = 150;
const CLIENTS: usize = 48;
const GRANTS_PER_ROUND: usize = 120;
const MAX_TTL: Duration = Duration::from_secs(2);
const TTL_FLAGS: [&str; 4] = ["--limits-max-ttl", "2s", "--limits-default-ttl", "2s"];

/// How long two nodes are down together. Locks granted meanwhile are stored only on the other
/// three.
const OUTAGE_DURATION: Duration = Duration::from_millis(300);

/// Returns the number of restarts requested by the `RESTARTS` environment variable, if set.
fn wanted_restarts() -> Option<usize> {
    let text = std::env::var("RESTARTS").ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("RESTARTS={text} is not a number")))
}

fn seed() -> u64 {
    match std::env::var("RESTARTS_SEED") {
        Ok(seed) => seed.parse().unwrap_or_else(|_| panic!("RESTARTS_SEED={seed} is not a number")),
        Err(_) => rand::random(),
    }
}

/// The leases granted during a run.
type LeaseRecorder = Recorder<History>;

impl LeaseRecorder {
    fn grants(&self) -> usize {
        self.state().leases.len()
    }

    fn overlaps(&self) -> usize {
        overlaps(&self.state())
    }
}

/// Clients that compete for random locks through two proxies.
#[derive(Default)]
struct Workers {
    stopping: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Workers {
    fn start(
        rng: &mut StdRng,
        proxies: &[LockServiceClient<Channel>],
        record: &LeaseRecorder,
    ) -> Self {
        let mut workers = Self::default();
        for number in 0..CLIENTS {
            let rng = StdRng::seed_from_u64(rng.random());
            let stopping = workers.stopping.clone();
            workers.tasks.spawn(work(number, rng, proxies.to_vec(), record.clone(), stopping));
        }
        workers
    }

    async fn stop(self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
    }
}

/// Acquires random locks until stopped. Most are released within 20 ms, and one in ten is left to
/// expire.
async fn work(
    number: usize,
    mut rng: StdRng,
    mut proxies: Vec<LockServiceClient<Channel>>,
    record: LeaseRecorder,
    stopping: Arc<AtomicBool>,
) {
    while !stopping.load(Ordering::Relaxed) {
        let name = format!("job/{}", rng.random_range(0..NAMES));
        let client = &mut proxies[rng.random_range(0..2)];

        let sent = Instant::now();
        let request =
            proto::AcquireRequest { name: name.clone(), ttl: millis(2_000), ..Default::default() };
        let response =
            client.acquire(request).await.ok().and_then(|response| response.into_inner().outcome);
        let Some(Outcome::Granted(grant)) = response else {
            // The lock is held, or too few nodes can vote right now.
            sleep(Duration::from_millis(rng.random_range(1..30))).await;
            continue;
        };

        let valid_until = sent + std_duration(grant.served_for) + std_duration(grant.validity);
        let from = Instant::now();
        let index = {
            let mut history = record.state();
            let held = HeldInterval { from: record.at(from), until: record.at(valid_until) };
            let granted_by = held.from;
            let not_before = record.at(sent);
            let client = format!("client {number}");
            let token = Some(token(&grant));
            history.leases.push(Lease {
                name,
                shared: false,
                client,
                token,
                not_before,
                granted_by,
                held: Some(held),
            });
            history.leases.len() - 1
        };

        if rng.random_ratio(1, 10) {
            // Hold the lease until it expires.
            sleep(valid_until.saturating_duration_since(Instant::now())).await;
            continue;
        }

        sleep(Duration::from_millis(rng.random_range(0..20))).await;
        if let Some(held) = &mut record.state().leases[index].held {
            held.until = held.until.min(record.now());
        }
        let _ = client
            .release(proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() })
            .await;
    }
}

async fn kill(nodes: &[Arc<Mutex<Redis>>], index: usize) {
    let node = nodes[index].clone();
    spawn_blocking(move || node.lock().unwrap().kill()).await.unwrap();
}

async fn start(nodes: &[Arc<Mutex<Redis>>], index: usize) {
    let node = nodes[index].clone();
    let (done, is_done) = tokio::sync::oneshot::channel();

    // A server is killed when the thread that spawned it exits, so keep this thread alive.
    std::thread::spawn(move || {
        node.lock().unwrap().restart();
        let _ = done.send(());
        loop {
            std::thread::park();
        }
    });
    is_done.await.unwrap();
}

/// Kills two nodes and then a third, and starts all three empty. Returns the number of restarts.
///
/// If the first two returned earlier, a resync could restore them before a quarantine begins.
async fn restart_majority(nodes: &[Arc<Mutex<Redis>>], rng: &mut StdRng) -> usize {
    let mut order: Vec<usize> = (0..NODES).collect();
    order.shuffle(rng);

    for node in &order[..2] {
        kill(nodes, *node).await;
    }
    sleep(OUTAGE_DURATION).await;
    kill(nodes, order[2]).await;

    for node in &order[..3] {
        start(nodes, *node).await;
    }

    // Wait until the quarantine has ended, plus a margin.
    sleep(MAX_TTL + Duration::from_millis(rng.random_range(200..500))).await;
    3
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn a_majority_that_lost_data_is_quarantined_until_its_leases_expire() {
    let wanted = wanted_restarts().unwrap_or(24);
    let seed = seed();
    let is_shortened =
        std::env::var("MUTANT").is_ok_and(|mutant| mutant == "quarantine-ends-early");
    println!(
        "RESTARTS_SEED={seed}, nodes that lost data {}",
        if is_shortened { "vote too early" } else { "wait" }
    );
    let mut rng = StdRng::seed_from_u64(seed);

    let cluster = Deployment::nodes(NODES).patient().flags(&TTL_FLAGS).bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let clients = vec![proxies[0].client().await, proxies[1].client().await];
    let nodes: Vec<Arc<Mutex<Redis>>> =
        cluster.nodes.into_iter().map(|node| Arc::new(Mutex::new(node))).collect();

    let record = LeaseRecorder::default();
    let workers = Workers::start(&mut rng, &clients, &record);
    until("first grants", || async { (record.grants() > 20).then_some(()) }).await;

    let mut restarts = 0;
    let mut last_report = Instant::now();
    while restarts < wanted {
        restarts += restart_majority(&nodes, &mut rng).await;
        for proxy in &proxies {
            proxy.wait_for_voting(NODES as u32).await;
        }

        // The next data loss must find locks that are held.
        let enough = record.grants() + GRANTS_PER_ROUND;
        until("grants to go on", || async { (record.grants() >= enough).then_some(()) }).await;

        if last_report.elapsed() > Duration::from_secs(10) {
            last_report = Instant::now();
            let grants = record.grants();
            let overlaps = record.overlaps();
            println!(
                "{} s: {restarts} restarts, {grants} grants, {overlaps} overlaps",
                record.now().as_secs()
            );
        }
    }

    workers.stop().await;
    let grants = record.grants();
    let overlaps = record.overlaps();
    println!(
        "{restarts} restarts in {} s, {grants} grants, {overlaps} overlaps",
        record.now().as_secs()
    );

    if is_shortened {
        assert!(overlaps > 0, "no leases overlapped with a shortened quarantine");
    } else {
        assert_eq!(overlaps, 0);
    }
}
