//! Tests that waiters that cancel or disappear leave no keys, tasks or subscriptions behind.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use redlockd::proto::AcquireRequest;
use redlockd::proto::lock_service_client::LockServiceClient;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::support::fault_gate::{FaultGate, GateFaults};
use crate::support::*;

const LONG_TTL_SECONDS: u64 = 280;

fn waiting(name: &str) -> AcquireRequest {
    AcquireRequest { ttl: seconds(LONG_TTL_SECONDS), wait: seconds(250), ..request_for(name) }
}

/// Waits until there are no waiters, keys, tasks, in-flight requests or subscriptions.
async fn wait_for_cleanup(cluster: &Cluster, proxy: &Proxy) {
    proxy.wait_for_metric("redlock_waiters", 0).await;
    proxy.idle().await;
    cluster.wait_for_no_keys().await;

    for gauge in ["redlock_tasks", "redlock_inflight_requests"] {
        proxy.wait_for_metric(gauge, 0).await;
    }
    until("the subscriptions to end", || async {
        (proxy.metric_sum("redlock_node_listening", "").await == 0.0).then_some(())
    })
    .await;
}

/// Returns the lock name for a waiter. Even-numbered waiters share ten names, and odd-numbered ones
/// each have their own.
fn name(number: usize) -> String {
    if number.is_multiple_of(2) {
        format!("shared/{}", number % 20)
    } else {
        format!("own/{number}")
    }
}

/// Five thousand clients wait for held locks and cancel at random times.
#[tokio::test]
#[ignore = "slow"]
async fn cancelled_waiters_leak_no_keys_or_memory() {
    const WAITERS: usize = 5_000;
    const CONNECTIONS: usize = 10;

    let mut rng = StdRng::seed_from_u64(rand::random());
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;

    let mut holder = proxy.client().await;
    let mut held = Vec::new();
    for name in (0..WAITERS).map(name).collect::<std::collections::BTreeSet<_>>() {
        let request = AcquireRequest { ttl: seconds(LONG_TTL_SECONDS), ..request_for(&name) };
        held.push(granted(&mut holder, request).await.lock_id);
    }

    let round = async |rng: &mut StdRng| {
        let mut channels = Vec::new();
        for _ in 0..CONNECTIONS {
            channels.push(proxy.channel().await);
        }
        let waiters: Vec<_> = (0..WAITERS)
            .map(|number| {
                let mut client = LockServiceClient::new(channels[number % CONNECTIONS].clone());
                let cancel_after_ms = rng.random_range(0..3_000);
                let request = waiting(&name(number));
                tokio::spawn(async move {
                    timeout(Duration::from_millis(cancel_after_ms), client.acquire(request)).await
                })
            })
            .collect();

        for waiter in waiters {
            let response = waiter.await.unwrap();
            assert!(
                response.is_err(),
                "the lock is held, and the connection is open: {response:?}"
            );
        }
        proxy.wait_for_metric("redlock_waiters", 0).await;
    };

    // Reused allocations stop growing after a few rounds, whereas a leak grows in every round.
    let mut memory: Vec<u64> = Vec::new();
    let has_grown = |memory: &[u64]| match memory {
        // By more than a twentieth.
        [before @ .., last] => before.iter().all(|before| 20 * last > 21 * before),
        [] => true,
    };
    while has_grown(&memory) {
        assert!(memory.len() < 6, "memory grows in every round: {memory:?} KiB");
        round(&mut rng).await;
        memory.push(proxy.resident_kib());
    }
    println!("memory after {WAITERS} waiters, and as many again: {memory:?} KiB");

    for lock_id in held {
        release(&mut holder, &lock_id).await;
    }
    wait_for_cleanup(&cluster, &proxy).await;
}

/// Simulates client hosts that disappear: their connections stay open, but no more data arrives.
#[tokio::test]
async fn waiters_on_dead_connections_are_removed() {
    const MACHINES: u32 = 20;
    const WAITERS: u32 = 50;

    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut holder = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(LONG_TTL_SECONDS), ..request_for("orders/42") };
    let held = granted(&mut holder, request).await;

    let mut machines = Vec::new();
    for _ in 0..MACHINES {
        let gate = FaultGate::in_front_of(proxy.grpc.port()).await;
        let channel: Channel = Endpoint::from_shared(format!("http://{}", gate.address))
            .unwrap()
            .connect()
            .await
            .unwrap();
        let waiters: Vec<_> = (0..WAITERS)
            .map(|_| {
                let mut client = LockServiceClient::new(channel.clone());
                tokio::spawn(async move { client.acquire(waiting("orders/42")).await })
            })
            .collect();
        machines.push((gate, waiters));
    }
    proxy.wait_for_metric("redlock_waiters", MACHINES * WAITERS).await;

    for (gate, _) in &machines {
        gate.set(GateFaults { requests: true, replies: true, ..GateFaults::default() });
    }

    // The dead waiters ahead of this one must be removed, so that it is next in the queue.
    let mut alive = proxy.client().await;
    let last = tokio::spawn(async move { granted(&mut alive, waiting("orders/42")).await });
    proxy.wait_for_metric("redlock_waiters", MACHINES * WAITERS + 1).await;
    proxy.wait_for_metric("redlock_waiters", 1).await;

    release(&mut holder, &held.lock_id).await;
    let last = last.await.unwrap();
    release(&mut holder, &last.lock_id).await;

    machines.iter().flat_map(|(_, waiters)| waiters).for_each(|waiter| waiter.abort());
    drop(machines);
    wait_for_cleanup(&cluster, &proxy).await;
}
