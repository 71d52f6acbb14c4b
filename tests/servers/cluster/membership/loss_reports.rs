//! Tests that the metrics and the status page report a possible loss of locks under `resume`.

use super::full_cache::{evict_a_cache_key, start_caches};
use super::*;

const EVICTIONS: &str = "redlock_node_evicted_keys_total";
const RESUMPTIONS: &str = "redlock_node_resumptions_after_use_total";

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
        let cluster = start_caches(1, "volatile-ttl");
        let proxy = cluster.proxy().flags(&RESUME).flags(&flags).start().await;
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
    let mut cluster = Deployment::nodes(3).patient().flags(&RESUME).without_bootstrap();
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];

    cluster.nodes[0].cli(&["FLUSHALL"]);
    wait_for_rejoin(&cluster.nodes[0]).await;
    for proxy in &proxies {
        proxy.wait_for_voting(3).await;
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
    let mut cluster = Deployment::nodes(1).patient().flags(&RESUME).without_bootstrap();
    drop(cluster.proxy().start().await);
    cluster.nodes[0].cli(&["SAVE"]);
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();

    let proxy = cluster.proxy().start().await;
    wait_for_report(&proxy, RESUMPTIONS, "resumed without a resync").await;
}
