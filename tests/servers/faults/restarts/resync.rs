//! Restarts one node at a time while many locks are held, and checks that each is resynced and
//! votes again. Prints the resync time and its effect on lock latency.

use super::*;
use crate::support::{TEST_TIMEOUT, until_within};

fn env_number(name: &str, default: usize) -> usize {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty());
    text.map_or(default, |text| {
        text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number"))
    })
}

/// Writes `count` one-hour locks directly to a node, as another Redlock library would.
fn seed_library_locks(node: &Redis, count: usize) {
    let script = "for i = ARGV[1], ARGV[2] do redis.call('SET', 'lock:held/' .. i, string.format('%032x', i), 'PX', 3600000) end";
    for from in (1..=count).step_by(20_000) {
        node.cli(&[
            "EVAL",
            script,
            "0",
            &from.to_string(),
            &(from + 19_999).min(count).to_string(),
        ]);
    }
}

/// Durations of acquire/release cycles, split by whether a node was being resynced.
#[derive(Default)]
struct CycleLatencies {
    quiet: Vec<Duration>,
    during_resync: Vec<Duration>,
}

fn format_percentiles(times: &mut [Duration]) -> String {
    times.sort_unstable();
    let at = |quantile: f64| {
        times
            .get((times.len() as f64 * quantile) as usize)
            .or(times.last())
            .copied()
            .unwrap_or_default()
    };

    format!(
        "median {:.1?}, 99 % {:.1?}, longest {:.1?}, of {}",
        at(0.5),
        at(0.99),
        at(1.0),
        times.len()
    )
}

/// Times sequential acquire/release cycles on uncontended locks until the run stops.
async fn time_cycles(
    mut client: LockServiceClient<Channel>,
    is_resyncing: Arc<AtomicBool>,
    stopping: Arc<AtomicBool>,
) -> CycleLatencies {
    let mut latencies = CycleLatencies::default();
    for number in 0_u64.. {
        if stopping.load(Ordering::Relaxed) {
            break;
        }

        let began = Instant::now();
        let during_resync = is_resyncing.load(Ordering::Relaxed);
        let request = proto::AcquireRequest { name: format!("own/{number}"), ..Default::default() };
        if let Ok(Some(Outcome::Granted(grant))) =
            client.acquire(request).await.map(|response| response.into_inner().outcome)
        {
            let _ = client
                .release(proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() })
                .await;
            let times =
                if during_resync { &mut latencies.during_resync } else { &mut latencies.quiet };
            times.push(began.elapsed());
        }
        sleep(Duration::from_millis(1)).await;
    }
    latencies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow fault run"]
async fn restarted_node_is_resynced_and_votes_again() {
    let wanted = env_number("RESTARTS", 5);
    let locks = env_number("LOCKS", 2_000);

    // The default `max_ttl` keeps a quarantine from ending before a slow resync.
    let flags = ["--limits-default-ttl", "2s"];
    let cluster = Deployment::nodes(NODES).patient().flags(&flags).bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    cluster.nodes.iter().for_each(|node| seed_library_locks(node, locks));
    let clients = vec![proxies[0].client().await, proxies[1].client().await];
    let nodes: Vec<Arc<Mutex<Redis>>> =
        cluster.nodes.into_iter().map(|node| Arc::new(Mutex::new(node))).collect();

    let record = LeaseRecorder::default();
    let workers = Workers::start(&mut StdRng::seed_from_u64(rand::random()), &clients, &record);
    let is_resyncing = Arc::new(AtomicBool::new(false));
    let timer = tokio::spawn(time_cycles(
        clients[0].clone(),
        is_resyncing.clone(),
        workers.stopping.clone(),
    ));
    until("first grants", || async { (record.grants() > 20).then_some(()) }).await;

    let mut times = Vec::new();
    let mut last_report = Instant::now();
    for restart in 0..wanted {
        let index = restart % NODES;
        let before = record.grants();
        kill(&nodes, index).await;
        is_resyncing.store(true, Ordering::Relaxed);
        start(&nodes, index).await;

        let began = Instant::now();
        let restarts = u64::try_from(restart / NODES + 1).unwrap();
        for proxy in &proxies {
            // Allow extra time for each lock that must be copied.
            let timeout = TEST_TIMEOUT + Duration::from_millis(locks as u64);
            until_within(timeout, "the node to vote again", || async {
                let status = proxy.nodes().await;
                (status.nodes[index].restarts == restarts && status.voting as usize == NODES)
                    .then_some(())
            })
            .await;
        }
        times.push(began.elapsed());
        is_resyncing.store(false, Ordering::Relaxed);

        let held = nodes[index].lock().unwrap().cli(&[
            "EVAL",
            "return #redis.call('KEYS', 'lock:held/*')",
            "0",
        ]);
        assert_eq!(
            held,
            locks.to_string(),
            "the node votes, but the resync did not copy every lock"
        );

        until("grants to go on", || async { (record.grants() > before).then_some(()) }).await;
        if last_report.elapsed() > Duration::from_secs(10) {
            last_report = Instant::now();
            println!(
                "{} s: {} restarts, {} grants",
                record.now().as_secs(),
                restart + 1,
                record.grants()
            );
        }
    }

    workers.stop().await;
    let mut latencies = timer.await.unwrap();
    println!(
        "{locks} locks held, {wanted} restarts, {} grants, {} overlaps",
        record.grants(),
        record.overlaps()
    );
    println!("the node votes again after: {}", format_percentiles(&mut times));
    println!("cycles while all nodes vote: {}", format_percentiles(&mut latencies.quiet));
    println!("cycles during a resync: {}", format_percentiles(&mut latencies.during_resync));

    assert_eq!(record.overlaps(), 0);
    assert!(record.grants() >= 40 * wanted, "too few grants");
}
