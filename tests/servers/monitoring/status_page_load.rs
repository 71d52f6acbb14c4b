//! Tests the status page with many held locks and waiters. `make prove-page` uses a million locks
//! and 10,000 waiters, and prints the page's latency and the CPU cost on the nodes.

use std::time::{Duration, Instant};

use redlockd::proto::operator_service_client::OperatorServiceClient;
use redlockd::proto::{AcquireRequest, ListWaitsRequest};
use redlockd_format::counts::count;
use tokio::task::JoinSet;

use crate::support::*;

/// Number of waiters queued for each contended lock.
const WAITERS_PER_LOCK: usize = 10;

/// Number of waiters per connection. One connection can hold only a few thousand newly started
/// requests.
const WAITERS_PER_CONNECTION: usize = 500;

/// Number of locks written per script call. A longer call would make the proxy treat the node as
/// down.
const SEED_BATCH_SIZE: usize = 2_000;

/// Timeout for all waiters to be queued. Writing a million locks is slow and scanning them takes
/// minutes, although the page does not wait for the scan.
const SETUP_TIMEOUT: Duration = Duration::from_secs(1_800);
const MAX_PAGE_LOADS: usize = 100;

fn env_number(variable: &str, default: usize) -> usize {
    std::env::var(variable)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{variable} is a number")))
}

/// Writes one-hour locks directly to a node, each with the metadata key that records when it was
/// granted.
fn seed_locks_with_metadata(node: &Redis, locks: usize) {
    let script = "for i = ARGV[1], ARGV[2] do
        local value = string.format('%032x;app@web-%d:%d', 4096 + i, i % 500, i)
        redis.call('SET', 'lock:held/' .. i, value, 'PX', 3600000)
        redis.call('SET', 'redlockd:about:' .. redis.sha1hex(value):sub(1, 16), ARGV[3] .. '\\tweb-1:50051', 'PX', 3600000)
    end";
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_millis()
        .to_string();

    for first in (0..locks).step_by(SEED_BATCH_SIZE) {
        let last = locks.min(first + SEED_BATCH_SIZE) - 1;
        node.cli(&["EVAL", script, "0", &first.to_string(), &last.to_string(), &now]);
    }
}

/// Spawns a task in `tasks` for each waiter. The tasks wait for their lock until they are dropped.
async fn spawn_waiters(proxy: &Proxy, waiters: std::ops::Range<usize>, tasks: &mut JoinSet<()>) {
    for chunk in waiters.collect::<Vec<_>>().chunks(WAITERS_PER_CONNECTION) {
        let client = proxy.client().await;
        for waiter in chunk {
            let mut client = client.clone();
            let name = format!("held/{}", waiter / WAITERS_PER_LOCK);
            let wait = AcquireRequest {
                wait: seconds(3_000),
                owner: format!("app@web-7:{waiter}"),
                ..request_for(&name)
            };
            tasks.spawn(async move {
                // A machine that is too busy breaks connections.
                while client.acquire(wait.clone()).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            });
        }
    }
}

/// Returns the CPU time that each node's main thread has used since startup, in seconds.
fn cpu_seconds(nodes: &[Redis]) -> Vec<f64> {
    let parts = ["used_cpu_user_main_thread", "used_cpu_sys_main_thread"];
    nodes
        .iter()
        .map(|node| parts.map(|part| node.info(part).parse::<f64>().unwrap()).iter().sum())
        .collect()
}

/// Sleeps for `span` and returns each node's CPU utilization over that time, as a fraction.
async fn cpu_utilization(nodes: &[Redis], span: Duration) -> Vec<f64> {
    let before = cpu_seconds(nodes);
    let started = Instant::now();
    tokio::time::sleep(span).await;
    let elapsed = started.elapsed().as_secs_f64();
    cpu_seconds(nodes).iter().zip(before).map(|(now, before)| (now - before) / elapsed).collect()
}

/// Latency and completeness of one request for the status page.
struct PageLoad {
    latency: Duration,
    /// Whether the page counted every lock.
    has_all_locks: bool,
    /// Whether the page counted every waiter.
    has_all_waiters: bool,
}

/// Requests the status page and asserts that it either counts all locks or reports a scan in
/// progress.
async fn load_page(proxy: &Proxy, locks: &str, waiters: &str) -> PageLoad {
    let started = Instant::now();
    let (status, page) = proxy.http_get("/").await;
    let latency = started.elapsed();
    assert_eq!(status, 200, "{page}");

    let has_all_locks =
        page.contains(&format!("{locks}.")) || page.contains(&format!("{locks}, as of "));
    let is_scanning = page.contains("found so far; the scan has been running for ")
        || page.contains("Scanning the nodes for locks.");
    assert!(has_all_locks || is_scanning, "{page}");

    PageLoad {
        latency,
        has_all_locks,
        has_all_waiters: page.contains(&format!("{waiters} waiting in total.")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn status_page_responds_with_many_locks_and_waiters() {
    let locks = env_number("PAGE_LOCKS", 2_000);
    let waiters = env_number("PAGE_WAITERS", 200);
    let span = Duration::from_millis(env_number("PAGE_MS", 10) as u64);

    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxy = cluster.proxy().start().await;
    let other = cluster.proxy().start().await;

    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(|| seed_locks_with_metadata(node, locks));
        }
    });

    let mut tasks = JoinSet::new();
    spawn_waiters(&proxy, 0..waiters / 2, &mut tasks).await;
    spawn_waiters(&other, waiters / 2..waiters, &mut tasks).await;
    let operator = OperatorServiceClient::new(proxy.channel().await);
    until_within(SETUP_TIMEOUT, "all waiters to be queued", || async {
        let waits =
            operator.clone().list_waits(ListWaitsRequest::default()).await.unwrap().into_inner();
        (waits.waiters as usize == waiters).then_some(())
    })
    .await;

    let held = count(locks as u64, "lock");
    let waiting = count(waiters as u64, "client");
    let idle_cpu = cpu_utilization(&cluster.nodes, span).await;
    let mut loads = vec![load_page(&proxy, &held, &waiting).await];
    // The scan continues in the background between page loads.
    let scanning_cpu = cpu_utilization(&cluster.nodes, span).await;

    let before = proxy.cpu();
    while loads.len() < MAX_PAGE_LOADS && !loads.iter().any(|load| load.has_all_locks) {
        // The proxy caches the waiters of other proxies briefly.
        tokio::time::sleep(Duration::from_millis(250)).await;
        loads.push(load_page(&proxy, &held, &waiting).await);
    }

    let cpu_per_load = (proxy.cpu() - before) / loads.len() as u32;
    let first = loads[0].latency;
    let complete = loads.iter().filter(|load| load.has_all_waiters).count();
    loads.sort_by_key(|load| load.latency);
    let median = loads[loads.len() / 2].latency;
    let longest = loads[loads.len() - 1].latency;
    let extra_cpu = scanning_cpu
        .iter()
        .zip(&idle_cpu)
        .map(|(scanning_cpu, idle_cpu)| scanning_cpu - idle_cpu)
        .fold(0.0, f64::max);

    println!(
        "{held} held, {waiting} waiting: {complete} of {} page loads reported all of them",
        loads.len()
    );
    println!(
        "it answered within {median:.0?} (median), {longest:.0?} (longest), {first:.0?} (first); each took {cpu_per_load:.0?} of the proxy's own time"
    );
    println!(
        "to read the locks in the background takes {:.1} % of the time of a node",
        100.0 * extra_cpu
    );
}
