//! Tests observability: metrics, health probes, logs, traces and the status page.
mod activity;
mod certificates;
mod dashboard;
mod debug_log;
mod false_alarms;
mod finished_jobs;
mod lease_ages;

use std::collections::BTreeSet;

use redlockd::proto;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_redis::metrics::CATALOGUE;

use crate::support::*;

#[cfg(target_os = "linux")]
mod stalls;
mod status_page;
mod status_page_load;
mod status_page_locks;
pub mod traces;

/// Calls `Acquire`, `Renew`, `Check`, `Get` and `Release` on `name` with various outcomes, and
/// returns the lock ID.
async fn exercise_rpcs(proxy: &Proxy, name: &str) -> String {
    let mut client = proxy.client().await;
    let lock_id = granted(&mut client, request_for(name)).await.lock_id;
    contended(&mut client, request_for(name)).await;
    let waiting = proto::AcquireRequest { wait: millis(50), ..request_for(name) };
    contended(&mut client, waiting).await;

    renew(&mut client, &lock_id, seconds(10)).await;
    check(&mut client, &lock_id).await;
    get(&mut client, name).await;
    client.acquire(request_for("")).await.unwrap_err();

    release(&mut client, &lock_id).await;
    release(&mut client, &lock_id).await;
    lock_id
}

/// Starts a proxy that also exports the optional series, and lets anybody do everything.
async fn with_every_metric() -> (Deployment, tempfile::NamedTempFile) {
    let access = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&access, "anybody = { lock = ['*'], operate = true }").unwrap();

    let deployment = Deployment::nodes(3)
        .patient()
        .flags(&["--metrics-prefixes", "orders/", "--access-protect-metrics", "true"])
        .flags(&["--access-file", access.path().to_str().unwrap()]);
    (deployment.start().await, access)
}

#[tokio::test]
async fn every_metric_is_exported_and_updated() {
    let (Deployment { cluster, proxy }, _access) = with_every_metric().await;

    exercise_rpcs(&proxy, "orders/42").await;
    proxy.idle().await;

    let requests =
        |rpc, outcome| format!("redlock_requests_total{{rpc=\"{rpc}\",outcome=\"{outcome}\"}}");
    for (rpc, outcome, expected) in [
        ("Acquire", "granted", 1.0),
        ("Acquire", "contended", 2.0),
        ("Acquire", "invalid_argument", 1.0),
        ("Renew", "renewed", 1.0),
        ("Check", "held", 1.0),
        ("Get", "held", 1.0),
        ("Release", "released", 1.0),
        ("Release", "not_held", 1.0),
    ] {
        assert_eq!(proxy.metric(&requests(rpc, outcome)).await, expected, "{rpc} {outcome}");
    }

    assert_eq!(proxy.metric("redlock_attempts_total{outcome=\"granted\"}").await, 1.0);
    // The waiting request may time out before it makes its own attempt.
    assert!(proxy.metric("redlock_attempts_total{outcome=\"contended\"}").await >= 1.0);
    assert_eq!(proxy.metric("redlock_renewals_total{outcome=\"renewed\"}").await, 1.0);
    assert_eq!(proxy.metric("redlock_hold_duration_seconds_count").await, 1.0);
    assert_eq!(
        proxy.metric("redlock_group_nodes{group=\"default\"}").await,
        cluster.nodes.len() as f64
    );
    assert_eq!(proxy.metric("redlock_wait_duration_seconds_count").await, 1.0);
    assert_eq!(proxy.metric("redlock_waiters").await, 0.0);
    assert_eq!(proxy.metric("redlock_validity_left_ratio_count").await, 1.0);
    assert_eq!(proxy.metric("redlock_fencing_tokens_total").await, 1.0);
    assert!(proxy.metric("redlock_fencing_last_token").await > 1e15);
    assert_eq!(proxy.metric("redlock_quorum_margin").await, 1.0);

    let node = cluster.nodes[0].address();
    assert_eq!(proxy.metric(&format!("redlock_node_up{{node=\"{node}\"}}")).await, 1.0);
    assert!(
        proxy.metric(&format!("redlock_node_batch_size_count{{node=\"{node}\"}}")).await >= 5.0
    );
    assert!(proxy.metric("process_resident_memory_bytes").await > 1e6);

    let text = proxy.scrape().await;
    for (name, _, help) in CATALOGUE {
        assert!(text.contains(&format!("# HELP {name} {help}")), "{name}");
    }
    assert!(!text.contains("orders/42"), "lock names are never labels");
}

/// Many tests expect a metric to be 0, which a dead proxy must not satisfy.
#[tokio::test]
#[should_panic(expected = "cannot scrape")]
async fn a_failed_scrape_fails_the_test() {
    let mut deployment = Deployment::nodes(1).patient().start().await;
    deployment.proxy.process.kill();
    deployment.proxy.process.wait_for_exit().await;

    deployment.proxy.metric("redlock_waiters").await;
}

#[tokio::test]
async fn lock_names_do_not_create_metric_series() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    let series = || async {
        let text = proxy.scrape().await;
        let names = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.rsplit_once(' '));
        names.map(|(name, _)| name.to_owned()).collect::<BTreeSet<String>>()
    };

    for name in ["a", "b/1"] {
        exercise_rpcs(proxy, name).await;
    }
    let before = series().await;

    for number in 0..50 {
        exercise_rpcs(proxy, &format!("c/{number}")).await;
    }
    assert_eq!(series().await, before, "more names make no more series");
    assert!(before.iter().all(|name| !name.contains("prefix=") && !name.contains("identity=")));
}

#[tokio::test]
async fn readiness_reflects_whether_locks_can_be_granted() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().counter_server().flags(&SHORT_TTL).start().await;

    assert_eq!(proxy.http_get("/livez").await.0, 200);
    let (status, text) = proxy.http_get("/readyz?verbose").await;
    assert_eq!(status, 200);
    for node in &cluster.nodes {
        assert!(text.contains(&format!("node {}: up", node.address())), "{text}");
    }

    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let text = until("a lost quorum to show", || async {
        let (status, text) = proxy.http_get("/readyz?verbose").await;
        (status == 503).then_some(text)
    })
    .await;
    assert!(text.contains("1 node can vote, 2 are needed"), "{text}");
    assert!(text.contains(&format!("node {}: down", cluster.nodes[0].address())), "{text}");
    assert_eq!(proxy.http_get("/livez").await.0, 200, "the process is still alive");
    assert_eq!(proxy.metric("redlock_quorum_margin").await, -1.0);

    cluster.nodes[0].restart();
    proxy.ready().await;

    cluster.counter_mut().kill();
    let text = until("the lost counter to show", || async {
        let (status, text) = proxy.http_get("/readyz").await;
        (status == 503).then_some(text)
    })
    .await;
    assert_contains(&text, &[&cluster.counter().address(), "counter server"]);
}

#[tokio::test]
async fn logs_omit_secrets_and_by_default_individual_requests() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    for (level, format) in [("trace", "text"), ("trace", "json")] {
        let flags = ["--log-level", level, "--log-format", format];
        let proxy = cluster.proxy().flags(&flags).start().await;
        let lock_id = exercise_rpcs(&proxy, "orders/42").await;

        let secret = LockId::decode(&lock_id).unwrap().value.as_str().to_owned();
        let log = proxy.log();
        assert!(log.len() > 1000, "{level} logs nothing");
        assert!(!log.contains(&lock_id), "a secret is in the log");
        assert!(!log.contains(&secret), "a secret is in the log");
        assert!(format == "text" || log.lines().all(|line| line.starts_with('{')), "{log}");
    }

    let proxy = cluster.proxy().start().await;
    let before = proxy.log();
    for number in 0..20 {
        exercise_rpcs(&proxy, &number.to_string()).await;
    }

    assert_eq!(proxy.log(), before);
    assert!(before.contains(&cluster.nodes[0].address()), "{before}");
}
