//! Tests clients that cancel or disconnect during an acquire.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::*;

/// A cluster and proxy with a gate in front of each node and of the fencing counter.
struct GatedCluster {
    cluster: Cluster,
    nodes: Arc<Vec<FaultGate>>,
    counter: FaultGate,
    proxy: Proxy,
}

impl GatedCluster {
    async fn set_up() -> Self {
        let cluster =
            Deployment::nodes(5).counter_server().named_nodes().patient().bootstrap().await;
        let nodes = fault_gate::in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
        let counter = FaultGate::in_front_of(cluster.counter().port).await;

        let counter_url = counter.url();
        let flags = [&NO_TIMEOUTS[..], &["--fencing-url", &counter_url]].concat();
        let proxy = proxy_behind(&cluster, &nodes, &flags).await;
        Self { cluster, nodes, counter, proxy }
    }

    async fn abandoned(&self) -> f64 {
        self.proxy.metric(ABANDONED_ATTEMPTS).await
    }

    /// Returns the number of `Acquire` requests that the proxy answered with a grant.
    async fn grants_sent(&self) -> usize {
        let series = "redlock_requests_total{rpc=\"Acquire\",outcome=\"granted\"}";
        self.proxy.metric(series).await as usize
    }

    /// Waits until the proxy has processed every cancellation sent on `channel`.
    async fn wait_for_cancellations(&self, channel: &Channel) {
        // The stream resets are sent before the second of these calls, and frames arrive in order.
        let mut operator =
            proto::operator_service_client::OperatorServiceClient::new(channel.clone());
        for _ in 0..3 {
            operator.list_nodes(proto::ListNodesRequest {}).await.unwrap();
        }
        self.proxy.wait_for_metric("redlock_inflight_requests", 0).await;
    }

    fn names_left(&self) -> BTreeSet<String> {
        self.cluster.keys_on(&[0, 1, 2, 3, 4]).into_iter().collect()
    }
}

/// Prevents grants by holding back the requests or replies of either a quorum of nodes or the
/// counter.
fn block_random_dependency(gated: &GatedCluster, rng: &mut StdRng) {
    let hold = if rng.random() { FaultGate::hold_requests } else { FaultGate::hold_replies };
    if rng.random_ratio(1, 3) {
        hold(&gated.counter);
        return;
    }

    let mut nodes: Vec<usize> = (0..5).collect();
    nodes.shuffle(rng);
    nodes[..rng.random_range(3..=5)].iter().for_each(|node| hold(&gated.nodes[*node]));
}

/// Cancels acquires while a gate blocks the grant, and opens the gate only after the proxy has seen
/// the cancellation.
///
/// This excludes a cancellation that crosses the response on the network. No server can handle that
/// case, and the lease then expires with its TTL.
#[tokio::test]
async fn a_thousand_cancelled_acquires_leave_no_keys() {
    let mut rng = seeded_rng();
    let gated = GatedCluster::set_up().await;
    let channel = gated.proxy.channel().await;

    let mut rounds = 0;
    let mut calls = 0;
    let mut refused = 0;
    while gated.abandoned().await < 1_000.0 {
        rounds += 1;
        assert!(rounds <= 500, "few cancellations fall in the middle of an attempt");

        block_random_dependency(&gated, &mut rng);
        let attempts: Vec<_> = (0..40)
            .map(|call| {
                // Some calls contend for the same lock.
                let name = if rng.random_ratio(1, 4) {
                    format!("shared/{}", call % 3)
                } else {
                    format!("own/{rounds}/{call}")
                };
                let delay = Duration::from_micros(rng.random_range(0..10_000));
                let cancel_after = Duration::from_micros(rng.random_range(0..20_000));
                let mut client = LockServiceClient::new(channel.clone());
                tokio::spawn(async move {
                    sleep(delay).await;
                    timeout(cancel_after, client.acquire(long_lease_request(&name))).await
                })
            })
            .collect();

        for attempt in attempts {
            calls += 1;
            match attempt.await.unwrap() {
                // Dropped, and so cancelled.
                Err(_) => {}
                Ok(response) => {
                    let outcome = response.unwrap().into_inner().outcome.unwrap();
                    assert_matches!(outcome, acquire_response::Outcome::Contended(_));
                    refused += 1;
                }
            }
        }
        gated.wait_for_cancellations(&channel).await;

        // Open the gates one by one. Sometimes the next round begins before the cleanup ends.
        let mut gates: Vec<&FaultGate> = gated.nodes.iter().chain([&gated.counter]).collect();
        gates.shuffle(&mut rng);
        for gate in gates {
            sleep(Duration::from_micros(rng.random_range(0..2_000))).await;
            gate.open();
        }
        if rng.random() {
            gated.proxy.idle().await;
        }
    }

    gated.proxy.idle().await;
    gated.cluster.wait_for_no_keys().await;
    assert_eq!(gated.proxy.metric("redlock_tasks").await, 0.0);
    assert_eq!(gated.grants_sent().await, 1, "only the warm-up was granted");

    println!(
        "{calls} acquires in {rounds} rounds: {} abandoned in the middle, {} requests cancelled, {refused} refused",
        gated.abandoned().await,
        gated.proxy.metric("redlock_requests_total{rpc=\"Acquire\",outcome=\"cancelled\"}").await,
    );
}

/// Cancels acquires at arbitrary times. Keys may remain only for grants that the proxy had sent and
/// the client did not read.
#[tokio::test]
async fn cancellations_leave_keys_only_for_grants_already_sent() {
    let mut rng = seeded_rng();
    let gated = GatedCluster::set_up().await;
    let channel = gated.proxy.channel().await;
    let mut client = LockServiceClient::new(channel.clone());

    let mut received = 0;
    let mut cancelled = 0;
    for round in 0..100 {
        // Most rounds block the grants briefly.
        if rng.random_ratio(2, 3) {
            block_random_dependency(&gated, &mut rng);
        }
        let attempts: Vec<_> = (0..10)
            .map(|call| {
                let mut client = client.clone();
                let cancel_after = Duration::from_micros(rng.random_range(0..20_000));
                let name = format!("orders/{round}/{call}");
                tokio::spawn(async move {
                    timeout(cancel_after, client.acquire(long_lease_request(&name))).await
                })
            })
            .collect();

        sleep(Duration::from_micros(rng.random_range(0..10_000))).await;
        gated.nodes.iter().chain([&gated.counter]).for_each(FaultGate::open);
        for attempt in attempts {
            match attempt.await.unwrap() {
                Err(_) => cancelled += 1,
                Ok(response) => {
                    let outcome = response.unwrap().into_inner().outcome.unwrap();
                    let acquire_response::Outcome::Granted(grant) = outcome else {
                        panic!("{outcome:?}")
                    };
                    received += 1;
                    assert_eq!(
                        release(&mut client, &grant.lock_id).await,
                        ReleaseOutcome::Released
                    );
                }
            }
        }
    }

    gated.wait_for_cancellations(&channel).await;
    gated.proxy.idle().await;

    // The warm-up was granted too.
    let sent = gated.grants_sent().await - 1;
    let crossed = sent - received;
    until("no more keys than grants that crossed their cancellation", || async {
        (gated.names_left().len() <= crossed).then_some(())
    })
    .await;

    println!(
        "{received} received, {cancelled} cancelled ({} in the middle), {crossed} of them after the answer, {} keys left of these",
        gated.abandoned().await,
        gated.names_left().len()
    );
    assert!(cancelled >= 100, "only {cancelled} calls were cancelled");
    assert!(gated.abandoned().await > 0.0, "no cancellation interrupted an attempt");
}

/// Covers both waiters that cancel their request and waiters that lose their connection.
#[tokio::test]
async fn disconnected_waiters_leave_no_keys_or_tasks() {
    let mut rng = seeded_rng();
    let cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxy = start_warm(cluster.proxy().flags(&NO_TIMEOUTS)).await;
    let mut holder = proxy.client().await;
    let held = granted(&mut holder, long_lease_request("orders/42")).await;

    let countdown = CancellationToken::new();
    let mut channels = Vec::new();
    let mut waiters = Vec::new();
    for _ in 0..8 {
        let channel = proxy.channel().await;
        for _ in 0..25 {
            let mut client = LockServiceClient::new(channel.clone());
            let cancel_after = Duration::from_millis(rng.random_range(0..800));
            let countdown = countdown.clone();
            let give_up = async move {
                countdown.cancelled().await;
                sleep(cancel_after).await;
            };
            waiters.push(tokio::spawn(async move {
                let request = proto::AcquireRequest {
                    wait: seconds(3_600),
                    ..long_lease_request("orders/42")
                };
                tokio::select! {
                    _ = client.acquire(request) => false,
                    () = give_up => true,
                }
            }));
        }
        channels.push(channel);
    }

    // No waiter gives up before enough of them have reached the queue.
    until("at least 100 waiters", || async {
        (proxy.metric("redlock_waiters").await >= 100.0).then_some(())
    })
    .await;
    countdown.cancel();
    for waiter in waiters {
        assert!(waiter.await.unwrap(), "nobody is answered while it is held");
    }

    // These waiters lose their connection when their runtime shuts down.
    let url = proxy.url();
    let lost = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
            let waiters = (0..25).map(|_| {
                let mut client = LockServiceClient::new(channel.clone());
                let request = proto::AcquireRequest {
                    wait: seconds(3_600),
                    ..long_lease_request("orders/42")
                };
                async move {
                    timeout(Duration::from_millis(500), client.acquire(request)).await.is_err()
                }
            });

            // The time-out of the outer one comes first: the futures are not dropped before the
            // runtime is.
            let waiting = futures::future::join_all(waiters);
            tokio::pin!(waiting);
            let _ = timeout(Duration::from_millis(200), &mut waiting).await;
        });
        runtime.shutdown_background();
    });
    tokio::task::spawn_blocking(move || lost.join().unwrap()).await.unwrap();

    proxy.wait_for_metric("redlock_waiters", 0).await;
    proxy.idle().await;
    drop(channels);

    assert_eq!(release(&mut holder, &held.lock_id).await, ReleaseOutcome::Released);
    proxy.idle().await;
    cluster.wait_for_no_keys().await;

    let requests =
        proxy.metric("redlock_requests_total{rpc=\"Acquire\",outcome=\"cancelled\"}").await;
    assert!(requests >= 100.0, "{requests} were cancelled while they waited");
}
