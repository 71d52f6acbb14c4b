//! Tests that a node that evicts keys is treated as having lost data.

use super::*;

const EVICTING: [&str; 4] = ["--maxmemory", "4mb", "--maxmemory-policy", "volatile-ttl"];

/// Returns a deployment of `first` and two ordinary nodes.
fn three_nodes_with(first: Redis) -> DeploymentBuilder {
    Deployment::on(vec![first, Redis::start(&[]), Redis::start(&[])]).patient()
}

/// Starts three nodes. The first evicts keys and refuses `CONFIG`, like a managed server.
fn with_managed_node() -> DeploymentBuilder {
    three_nodes_with(Redis::start(&[&EVICTING[..], &["--rename-command", "CONFIG", ""]].concat()))
}

/// Applies the [`EVICTING`] options to a running server.
fn enable_eviction(node: &Redis) {
    for option in EVICTING.chunks(2).rev() {
        node.cli(&["CONFIG", "SET", &option[0][2..], option[1]]);
    }
}

/// Fills the server until it evicts every key that has an expiry, then frees the memory.
fn evict(node: &Redis) {
    node.cli(&["SETRANGE", "cache", "8000000", "x"]);
    node.cli(&["DEL", "cache"]);
    assert_ne!(node.info("evicted_keys"), "0");
}

/// Asserts that `job` stays locked, and that the first node gets it back in a recovery that
/// replaces the incarnation ID `previous`.
async fn assert_recovers(cluster: &Cluster, proxy: &Proxy, previous: IncarnationId) {
    assert_not_granted(proxy, "job").await;

    wait_for_new_incarnation(&cluster.nodes[0], previous).await;
    assert_eq!(cluster.nodes[0].value("job"), cluster.nodes[1].value("job"));
    assert_contains(&proxy.log(), &["volatile-ttl", "has evicted keys"]);
}

#[tokio::test]
async fn an_eviction_is_detected_by_the_next_batch() {
    let cluster = with_managed_node().bootstrap().await;
    let proxy = cluster.proxy().flags(&NO_PROBES).start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    let previous = incarnation(&cluster.nodes[0]);

    evict(&cluster.nodes[0]);
    assert_recovers(&cluster, &proxy, previous).await;
}

#[tokio::test]
async fn an_eviction_is_detected_by_a_proxy_that_starts_later() {
    let Deployment { cluster, proxy } = with_managed_node().start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    let previous = incarnation(&cluster.nodes[0]);

    drop(proxy);
    evict(&cluster.nodes[0]);

    let proxy = cluster.proxy().spawn().await;
    proxy.ready().await;
    assert_recovers(&cluster, &proxy, previous).await;
}

#[tokio::test]
async fn a_policy_that_changes_later_is_detected() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    let previous = incarnation(&cluster.nodes[0]);

    enable_eviction(&cluster.nodes[0]);
    proxy.wait_for_log("can evict keys").await;

    evict(&cluster.nodes[0]);
    assert_recovers(&cluster, &proxy, previous).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_policy_that_changes_later_soon_protects_the_existing_holds() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let node = &cluster.nodes[0];
    assert_eq!(run(&proxy, &["hold", "daily", "--for", "9h", "--reason", "done"]).code, 0);
    // A repair has read the new hold, so the next one would be due in ten minutes.
    until("the repair", || async {
        (proxy.metric_sum("redlock_group_hold_index_entries", "").await > 0.0).then_some(())
    })
    .await;

    enable_eviction(node);
    until("the marks to become reliable", || async {
        (node.cli(&["EXISTS", "redlockd:holds:marked"]) == "1").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_policy_change_with_an_eviction_is_detected_by_a_proxy_that_starts_later() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    let previous = incarnation(&cluster.nodes[0]);

    drop(proxy);
    enable_eviction(&cluster.nodes[0]);
    evict(&cluster.nodes[0]);

    let proxy = cluster.proxy().spawn().await;
    proxy.ready().await;
    assert_recovers(&cluster, &proxy, previous).await;
}

#[tokio::test]
async fn evictions_from_before_an_upgrade_cause_no_recovery() {
    // Earlier releases stored membership records without a cluster ID.
    let cluster = with_managed_node().named_nodes().without_bootstrap();
    cluster.nodes.iter().for_each(|node| node.seed_membership(3));

    cluster.nodes[0].cli(&["SET", "cached", "1", "EX", "300"]);
    evict(&cluster.nodes[0]);
    let before = record(&cluster.nodes[0]).unwrap();

    let _proxy = cluster.proxy().start().await;
    // The proxy may update the time at which the key prefix was last used.
    let after = record(&cluster.nodes[0]).unwrap();
    assert_eq!(MembershipRecord { prefixes: before.prefixes.clone(), ..after }, before);
}

#[tokio::test]
async fn a_change_to_wait_counts_only_the_evictions_since_the_first_start() {
    let node = Redis::start(&EVICTING);
    node.cli(&["SET", "cached", "1", "EX", "300"]);
    evict(&node);

    let proxy = Proxy::builder().urls(&[node.url()]).patient().flags(&RESUME).start().await;
    let set_policy = |policy| assert_eq!(run(&proxy, &["nodes", "on-data-loss", policy]).code, 0);

    set_policy("wait");
    granted(&mut proxy.client().await, long_lease("job")).await;

    set_policy("resume");
    evict(&node);
    set_policy("wait");
    wait_for_quarantine(&proxy, 0).await;
}

#[tokio::test]
async fn check_reports_the_evictions_that_a_change_to_wait_would_count() {
    let node = Redis::start(&EVICTING);
    let evict_another_key = || {
        node.cli(&["SET", "cached", "1", "EX", "300"]);
        evict(&node);
    };
    let check = |flags: &[&str]| {
        let mut command = redlockd();
        command.args(["check", "--nodes-urls", &node.url()]).args(PATIENT).args(flags);
        let report = CommandOutput::from(command.output().unwrap()).stdout;
        assert_contains(&report, &["on_data_loss in effect"]);
        report.contains("evicted-keys")
    };

    evict_another_key();
    let proxy = Proxy::builder().urls(&[node.url()]).patient().flags(&RESUME).start().await;
    assert!(!check(&[]), "an eviction from before the first start has lost no lock");

    evict_another_key();
    assert!(check(&[]));
    assert!(!check(&RESUME), "this configuration keeps the policy");
    assert!(!check(&["--allow-unsafe", "eviction"]), "this configuration ignores evictions");

    assert_eq!(run(&proxy, &["nodes", "on-data-loss", "wait"]).code, 0);
    wait_for_quarantine(&proxy, 0).await;
    assert!(!check(&[]));
}

#[tokio::test]
async fn allow_unsafe_disables_the_check() {
    let Deployment { cluster, proxy } =
        with_managed_node().flags(&["--allow-unsafe", "eviction"]).start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;

    evict(&cluster.nodes[0]);
    granted(&mut proxy.client().await, long_lease("job")).await;
}

#[tokio::test]
async fn an_eviction_is_detected_once_allow_unsafe_is_removed() {
    let cluster = with_managed_node().without_bootstrap();
    let lenient = cluster.proxy().flags(&["--allow-unsafe", "eviction"]);
    lenient.bootstrap().await;
    let proxy = lenient.start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    let previous = incarnation(&cluster.nodes[0]);

    evict(&cluster.nodes[0]);
    drop(proxy);

    let proxy = cluster.proxy().spawn().await;
    proxy.ready().await;
    assert_recovers(&cluster, &proxy, previous).await;
}

#[tokio::test]
async fn an_eviction_is_detected_after_the_statistics_were_reset() {
    let node =
        Redis::start(&[&EVICTING[..], &["--rename-command", "CONFIG", "ADMIN-CONFIG"]].concat());
    // Redis 6.2 reveals the reset only by a lower number of processed commands.
    node.cli(&["-r", "2000", "PING"]);

    let Deployment { cluster, proxy } = three_nodes_with(node).start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    let previous = incarnation(&cluster.nodes[0]);

    drop(proxy);
    evict(&cluster.nodes[0]);
    assert_eq!(cluster.nodes[0].cli(&["ADMIN-CONFIG", "RESETSTAT"]), "OK");

    let proxy = cluster.proxy().spawn().await;
    proxy.ready().await;
    assert_recovers(&cluster, &proxy, previous).await;
}

#[tokio::test]
async fn a_policy_change_with_an_eviction_is_detected_without_a_probe() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let proxy = cluster.proxy().flags(&NO_PROBES).start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    let previous = incarnation(&cluster.nodes[0]);

    enable_eviction(&cluster.nodes[0]);
    evict(&cluster.nodes[0]);

    // The proxy checks at most one call in 20 ms.
    tokio::time::sleep(std::time::Duration::from_millis(25)).await;
    assert_not_granted(&proxy, "job").await;
    wait_for_new_incarnation(&cluster.nodes[0], previous).await;
}

#[tokio::test]
async fn a_proxy_that_starts_before_an_unsafe_server_grants_nothing() {
    let mut node = Redis::start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]);
    node.kill();
    let builder = Proxy::builder().urls(&[node.url()]).patient();
    let proxy = builder.flags(&["--nodes-bootstrap", "now"]).spawn().await;

    node.restart();
    proxy.wait_for_log("node only renews and releases leases").await;
    assert_not_granted(&proxy, "job").await;
}

#[tokio::test]
async fn a_managed_server_that_evicts_any_key_refuses_the_bootstrap() {
    let evicting = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];
    let node = Redis::start(&[&evicting[..], &["--rename-command", "CONFIG", ""]].concat());

    let output = redlockd().args(["bootstrap", "--nodes-urls", &node.url()]).output().unwrap();
    assert_contains(&CommandOutput::from(output).stderr, &["unsafe eviction", "refusing"]);
}

#[tokio::test]
async fn a_server_that_becomes_unsafe_only_renews_also_after_a_proxy_restart() {
    const BALANCER_CHECK: &str = "/readyz?exclude=full";
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    let node = &cluster.nodes[0];
    let grant = granted(&mut proxy.client().await, long_lease("job")).await;

    node.cli(&["CONFIG", "SET", "maxmemory", "100mb"]);
    node.cli(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    let wait_until_unsafe = async |proxy: &Proxy| {
        until("the readiness probe to name the setting", || async {
            let (status, text) = proxy.http_get("/readyz").await;
            (status == 503 && text.contains("maxmemory-policy")).then_some(())
        })
        .await;
    };
    wait_until_unsafe(&proxy).await;
    assert_eq!(proxy.http_get(BALANCER_CHECK).await.0, 200);
    assert_eq!(proxy.metric_sum("redlock_node_up", "").await, 0.0);

    let check = redlockd().args(["check", "--nodes-urls", &node.url()]).output().unwrap();
    assert_contains(&CommandOutput::from(check).stdout, &["too few nodes are safe", "renewed"]);

    let restarted = cluster.proxy().spawn().await;
    wait_until_unsafe(&restarted).await;
    assert_eq!(restarted.http_get(BALANCER_CHECK).await.0, 503, "a rollout must halt");
    assert_not_granted(&restarted, "other").await;
    assert_eq!(run(&restarted, &["renew", &grant.lock_id, "--ttl", "1m"]).code, 0);

    node.cli(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    restarted.ready().await;
    granted(&mut restarted.client().await, long_lease("another")).await;
}
