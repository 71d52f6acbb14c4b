//! Tests locking under `resume` on servers that evict keys.

use super::*;

/// Starts servers with this eviction policy, each of which has already evicted a key.
pub(super) fn start_caches(nodes: usize, policy: &str) -> Cluster {
    let cluster = Deployment::nodes(nodes).patient().without_bootstrap();
    for node in &cluster.nodes {
        node.cli(&["CONFIG", "SET", "maxmemory-policy", policy]);
        evict_a_cache_key(node);
    }
    cluster
}

/// Makes the server evict a large key. Under `volatile-ttl`, it keeps every `long_lease`.
pub(super) fn evict_a_cache_key(node: &Redis) {
    node.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    node.cli(&["CONFIG", "SET", "maxmemory-samples", "64"]);
    node.cli(&["SETRANGE", "cache", "16000000", "x"]);
    node.cli(&["EXPIRE", "cache", "100"]);
    node.cli(&["CONFIG", "SET", "maxmemory", "12mb"]);
    assert_eq!(node.cli(&["EXISTS", "cache"]), "0");
}

fn incarnations(cluster: &Cluster) -> Vec<IncarnationId> {
    cluster.nodes.iter().map(incarnation).collect()
}

#[tokio::test]
async fn evictions_start_no_recovery_until_the_policy_is_wait() {
    for nodes in [1, 3, 5] {
        let cluster = start_caches(nodes, "volatile-ttl");
        let proxy = cluster.proxy().flags(&RESUME).start().await;
        let held = hold_on_first(nodes, &cluster, &proxy, "held").await;
        let before = incarnations(&cluster);

        cluster.nodes.iter().for_each(evict_a_cache_key);
        granted(&mut proxy.client().await, long_lease("free")).await;
        proxy.wait_for_log("has evicted keys; locking continues").await;

        drop(proxy);
        let proxy = cluster.proxy().flags(&RESUME).start().await;
        assert!(is_held(&mut proxy.client().await, &held.lock_id).await);
        assert_eq!(incarnations(&cluster), before);

        assert_eq!(run(&proxy, &["nodes", "on-data-loss", "wait"]).code, 0);
        wait_for_quarantine(&proxy, 0).await;
    }
}

#[tokio::test]
async fn one_proxy_with_resume_does_not_hide_an_eviction_under_wait() {
    let cluster = start_caches(1, "volatile-ttl");
    cluster.proxy().bootstrap().await;
    let strict = cluster.proxy().start().await;
    assert_eq!(run(&strict, &["nodes", "on-data-loss", "wait"]).code, 0);
    drop(strict);

    let lenient = cluster.proxy().flags(&RESUME).start().await;
    evict_a_cache_key(&cluster.nodes[0]);
    wait_for_quarantine(&lenient, 0).await;
}

#[tokio::test]
async fn the_policy_returns_after_an_eviction_of_the_identity_while_no_proxy_runs() {
    let cluster = start_caches(1, "allkeys-lru");
    drop(cluster.proxy().flags(&RESUME).start().await);
    assert_eq!(cluster.nodes[0].cli(&["DEL", "redlockd:identity"]), "1");

    let proxy = cluster.proxy().flags(&RESUME).start().await;
    assert_contains(&run(&proxy, &["nodes"]).stdout, &["on_data_loss in effect: resume"]);
    assert_contains(&proxy.log(), &["allkeys-lru", "Locking continues under `resume`"]);
}

/// Acquires and releases a lock as soon as that is possible, and returns its token.
async fn next_token(proxy: &Proxy) -> u64 {
    let mut client = proxy.client().await;
    let request =
        proto::AcquireRequest { ttl: seconds(2), wait: seconds(50), ..request_for("job") };
    let grant = granted(&mut client, request).await;
    release_with_retries(&client, &grant.lock_id).await;
    token(&grant)
}

#[tokio::test]
async fn tokens_increase_after_the_eviction_of_each_internal_key() {
    for nodes in [1, 3, 5] {
        let cluster = start_caches(nodes, "allkeys-lru");
        let proxy = cluster.proxy().flags(&RESUME).start().await;
        let held = hold_on_first(nodes, &cluster, &proxy, "held").await;

        for key in ["redlockd:fence:buckets", "redlockd:member", "redlockd:identity"] {
            let earlier = next_token(&proxy).await;
            for node in &cluster.nodes {
                assert_eq!(node.cli(&["DEL", key]), "1");
            }
            assert!(next_token(&proxy).await > earlier, "{key} on {nodes} nodes");
            proxy.wait_for_voting(nodes as u32).await;
        }
        assert!(is_held(&mut proxy.client().await, &held.lock_id).await);
    }
}

#[tokio::test]
async fn a_node_without_counters_is_no_source_of_a_resync() {
    let mut cluster = start_caches(3, "allkeys-lru");
    let proxy = cluster.proxy().flags(&RESUME).start().await;

    // The last node refuses the lock, so only the first two store its token.
    cluster.nodes[2].cli(&["SET", "lock:job", "other"]);
    let earlier = next_token(&proxy).await;
    proxy.idle().await;
    cluster.nodes[2].cli(&["DEL", "lock:job"]);

    cluster.nodes[0].cli(&["DEL", "redlockd:fence:buckets"]);
    cluster.nodes[1].cli(&["FLUSHALL"]);
    wait_for_rejoin(&cluster.nodes[1]).await;
    cluster.nodes[0].kill();
    assert!(next_token(&proxy).await > earlier);
}

#[tokio::test]
async fn the_status_page_names_the_way_out_of_a_quarantine_after_evictions() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    cluster.nodes[0].cli(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]);
    evict_a_cache_key(&cluster.nodes[0]);

    let page = until("the advice", async || {
        Some(proxy.http_get("/").await.1).filter(|page| page.contains("Stop the evictions"))
    })
    .await;
    assert_contains(&page, &["more memory", "noeviction", "nodes on-data-loss resume"]);

    assert_eq!(run(&proxy, &["nodes", "on-data-loss", "resume"]).code, 0);
    proxy.ready().await;
    evict_a_cache_key(&cluster.nodes[0]);
    granted(&mut proxy.client().await, long_lease("job")).await;
}
