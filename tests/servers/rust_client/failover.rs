//! Tests that leases survive proxy failures and never have two holders. The oracle checks the
//! history that the client and its rivals observed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use redlockd::client::{Client, LossReason, Released};
use redlockd::proto::{self, AcquireRequest};
use tokio::time::Instant;

use super::recording::{RecordedLease, RivalClient, assert_no_violations};
use super::{LONG, client_of, start_two_proxies};
use crate::faults::random::recorder::HistoryRecorder;
use crate::support::*;

/// Returns the number of leases to fail over: the `LEASES` environment variable, or 100.
fn lease_count() -> usize {
    std::env::var("LEASES").ok().map_or(100, |leases| leases.parse().unwrap())
}

/// Number of leases whose remaining TTL is compared with the nodes in each round.
const NODE_CHECK_SAMPLES: usize = 20;

async fn acquire_all(
    recorder: &HistoryRecorder,
    client: &Client,
    ttl: Duration,
) -> Vec<RecordedLease> {
    let mut tasks = tokio::task::JoinSet::new();
    for index in 0..lease_count() {
        // With many concurrent requests, some may have to wait for capacity at the proxy.
        let request = client.lock(format!("orders/{index}")).ttl(ttl).wait(Duration::from_secs(60));
        let recorder = recorder.clone();
        tasks.spawn(async move { RecordedLease::acquire(&recorder, "the client", request).await });
    }
    tasks.join_all().await.into_iter().map(Result::unwrap).collect()
}

/// Lets the rival attempt a sample of the locks and reads their TTLs from the nodes, recording both
/// for the oracle.
async fn challenge_leases(cluster: &Cluster, rival: &mut RivalClient, leases: &[RecordedLease]) {
    for recorded in leases.iter().step_by(leases.len().div_ceil(50)) {
        rival.try_acquire(recorded.lease.name()).await;
    }
    for recorded in leases.iter().step_by(leases.len().div_ceil(NODE_CHECK_SAMPLES)) {
        recorded.record_node_expiry(cluster);
    }
    leases.iter().for_each(RecordedLease::record_state);
}

/// Waits until `proxy` has adopted all leases, and asserts that none was lost or changed its
/// fencing token.
async fn assert_leases_move_to(
    cluster: &Cluster,
    proxy: &Proxy,
    rival: &mut RivalClient,
    leases: &[RecordedLease],
) {
    let expected = leases.len() as f64;
    let started = Instant::now();
    while proxy.metric("redlock_session_leases").await != expected {
        challenge_leases(cluster, rival, leases).await;
        let lost = leases.iter().filter(|recorded| !recorded.lease.is_valid()).count();
        assert_eq!(lost, 0, "leases were lost after {:?}", started.elapsed());
        assert!(started.elapsed() < TEST_TIMEOUT, "timed out waiting for the leases to move");
    }

    // The client may not have received the last adoption response yet.
    let mut raw = proxy.client().await;
    for RecordedLease { lease, .. } in leases {
        until("the new lock id", || {
            let mut raw = raw.clone();
            async move { is_held(&mut raw, lease.lock_id().as_str()).await.then_some(()) }
        })
        .await;

        let proto::check_response::Outcome::Held(held) =
            check(&mut raw, lease.lock_id().as_str()).await
        else {
            panic!("{} is not held", lease.name());
        };
        assert_eq!(
            held.fencing,
            Some(proto::still_held::Fencing::FencingToken(lease.token().unwrap().get()))
        );
    }
    leases.iter().for_each(RecordedLease::record_state);
}

/// Releases all leases and asserts that the rival can then acquire each lock. The oracle checks
/// that the tokens increase.
async fn release_and_reacquire(rival: &mut RivalClient, leases: Vec<RecordedLease>) {
    let names: Vec<String> =
        leases.iter().map(|recorded| recorded.lease.name().to_owned()).collect();
    for recorded in leases {
        recorded.release_held().await;
    }

    for name in &names {
        rival.try_acquire(name).await;
    }
    assert_eq!(rival.release_all().await, names.len(), "what was released is free");
}

#[tokio::test]
async fn no_lease_is_lost_when_a_proxy_dies() {
    let (cluster, mut first, second) = start_two_proxies().await;
    let recorder = HistoryRecorder::new();
    let client = client_of(&[&first, &second]).await;
    let mut rival = RivalClient::connect(&recorder, &second).await;
    let leases = acquire_all(&recorder, &client, Duration::from_secs(10)).await;
    let expiries: Vec<Instant> =
        leases.iter().map(|recorded| recorded.lease.valid_until()).collect();

    first.process.kill();
    assert_leases_move_to(&cluster, &second, &mut rival, &leases).await;

    // Continue past the leases' original expiry.
    while expiries.iter().any(|expiry| *expiry >= Instant::now()) {
        challenge_leases(&cluster, &mut rival, &leases).await;
        assert!(leases.iter().all(|recorded| recorded.lease.is_valid()));
    }

    release_and_reacquire(&mut rival, leases).await;
    client.shutdown().await;
    cluster.wait_for_no_keys().await;
    assert_no_violations(&recorder, "a proxy dies");
}

#[tokio::test]
async fn no_lease_is_lost_when_a_proxy_is_suspended() {
    let (cluster, first, second) = start_two_proxies().await;
    let recorder = HistoryRecorder::new();
    let client = client_of(&[&first, &second]).await;
    let mut rival = RivalClient::connect(&recorder, &second).await;
    let leases = acquire_all(&recorder, &client, Duration::from_secs(10)).await;

    first.process.signal(Signal::SIGSTOP);
    assert_leases_move_to(&cluster, &second, &mut rival, &leases).await;

    // Operations that the first proxy resumes must not affect the leases that have moved.
    first.process.signal(Signal::SIGCONT);
    first.wait_for_metric("redlock_sessions", 0).await;
    first.idle().await;
    challenge_leases(&cluster, &mut rival, &leases).await;
    assert!(leases.iter().all(|recorded| recorded.lease.is_valid()));

    release_and_reacquire(&mut rival, leases).await;
    client.shutdown().await;
    cluster.wait_for_no_keys().await;
    assert_no_violations(&recorder, "a proxy stops");
}

#[tokio::test]
async fn leases_and_waiters_survive_a_proxy_shutdown() {
    let (cluster, mut first, second) = start_two_proxies().await;
    let recorder = HistoryRecorder::new();
    let client = client_of(&[&first, &second]).await;
    let mut rival = RivalClient::connect(&recorder, &second).await;
    let mut leases = acquire_all(&recorder, &client, LONG).await;

    let request = client.lock("orders/0").wait(LONG);
    let waiting = tokio::spawn({
        let recorder = recorder.clone();
        async move { RecordedLease::acquire(&recorder, "the waiter", request).await }
    });
    first.wait_for_metric("redlock_waiters", 1).await;

    first.process.signal(Signal::SIGTERM);
    assert_leases_move_to(&cluster, &second, &mut rival, &leases).await;
    second.wait_for_metric("redlock_waiters", 1).await;
    assert_eq!(first.process.wait_for_exit().await.code(), Some(0));

    let index = leases.iter().position(|recorded| recorded.lease.name() == "orders/0").unwrap();
    leases.swap_remove(index).release_held().await;
    let next = waiting.await.unwrap().unwrap();
    assert!(next.lease.is_valid());
    next.release_held().await;

    release_and_reacquire(&mut rival, leases).await;
    client.shutdown().await;
    cluster.wait_for_no_keys().await;
    assert_no_violations(&recorder, "a proxy shuts down");
}

/// The client must wait for the draining proxy's response. A retry at another proxy would find the
/// lock already released and report it as not held.
#[tokio::test]
async fn in_flight_release_at_a_draining_proxy_returns_freed() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let flags = ["--nodes-timeout", "60s", "--drain-timeout", "60s"];
    let mut first = cluster.proxy().flags(&flags).start().await;
    let second = cluster.proxy().flags(&flags).start().await;

    let client = Client::builder([first.url(), second.url()])
        .open_timeout(LONG)
        .patience(LONG)
        .connect()
        .await
        .unwrap();
    let lease = client.lock("orders/42").ttl(LONG).acquire().await.unwrap();
    first.idle().await;

    cluster.nodes.iter().for_each(Redis::pause);
    let releasing = tokio::spawn(lease.release());
    until("the release on its way to every node", || async {
        let nodes = first.nodes().await.nodes;
        nodes.iter().all(|node| node.queued + node.in_flight > 0).then_some(())
    })
    .await;

    first.process.signal(Signal::SIGTERM);
    second.wait_for_metric("redlock_sessions", 1).await;

    cluster.nodes.iter().for_each(Redis::resume);
    assert_eq!(releasing.await.unwrap(), Ok(Released::Freed));
    assert_eq!(first.process.wait_for_exit().await.code(), Some(0));

    let next = client.lock("orders/42").wait(LONG).acquire().await.unwrap();
    assert_eq!(next.release().await, Ok(Released::Freed));
    client.shutdown().await;
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn waiter_fails_over_to_another_proxy() {
    let (cluster, mut first, second) = start_two_proxies().await;
    let client = client_of(&[&first, &second]).await;
    let mut raw = second.client().await;
    let held =
        granted(&mut raw, AcquireRequest { ttl: seconds(240), ..request_for("orders/42") }).await;

    let waiting = tokio::spawn(client.lock("orders/42").ttl(LONG).wait(Duration::MAX).acquire());
    first.wait_for_metric("redlock_waiters", 1).await;

    first.process.kill();
    second.wait_for_metric("redlock_waiters", 1).await;

    release(&mut raw, &held.lock_id).await;
    let lease = waiting.await.unwrap().unwrap();
    assert!(lease.token().unwrap().get() > token(&held));

    drop(lease);
    client.shutdown().await;
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn leases_of_a_dead_proxy_are_released_through_another() {
    let (cluster, mut first, second) = start_two_proxies().await;
    let client = client_of(&[&first, &second]).await;
    let recorder = HistoryRecorder::new();
    let leases = acquire_all(&recorder, &client, LONG).await;

    first.process.kill();
    let releases = leases.into_iter().map(RecordedLease::release);
    for released in futures::future::join_all(releases).await {
        assert!(released.is_ok(), "{released:?}");
    }

    client.shutdown().await;
    cluster.wait_for_no_keys().await;
    assert_no_violations(&recorder, "releases through another proxy");
}

#[tokio::test]
async fn client_reports_loss_before_expiry_when_no_proxy_responds() {
    let (cluster, first, second) = start_two_proxies().await;
    let client = client_of(&[&first, &second]).await;
    let request =
        client.lock("orders/42").ttl(Duration::from_secs(4)).notice(Duration::from_secs(1));
    let lease = request.acquire().await.unwrap();
    let is_on_every_node = || cluster.nodes.iter().all(|node| node.pttl("orders/42").is_some());
    until("the lock on every node", || async { is_on_every_node().then_some(()) }).await;

    for proxy in [&first, &second] {
        proxy.process.signal(Signal::SIGSTOP);
    }
    let lost = lease.lost().await;
    assert_eq!(lost.reason, LossReason::NotRenewed, "{lost}");
    // The keys on the nodes outlive the validity reported to the client. Reading the nodes takes
    // time, so the validity is read last.
    assert!(is_on_every_node() || lease.valid_for() == Duration::ZERO);

    for proxy in [&first, &second] {
        proxy.process.signal(Signal::SIGCONT);
    }
    assert!(!lease.is_valid(), "what is lost stays lost");

    drop(lease);
    client.shutdown().await;
    cluster.wait_for_no_keys().await;
}

/// Kills two of three proxies in turn while eight workers compete for one lock.
#[tokio::test]
async fn mutual_exclusion_holds_while_proxies_are_killed() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let mut proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let third = cluster.proxy().start().await;

    let recorder = HistoryRecorder::new();
    let grants = Arc::new(AtomicU64::new(0));
    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..8 {
        let mut urls = [proxies[0].url(), proxies[1].url(), third.url()];
        urls.rotate_left(worker % 3);
        let recorder = recorder.clone();
        let grants = grants.clone();
        workers.spawn(async move {
            let client = Client::connect(urls).await.unwrap();
            while grants.load(Ordering::SeqCst) < 300 {
                let request = client.lock("orders/42").ttl(Duration::from_secs(3)).wait(LONG);
                let Ok(recorded) =
                    RecordedLease::acquire(&recorder, &format!("worker {worker}"), request).await
                else {
                    continue;
                };

                tokio::time::sleep(Duration::from_millis(rand::random_range(0..20))).await;
                recorded.record_state();
                grants.fetch_add(1, Ordering::SeqCst);
                assert!(recorded.release().await.is_ok());
            }
            client.shutdown().await;
        });
    }

    for proxy in &mut proxies {
        let before = grants.load(Ordering::SeqCst);
        until("some turns", || async {
            (grants.load(Ordering::SeqCst) >= before + 50).then_some(())
        })
        .await;
        proxy.process.kill();
    }
    workers.join_all().await;

    cluster.wait_for_no_keys().await;
    let history = assert_no_violations(&recorder, "one lock, and proxies that die");
    assert!(history.leases.len() >= 300);
}
