//! Tests that the metrics and the status page report a possible loss of locks under `resume`.

use super::full_cache::{caches, evict_a_cache_key};
use super::*;

const EVICTIONS: &str = "redlock_node_evicted_keys_total";
const RESUMPTIONS: &str = "redlock_node_resumptions_after_use_total";

async fn start_proxy(cluster: &Cluster, flags: &[&str]) -> Proxy {
    let flags = [&RESUME, flags].concat();
    let proxy = Proxy::start_without_counter_server(&cluster.urls(), &flags).await;
    wait_for_voting(&proxy, cluster.nodes.len() as u32).await;
    proxy
}

async fn assert_no_report(proxy: &Proxy) {
    assert_contains(&proxy.http_get("/").await.1, &["verdict good"]);
    assert_eq!(proxy.metric_sum(EVICTIONS, "").await, 0.0);
    assert_eq!(proxy.metric_sum(RESUMPTIONS, "").await, 0.0);
}

async fn wait_for_report(proxy: &Proxy, metric: &str, text: &str) {
    until(metric, async || {
        let page = proxy.http_get("/").await.1;
        let is_shown = page.contains("verdict fair") && page.contains(text);
        (is_shown && proxy.metric_sum(metric, "").await > 0.0).then_some(())
    })
    .await;
    assert_contains(&run(proxy, &["nodes"]).stdout, &[text]);
}

#[tokio::test]
async fn each_new_eviction_is_counted_once() {
    for flags in [["--threads", "2"], ["--allow-unsafe", "eviction"]] {
        let cluster = caches(1, "volatile-ttl");
        let proxy = start_proxy(&cluster, &flags).await;
        assert_no_report(&proxy).await;

        evict_a_cache_key(&cluster.nodes[0]);
        wait_for_report(&proxy, EVICTIONS, "evicted keys").await;

        until("the count of the server, without its first eviction", async || {
            let total = proxy.metric_sum(EVICTIONS, "").await + 1.0;
            let stats = cluster.nodes[0].cli(&["INFO", "stats"]);
            stats.lines().any(|line| line == format!("evicted_keys:{total}")).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn every_proxy_reports_a_resumption_but_no_first_start_or_resync() {
    let mut cluster = fresh_cluster(3);
    let proxies = [start_proxy(&cluster, &[]).await, start_proxy(&cluster, &[]).await];

    cluster.nodes[0].cli(&["FLUSHALL"]);
    wait_for_rejoin(&cluster.nodes[0]).await;
    for proxy in &proxies {
        wait_for_voting(proxy, 3).await;
        assert_no_report(proxy).await;
    }

    cluster.nodes.iter_mut().for_each(Redis::kill);
    cluster.nodes.iter_mut().for_each(Redis::restart_empty);
    for proxy in &proxies {
        wait_for_report(proxy, RESUMPTIONS, "resumed without a resync").await;
    }
}

#[tokio::test]
async fn a_starting_proxy_reports_a_restart_from_a_snapshot() {
    let mut cluster = fresh_cluster(1);
    drop(start_proxy(&cluster, &[]).await);
    cluster.nodes[0].cli(&["SAVE"]);
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();

    let proxy = start_proxy(&cluster, &[]).await;
    wait_for_report(&proxy, RESUMPTIONS, "resumed without a resync").await;
}
