//! Tests that fencing tokens never repeat or decrease when the designated counter is flushed,
//! restored from an old snapshot or restarted empty. `make prove-counter` runs this with 100,000
//! tokens.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::Signal;
use rand::RngExt;
use redlockd_engine::fencing::BLOCK_SIZE;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::*;
use crate::support::fault_gate::{FaultGate, GateFaults};

const CALLERS: usize = 32;

fn wanted_tokens() -> usize {
    let text = std::env::var("TOKENS").ok().filter(|text| !text.is_empty());
    text.map_or(2_000, |text| {
        text.parse().unwrap_or_else(|_| panic!("TOKENS={text} is not a number"))
    })
}

#[derive(Default)]
struct IssuedTokens {
    tokens: BTreeSet<u64>,
    highest: u64,
    failed: usize,
}

/// Acquires and releases locks until stopped. Asserts that each token is unique and exceeds every
/// token received before its request was sent.
async fn collect_tokens(
    caller: usize,
    mut proxies: Vec<LockServiceClient<Channel>>,
    issued: Arc<Mutex<IssuedTokens>>,
    stop: Arc<AtomicBool>,
) {
    let mut turn = caller;
    while !stop.load(Ordering::Relaxed) {
        turn += 1;
        let client = &mut proxies[turn % 2];
        let before = issued.lock().unwrap().highest;
        let Some(grant) = try_acquire(client, request_for(&format!("job/{caller}"))).await else {
            issued.lock().unwrap().failed += 1;
            sleep(Duration::from_millis(2)).await;
            continue;
        };

        let number = token(&grant);
        {
            let mut issued = issued.lock().unwrap();
            assert!(number > before, "token {number}, asked for when {before} had been received");
            assert!(issued.tokens.insert(number), "token {number} was handed out twice");
            issued.highest = issued.highest.max(number);
        }

        let request = proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() };
        let _ = client.release(request).await;
    }
}

/// Bootstraps `deployment` with a counter server without persistence.
async fn bootstrap_with_volatile_counter(deployment: DeploymentBuilder) -> Cluster {
    let counter = Redis::start(&[]);
    let mut cluster = deployment.flags(&["--fencing-url", &counter.url()]).bootstrap().await;
    cluster.counter_server = Some(counter);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_loss_of_counter_data_repeats_or_lowers_a_token() {
    let wanted = wanted_tokens();
    let mut cluster = bootstrap_with_volatile_counter(Deployment::nodes(5).patient()).await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let clients = vec![proxies[0].client().await, proxies[1].client().await];

    let issued = Arc::new(Mutex::new(IssuedTokens::default()));
    let stop = Arc::new(AtomicBool::new(false));
    let mut workers = JoinSet::new();
    for caller in 0..CALLERS {
        workers.spawn(collect_tokens(caller, clients.clone(), issued.clone(), stop.clone()));
    }

    let count = || issued.lock().unwrap().tokens.len();
    let wait_for_more_tokens = async || {
        let goal = count() + wanted / 20;
        until("more tokens", || async { (count() >= goal).then_some(()) }).await;
    };
    wait_for_more_tokens().await;

    let dump = cluster.counter().directory().join("dump.rdb");
    let old = cluster.counter().directory().join("old.rdb");
    let mut rounds = 0;
    let mut rng = rand::rng();
    while count() < wanted {
        // A snapshot, which is old by the time that it is used.
        assert_eq!(cluster.counter().cli(&["SAVE"]), "OK");
        std::fs::rename(&dump, &old).unwrap();

        cluster.counter().cli(&["FLUSHALL"]);
        wait_for_more_tokens().await;
        if wanted >= 100_000 {
            sleep(Duration::from_secs(10)).await;
        }

        cluster.counter_mut().kill();
        std::fs::copy(&old, &dump).unwrap();
        cluster.counter_mut().restart();
        wait_for_more_tokens().await;

        cluster.counter_mut().restart_empty();
        wait_for_more_tokens().await;

        // Both proxies recover the counter, and one of them is suspended partway through.
        cluster.counter().cli(&["FLUSHALL"]);
        sleep(Duration::from_micros(rng.random_range(0..5_000))).await;
        proxies[rounds % 2].process.signal(Signal::SIGSTOP);
        sleep(Duration::from_millis(300)).await;
        cluster.counter().cli(&["FLUSHALL"]);
        sleep(Duration::from_millis(100)).await;
        proxies[rounds % 2].process.signal(Signal::SIGCONT);
        wait_for_more_tokens().await;
        rounds += 1;
    }

    stop.store(true, Ordering::Relaxed);
    workers.join_all().await;

    let issued = issued.lock().unwrap();
    println!(
        "{} tokens over {} losses of the counter, none repeated, none fell; {} attempts without one; highest {}",
        issued.tokens.len(),
        5 * rounds,
        issued.failed,
        issued.highest
    );
    assert!(rounds > 0);
    assert!(issued.tokens.len() >= wanted);
}

/// Advances the counter to the end of its token block, issues the last token and returns it.
async fn exhaust_block(cluster: &Cluster, proxy: &Proxy) -> u64 {
    let stored = cluster.counter().cli(&["GET", "redlockd:fence:counter"]);
    let words: Vec<&str> = stored.split(' ').collect();
    let end: u64 = words[3].parse().unwrap();
    cluster.counter().cli(&[
        "SET",
        "redlockd:fence:counter",
        &format!("run {} {} {end}", words[1], end - 1),
    ]);

    let last = granted(&mut proxy.client().await, request_for("last")).await;
    assert_eq!(token(&last), end);
    end
}

/// Otherwise the node could not be part of a quorum for as long as the counter runs.
#[tokio::test]
async fn a_node_that_missed_a_block_learns_the_next() {
    let mut cluster = bootstrap_with_volatile_counter(Deployment::nodes(3).patient()).await;
    let proxy = cluster.proxy().start().await;
    granted(&mut proxy.client().await, request_for("a")).await;

    assert_eq!(cluster.nodes[2].cli(&["SET", "redlockd:fence:ceiling", "5 another"]), "OK");
    cluster.nodes[0].kill();
    let end = exhaust_block(&cluster, &proxy).await;

    let next = until("a token of the next block", || async {
        try_acquire(&mut proxy.client().await, request_for("next")).await.as_ref().map(token)
    })
    .await;
    assert!(next > end, "{next} after {end}");
    assert!(!cluster.nodes[2].cli(&["GET", "redlockd:fence:ceiling"]).contains("another"));
}

/// An aborted migration can leave such a block behind.
#[tokio::test]
async fn a_later_block_on_only_the_slowest_node_does_not_stop_the_tokens() {
    let cluster =
        bootstrap_with_volatile_counter(Deployment::nodes(3).patient().named_nodes()).await;
    let slow = FaultGate::in_front_of(cluster.nodes[2].port).await;
    let urls = [&cluster.urls()[..2], &[slow.url()]].concat();
    let proxy = cluster.proxy().urls(&urls).start().await;
    let first = token(&granted(&mut proxy.client().await, request_for("a")).await);

    slow.set(GateFaults { delay: Duration::from_millis(50), ..Default::default() });
    let later = first.next_multiple_of(BLOCK_SIZE) + 1_000 * BLOCK_SIZE;
    let block = format!("{later} {}", cluster.counter().info("run_id"));
    assert_eq!(cluster.nodes[2].cli(&["SET", "redlockd:fence:ceiling", &block]), "OK");

    until("a block above that of the slow node", || async {
        let counter = cluster.counter().cli(&["GET", "redlockd:fence:counter"]);
        counter.split(' ').nth(3)?.parse().ok().filter(|end: &u64| *end > later)
    })
    .await;
    assert!(token(&granted(&mut proxy.client().await, request_for("b")).await) > later);
}

/// Two proxies use different counter servers, through misconfiguration or a DNS change. Tokens keep
/// increasing, but each switch uses up a token block.
#[tokio::test]
async fn two_counter_servers_keep_tokens_increasing_and_are_reported() {
    let counters = [Redis::start(&[]), Redis::start(&[])];

    // One address leads to two servers, so the proxies cannot detect the conflict by their URLs.
    let gate = FaultGate::in_front_of(counters[0].port).await;
    let Deployment { cluster, proxy } =
        Deployment::nodes(3).patient().flags(&["--fencing-url", &gate.url()]).start().await;
    gate.redirect_new_connections_to(counters[1].port);
    let proxies = [proxy, cluster.proxy().start().await];

    let mut last = 0;
    let mut changes = 0;
    let refusal = loop {
        assert!(changes < 1_000, "the conflict was not reported");

        // A proxy reconnects when it reads the other server's token block.
        gate.redirect_new_connections_to(counters[changes % 2].port);
        let mut client = proxies[changes % 2].client().await;
        let outcome = match client.acquire(request_for(&format!("a/{changes}"))).await {
            Ok(response) => response.into_inner().outcome,
            Err(status) => break status,
        };

        let Some(proto::acquire_response::Outcome::Granted(grant)) = outcome else {
            panic!("a free lock is contended")
        };
        assert!(token(&grant) > last, "{} after {last}", token(&grant));
        last = token(&grant);
        changes += 1;
    };

    assert!(changes >= 10, "{changes} changes: {refusal}");
    let run_ids = counters.each_ref().map(|counter| counter.info("run_id"));
    assert_unavailable(&refusal, &["no fencing token", "two servers", &run_ids[0], &run_ids[1]]);
}
