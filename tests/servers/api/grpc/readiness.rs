//! Tests that a proxy stays in its load balancer while it can keep leases, and no longer.

use std::assert_matches;

use redlockd::proto::{AcquireRequest, ReleaseOutcome, renew_response};
use tonic_health::pb::health_check_response::ServingStatus;

use super::lifecycle::{LOCK_SERVICE, health, wait_for_lock_service};
use crate::support::*;

/// The readiness probe of the manifests and the Helm chart.
const SHIPPED_PROBE: &str = "/readyz?exclude=full&exclude=counter";

/// Waits until `/readyz` fails with `reason`.
async fn wait_until_not_ready(proxy: &Proxy, reason: &str) {
    until(reason, async || {
        // A refused acquire makes the proxy test its writes sooner.
        let request = AcquireRequest { ttl: millis(200), ..request_for("probe") };
        let _ = proxy.client().await.acquire(request).await;

        let (status, text) = proxy.http_get("/readyz").await;
        (status == 503 && text.contains(reason)).then_some(())
    })
    .await;
}

async fn assert_in_rotation(proxy: &Proxy) {
    // The gRPC status is updated every 250 ms, so an immediate check would always pass.
    tokio::time::sleep(std::time::Duration::from_millis(600)).await;
    assert_eq!(health(proxy, LOCK_SERVICE).await, ServingStatus::Serving);
    assert_eq!(proxy.http_get(SHIPPED_PROBE).await, (200, "ready\n".to_owned()));
}

async fn wait_until_out_of_rotation(proxy: &Proxy) {
    wait_for_lock_service(proxy, ServingStatus::NotServing).await;
    assert_eq!(proxy.http_get(SHIPPED_PROBE).await.0, 503);
}

#[tokio::test]
async fn a_counter_outage_or_full_nodes_remove_no_proxy_but_a_lost_quorum_does() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(240), ..request_for("job") };
    let lock_id = granted(&mut client, request).await.lock_id;

    cluster.counter().cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    wait_until_not_ready(&proxy, "rejects writes").await;
    assert_in_rotation(&proxy).await;

    cluster.counter_mut().kill();
    wait_until_not_ready(&proxy, "is unreachable").await;
    assert_in_rotation(&proxy).await;
    assert_eq!(proxy.http_get("/readyz?exclude=counter").await.0, 200);
    assert_eq!(proxy.http_get("/readyz?exclude=full").await.0, 503);

    for node in &cluster.nodes {
        node.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    }
    wait_until_not_ready(&proxy, "memory").await;
    assert_in_rotation(&proxy).await;
    assert_eq!(proxy.http_get("/readyz?exclude=counter").await.0, 503);

    let renewal = renew(&mut client, &lock_id, seconds(240)).await;
    assert_matches!(renewal, renew_response::Outcome::Renewed(_));
    assert_eq!(release(&mut client, &lock_id).await, ReleaseOutcome::Released);

    cluster.nodes[..2].iter_mut().for_each(Redis::kill);
    wait_until_out_of_rotation(&proxy).await;
}

#[tokio::test]
async fn a_proxy_whose_counter_has_never_worked_halts_a_rollout() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().start().await;
    granted(&mut proxy.client().await, request_for("job")).await;

    cluster.counter().cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    let unwritable = cluster.proxy().spawn().await;
    wait_until_not_ready(&unwritable, "rejects writes").await;
    unwritable.wait_for_voting(3).await;
    wait_until_out_of_rotation(&unwritable).await;

    cluster.counter_mut().kill();
    let unreachable = cluster.proxy().spawn().await;
    unreachable.wait_for_voting(3).await;
    wait_until_out_of_rotation(&unreachable).await;

    cluster.counter_mut().restart();
    wait_for_lock_service(&unreachable, ServingStatus::Serving).await;
}

#[tokio::test]
async fn a_proxy_with_another_counter_server_leaves_the_rotation() {
    let Deployment { cluster, proxy } =
        Deployment::nodes(3).counter_server().patient().flags(&LASTING_COUNTER_USE).start().await;
    granted(&mut proxy.client().await, request_for("job")).await;
    cluster.wait_for_counter_in_use().await;

    let other_counter = Redis::start(&[]);
    let stray = cluster.proxy().counter_url(&other_counter.url()).spawn().await;
    wait_until_not_ready(&stray, "fencing.url").await;
    wait_until_out_of_rotation(&stray).await;
}

#[tokio::test]
async fn a_reload_during_a_counter_outage_removes_no_proxy() {
    let mut cluster = Deployment::nodes(3).counter_server().patient().bootstrap().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("redlockd.toml");
    let write_file = |counter_url: &str| {
        let urls = cluster.urls();
        let text = format!("[nodes]\nurls = {urls:?}\n[fencing]\nurl = {counter_url:?}\n");
        std::fs::write(&file, text).unwrap();
    };

    write_file(&cluster.counter().url());
    let proxy = Proxy::builder().config_file(&file).patient().start().await;
    granted(&mut proxy.client().await, request_for("job")).await;

    cluster.counter().pause();
    wait_until_not_ready(&proxy, "is unreachable").await;

    // Each reload replaces the connections, and the second must inherit from the first.
    for _ in 0..2 {
        let address = format!("127.0.0.1:{}", free_port());
        write_file(&format!("redis://{address}"));
        wait_until_not_ready(&proxy, &address).await;
        assert_in_rotation(&proxy).await;
    }
    cluster.counter_mut().kill();
}
