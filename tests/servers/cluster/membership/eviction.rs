//! Tests that a node that evicts keys is treated as having lost data.

use super::*;

const EVICTING: [&str; 4] = ["--maxmemory", "4mb", "--maxmemory-policy", "volatile-ttl"];

/// Starts three nodes. The first evicts keys and refuses `CONFIG`, like a managed server.
fn with_managed_node() -> Cluster {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0] = Redis::start(&[&EVICTING[..], &["--rename-command", "CONFIG", ""]].concat());
    cluster.nodes[0].seed_membership(3);
    cluster
}

/// Fills the server until it evicts every key that has an expiry, then frees the memory.
fn evict(node: &Redis) {
    node.cli(&["SETRANGE", "cache", "8000000", "x"]);
    node.cli(&["DEL", "cache"]);
    assert_ne!(node.info("evicted_keys"), "0");
}

/// Waits until a proxy stores the cluster ID. Earlier evictions are taken to precede an upgrade.
async fn wait_for_cluster_id(node: &Redis) {
    let is_identified = || !node.cli(&["GET", "redlockd:identity"]).is_empty();
    until("the cluster ID", || async { is_identified().then_some(()) }).await;
}

async fn assert_recovers(cluster: &Cluster, proxy: &Proxy) {
    assert_not_granted(proxy, "job").await;
    wait_for_rejoin(&cluster.nodes[0]).await;
    assert_eq!(cluster.nodes[0].value("job"), cluster.nodes[1].value("job"));
    assert_contains(&proxy.log(), &["volatile-ttl", "has evicted keys"]);
}

#[tokio::test]
async fn an_eviction_is_detected_by_the_next_batch() {
    let cluster = with_managed_node();
    let proxy = Proxy::start_all_voting(&cluster, &["--nodes-probe-interval", "1h"]).await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    evict(&cluster.nodes[0]);
    assert_recovers(&cluster, &proxy).await;
}

#[tokio::test]
async fn an_eviction_is_detected_by_a_proxy_that_starts_later() {
    let cluster = with_managed_node();
    hold_on_first(2, &cluster, &Proxy::start_all_voting(&cluster, &[]).await, "job").await;
    evict(&cluster.nodes[0]);
    assert_recovers(&cluster, &Proxy::start(&cluster, &[]).await).await;
}

#[tokio::test]
async fn a_policy_that_changes_later_is_detected() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    for setting in EVICTING.chunks(2).rev() {
        cluster.nodes[0].cli(&["CONFIG", "SET", &setting[0][2..], setting[1]]);
    }
    until("the warning", || async { proxy.log().contains("can evict keys").then_some(()) }).await;
    evict(&cluster.nodes[0]);
    assert_recovers(&cluster, &proxy).await;
}

#[tokio::test]
async fn a_policy_change_with_an_eviction_is_detected_by_a_proxy_that_starts_later() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &[]).await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    wait_for_cluster_id(&cluster.nodes[0]).await;
    drop(proxy);
    for setting in EVICTING.chunks(2).rev() {
        cluster.nodes[0].cli(&["CONFIG", "SET", &setting[0][2..], setting[1]]);
    }
    evict(&cluster.nodes[0]);
    assert_recovers(&cluster, &Proxy::start(&cluster, &[]).await).await;
}

#[tokio::test]
async fn evictions_from_before_an_upgrade_cause_no_recovery() {
    let cluster = with_managed_node();
    cluster.nodes[0].cli(&["SET", "cached", "1", "EX", "300"]);
    evict(&cluster.nodes[0]);
    let before = record(&cluster.nodes[0]);
    let _proxy = Proxy::start_all_voting(&cluster, &[]).await;
    assert_eq!(record(&cluster.nodes[0]), before);
}

#[tokio::test]
async fn a_change_to_wait_counts_only_the_evictions_since_the_first_start() {
    let node = Redis::start(&EVICTING);
    node.cli(&["SET", "cached", "1", "EX", "300"]);
    evict(&node);
    let proxy = Proxy::start_without_counter_server(&[node.url()], &RESUME).await;
    proxy.ready().await;
    let set_policy = |policy| assert_eq!(run(&proxy, &["nodes", "on-data-loss", policy]).code, 0);

    set_policy("wait");
    granted(&mut proxy.client().await, long_lease("job")).await;

    set_policy("resume");
    evict(&node);
    set_policy("wait");
    wait_for_quarantine(&proxy, 0).await;
}

#[tokio::test]
async fn allow_unsafe_disables_the_check() {
    let cluster = with_managed_node();
    let proxy = Proxy::start_all_voting(&cluster, &["--allow-unsafe", "eviction"]).await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    evict(&cluster.nodes[0]);
    granted(&mut proxy.client().await, long_lease("job")).await;
}

#[tokio::test]
async fn an_eviction_is_detected_once_allow_unsafe_is_removed() {
    let cluster = with_managed_node();
    let proxy = Proxy::start_all_voting(&cluster, &["--allow-unsafe", "eviction"]).await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    wait_for_cluster_id(&cluster.nodes[0]).await;
    evict(&cluster.nodes[0]);
    drop(proxy);
    assert_recovers(&cluster, &Proxy::start(&cluster, &[]).await).await;
}

#[tokio::test]
async fn an_eviction_is_detected_after_the_statistics_were_reset() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0] =
        Redis::start(&[&EVICTING[..], &["--rename-command", "CONFIG", "ADMIN-CONFIG"]].concat());
    let node = &cluster.nodes[0];
    node.seed_membership(3);
    // Redis 6.2 reveals the reset only by a lower number of processed commands.
    node.cli(&["-r", "2000", "PING"]);
    hold_on_first(2, &cluster, &Proxy::start_all_voting(&cluster, &[]).await, "job").await;
    evict(node);
    assert_eq!(node.cli(&["ADMIN-CONFIG", "RESETSTAT"]), "OK");
    assert_recovers(&cluster, &Proxy::start(&cluster, &[]).await).await;
}

#[tokio::test]
async fn a_policy_change_with_an_eviction_is_detected_without_a_probe() {
    let cluster = Cluster::start(3);
    let proxy = Proxy::start_all_voting(&cluster, &["--nodes-probe-interval", "1h"]).await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    for setting in EVICTING.chunks(2).rev() {
        cluster.nodes[0].cli(&["CONFIG", "SET", &setting[0][2..], setting[1]]);
    }
    evict(&cluster.nodes[0]);
    // The proxy checks at most one call in 20 ms.
    tokio::time::sleep(std::time::Duration::from_millis(25)).await;
    assert_not_granted(&proxy, "job").await;
    wait_for_rejoin(&cluster.nodes[0]).await;
}
