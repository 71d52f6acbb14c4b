//! Tests the quorum counter, which issues fencing tokens without a single point of failure.

use std::collections::BTreeMap;

use super::*;

const QUORUM: [&str; 2] = ["--fencing-counter", "quorum"];

/// Returns a patient deployment with the quorum counter and a `max_ttl` of two seconds.
fn quorum_deployment(count: usize) -> DeploymentBuilder {
    Deployment::nodes(count).patient().flags(&QUORUM).flags(&max_ttl_flags("2s"))
}

/// Runs `rounds` acquire/release cycles over seven locks, asserting that each lock's tokens
/// increase.
async fn cycle_locks(proxy: &Proxy, tokens: &mut BTreeMap<String, u64>, rounds: usize) {
    let mut client = proxy.client().await;
    for round in 0..rounds {
        let name = format!("job/{}", round % 7);
        let request =
            proto::AcquireRequest { wait: seconds(30), ttl: seconds(2), ..request_for(&name) };
        let grant =
            until("a grant", || async { try_acquire(&mut client.clone(), request.clone()).await })
                .await;

        let number = token(&grant);
        let before = tokens.insert(name.clone(), number).unwrap_or_default();
        assert!(number > before, "{name}: {number} after {before}");

        let request = proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() };
        let _ = client.release(request).await;
    }
}

/// Returns all pairs of indices of five nodes.
fn node_pairs() -> Vec<[usize; 2]> {
    (0..5).flat_map(|a| (a + 1..5).map(move |b| [a, b])).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn any_two_of_five_may_be_dead_from_the_start() {
    for dead in node_pairs().into_iter().step_by(3) {
        let mut cluster = quorum_deployment(5).without_bootstrap();
        dead.iter().for_each(|node| cluster.nodes[*node].kill());

        // The bootstrap cannot complete without all nodes, and must not block the others.
        let proxy = cluster.proxy().flags(&BOOTSTRAP_NOW).spawn().await;
        proxy.ready().await;
        let mut tokens = BTreeMap::new();
        cycle_locks(&proxy, &mut tokens, 20).await;

        for node in dead {
            cluster.nodes[node].restart();
        }
        proxy.wait_for_voting(5).await;
        cycle_locks(&proxy, &mut tokens, 20).await;
        assert!(tokens.values().all(|token| *token > 1_600_000_000_000_000), "{tokens:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn any_two_of_five_may_die_under_load() {
    let mut cluster = quorum_deployment(5).bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    assert_eq!(proxies[0].nodes().await.nodes.len(), 5, "there is no other server");

    let mut tokens = BTreeMap::new();
    cycle_locks(&proxies[0], &mut tokens, 30).await;

    for (round, dying) in node_pairs().into_iter().enumerate() {
        cycle_locks(&proxies[round % 2], &mut tokens, 5).await;
        dying.iter().for_each(|node| cluster.nodes[*node].kill());
        cycle_locks(&proxies[(round + 1) % 2], &mut tokens, 10).await;

        // The nodes restart empty and copy their counters from the others.
        dying.iter().for_each(|node| cluster.nodes[*node].restart());
        for proxy in &proxies {
            proxy.wait_for_voting(5).await;
        }
    }

    cycle_locks(&proxies[0], &mut tokens, 30).await;
}

/// Using both counter types at once would issue tokens from two unrelated sequences.
#[tokio::test]
async fn counter_type_mismatch_is_refused_and_can_be_migrated() {
    let max_ttl = max_ttl_flags("3s");
    let Deployment { cluster, proxy } =
        Deployment::nodes(3).patient().counter_server().flags(&max_ttl).start().await;
    let request = proto::AcquireRequest { ttl: seconds(2), ..request_for("a") };
    let before = token(&granted(&mut proxy.client().await, request.clone()).await);

    let mut serve = redlockd();
    serve.args(["serve", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"]);
    serve.args(["--nodes-urls", &cluster.urls().join(",")]).args(QUORUM);
    let refused = CommandOutput::from(serve.output().unwrap());
    assert_eq!(refused.code, 69, "{}", refused.stderr);
    assert_contains(&refused.stderr, &["--fencing-url", "#changing-the-fencing-counter-type"]);

    // Follow the error's advice: stop every proxy, delete the membership records and wait out the
    // quarantine.
    drop(proxy);
    for node in &cluster.nodes {
        node.cli(&["DEL", "redlockd:member"]);
    }
    let builder = Proxy::builder().urls(&cluster.urls()).patient();
    let proxy = builder.flags(&QUORUM).flags(&max_ttl).start().await;

    let after = token(&granted(&mut proxy.client().await, request).await);
    assert!(after > before, "{after} after {before}");
}

#[tokio::test]
async fn nodes_that_forbid_transactions_count_with_the_script() {
    let cluster = quorum_deployment(5).without_bootstrap();
    for (node, rule) in cluster.nodes.iter().zip(["-multi", "-exec", "-@transaction"]) {
        assert_eq!(node.cli(&["ACL", "SETUSER", "default", rule]), "OK");
    }

    // The `bootstrap` command would add its own requests to the statistics.
    let proxy = cluster.proxy().flags(&BOOTSTRAP_NOW).start().await;
    let mut tokens = BTreeMap::new();
    cycle_locks(&proxy, &mut tokens, 30).await;
    until("acquires in transactions", || async {
        cycle_locks(&proxy, &mut tokens.clone(), 7).await;
        (cluster.nodes[3].command_count("exec") > 1).then_some(())
    })
    .await;
    assert!(cluster.nodes[0].command_count("exec") <= 1, "a denied transaction is not repeated");

    // Withdraw the permission from open connections, and then make every quorum depend on them.
    for node in &cluster.nodes[3..] {
        assert_eq!(node.cli(&["ACL", "SETUSER", "default", "-multi"]), "OK");
    }
    cycle_locks(&proxy, &mut tokens, 30).await;
    cluster.nodes[..2].iter().for_each(Redis::pause);
    cycle_locks(&proxy, &mut tokens, 30).await;
}

#[tokio::test]
async fn the_buckets_become_a_hash_table_and_keep_their_base() {
    const BUCKETS: &str = "redlockd:fence:buckets";

    let Deployment { cluster, proxy } = quorum_deployment(1).start().await;
    let node = &cluster.nodes[0];

    let is_hash_table = || node.cli(&["OBJECT", "ENCODING", BUCKETS]) == "hashtable";
    assert!(is_hash_table());
    drop(proxy);

    // Store the hash as early versions did.
    let base = node.cli(&["HGET", BUCKETS, "base"]);
    node.cli(&["DEL", BUCKETS]);
    node.cli(&["HSET", BUCKETS, "base", &base]);
    assert!(!is_hash_table());

    let _proxy = cluster.proxy().start().await;
    until("a hash table", || async { is_hash_table().then_some(()) }).await;
    assert_eq!(node.cli(&["HINCRBY", BUCKETS, "base", "0"]), base);
}

#[tokio::test]
async fn a_node_that_forbids_hsetnx_is_asked_once_and_grants_every_new_name() {
    let cluster = quorum_deployment(1).without_bootstrap();
    let node = &cluster.nodes[0];
    assert_eq!(node.cli(&["ACL", "SETUSER", "default", "-hsetnx"]), "OK");

    // The `bootstrap` command would add its own requests to the statistics.
    let proxy = cluster.proxy().flags(&BOOTSTRAP_NOW).start().await;

    let mut client = proxy.client().await;
    for order in 0..30 {
        let request = request_for(&format!("orders/{order}"));
        granted(&mut client, proto::AcquireRequest { ttl: seconds(2), ..request }).await;
    }

    let errors = node.cli(&["INFO", "errorstats"]);
    assert!(errors.lines().any(|line| line == "errorstat_NOPERM:count=1"), "{errors}");
}
