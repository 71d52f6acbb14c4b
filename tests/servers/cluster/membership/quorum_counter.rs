//! Tests the quorum counter, which issues fencing tokens without a single point of failure.

use std::collections::BTreeMap;

use super::*;

const QUORUM: [&str; 2] = ["--fencing-counter", "quorum"];

async fn proxy_on(cluster: &Cluster, flags: &[&str]) -> Proxy {
    let flags = [&QUORUM[..], flags].concat();
    Proxy::start_without_counter_server(&cluster.urls(), &flags).await
}

/// Runs `rounds` acquire/release cycles over seven locks, asserting that each lock's tokens
/// increase.
async fn work(proxy: &Proxy, tokens: &mut BTreeMap<String, u64>, rounds: usize) {
    let mut client = proxy.client().await;
    for round in 0..rounds {
        let name = format!("job/{}", round % 7);
        let request =
            proto::AcquireRequest { wait: seconds(30), ttl: seconds(2), ..request_for(&name) };
        let grant = until("a grant", || async {
            match client
                .clone()
                .acquire(request.clone())
                .await
                .map(|answer| answer.into_inner().outcome)
            {
                Ok(Some(proto::acquire_response::Outcome::Granted(granted))) => Some(granted),
                _ => None,
            }
        })
        .await;
        let number = token(&grant);
        let before = tokens.insert(name.clone(), number).unwrap_or_default();
        assert!(number > before, "{name}: {number} after {before}");
        let _ = client
            .release(proto::ReleaseRequest { lock_id: grant.lock_id, ..Default::default() })
            .await;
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
        let mut cluster = fresh_cluster(5);
        dead.iter().for_each(|node| cluster.nodes[*node].kill());
        let proxy = proxy_on(&cluster, &max_ttl_flags("2s")).await;
        proxy.ready().await;
        let mut tokens = BTreeMap::new();
        work(&proxy, &mut tokens, 20).await;
        for node in dead {
            cluster.nodes[node].restart();
        }
        wait_for_voting(&proxy, 5).await;
        work(&proxy, &mut tokens, 20).await;
        assert!(tokens.values().all(|token| *token > 1_600_000_000_000_000), "{tokens:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn any_two_of_five_may_die_under_load() {
    let mut cluster = fresh_cluster(5);
    let proxies = [
        proxy_on(&cluster, &max_ttl_flags("2s")).await,
        proxy_on(&cluster, &max_ttl_flags("2s")).await,
    ];
    for proxy in &proxies {
        wait_for_voting(proxy, 5).await;
    }
    assert_eq!(proxies[0].nodes().await.nodes.len(), 5, "there is no other server");
    let mut tokens = BTreeMap::new();
    work(&proxies[0], &mut tokens, 30).await;
    for (round, dying) in node_pairs().into_iter().enumerate() {
        work(&proxies[round % 2], &mut tokens, 5).await;
        dying.iter().for_each(|node| cluster.nodes[*node].kill());
        work(&proxies[(round + 1) % 2], &mut tokens, 10).await;
        // The nodes restart empty and copy their counters from the others.
        dying.iter().for_each(|node| cluster.nodes[*node].restart());
        for proxy in &proxies {
            wait_for_voting(proxy, 5).await;
        }
    }
    work(&proxies[0], &mut tokens, 30).await;
}

/// Using both counter types at once would issue tokens from two unrelated sequences.
#[tokio::test]
async fn counter_type_mismatch_is_refused_and_can_be_migrated() {
    let cluster = fresh_cluster(3).with_counter_server();
    let proxy = Proxy::start(&cluster, &max_ttl_flags("3s")).await;
    wait_for_voting(&proxy, 3).await;
    let before = token(
        &granted(
            &mut proxy.client().await,
            proto::AcquireRequest { ttl: seconds(2), ..request_for("a") },
        )
        .await,
    );
    let mut command = redlockd();
    command.args([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--metrics-listen",
        "127.0.0.1:0",
        "--nodes-names",
        "n1,n2,n3",
    ]);
    let refused: CommandOutput = command
        .args(["--nodes-urls", &cluster.urls().join(",")])
        .args(QUORUM)
        .output()
        .unwrap()
        .into();
    assert_eq!(refused.code, 69, "{}", refused.stderr);
    assert_contains(&refused.stderr, &["foreign", "designated", "quorum"]);
    // Follow the error's advice: stop every proxy, delete the membership records and wait out the
    // quarantine.
    drop(proxy);
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["DEL", "redlockd:member"])));
    let proxy = proxy_on(&cluster, &max_ttl_flags("3s")).await;
    wait_for_voting(&proxy, 3).await;
    let after = token(
        &granted(
            &mut proxy.client().await,
            proto::AcquireRequest { ttl: seconds(2), ..request_for("a") },
        )
        .await,
    );
    assert!(after > before, "{after} after {before}");
}

#[tokio::test]
async fn nodes_that_forbid_transactions_count_with_the_script() {
    let cluster = fresh_cluster(5);
    for (node, rule) in cluster.nodes.iter().zip(["-multi", "-exec", "-@transaction"]) {
        assert_eq!(node.cli(&["ACL", "SETUSER", "default", rule]), "OK");
    }
    let proxy = proxy_on(&cluster, &max_ttl_flags("2s")).await;
    wait_for_voting(&proxy, 5).await;
    let mut tokens = BTreeMap::new();
    work(&proxy, &mut tokens, 30).await;
    until("acquires in transactions", || async {
        work(&proxy, &mut tokens.clone(), 7).await;
        (cluster.nodes[3].command_count("exec") > 1).then_some(())
    })
    .await;
    assert!(cluster.nodes[0].command_count("exec") <= 1, "a denied transaction is not repeated");

    // Withdraw the permission from open connections, and then make every quorum depend on them.
    cluster.nodes[3..]
        .iter()
        .for_each(|node| assert_eq!(node.cli(&["ACL", "SETUSER", "default", "-multi"]), "OK"));
    work(&proxy, &mut tokens, 30).await;
    cluster.nodes[..2].iter().for_each(Redis::pause);
    work(&proxy, &mut tokens, 30).await;
}

#[tokio::test]
async fn the_buckets_become_a_hash_table_and_keep_their_base() {
    const BUCKETS: &str = "redlockd:fence:buckets";
    let cluster = fresh_cluster(1);
    let node = &cluster.nodes[0];
    let is_hash_table = || node.cli(&["OBJECT", "ENCODING", BUCKETS]) == "hashtable";

    let proxy = proxy_on(&cluster, &max_ttl_flags("2s")).await;
    wait_for_voting(&proxy, 1).await;
    assert!(is_hash_table());
    drop(proxy);

    // Store the hash as an older proxy does.
    let base = node.cli(&["HGET", BUCKETS, "base"]);
    node.cli(&["DEL", BUCKETS]);
    node.cli(&["HSET", BUCKETS, "base", &base]);
    assert!(!is_hash_table());

    let _proxy = proxy_on(&cluster, &max_ttl_flags("2s")).await;
    until("a hash table", || async { is_hash_table().then_some(()) }).await;
    assert_eq!(node.cli(&["HINCRBY", BUCKETS, "base", "0"]), base);
}

#[tokio::test]
async fn a_node_that_forbids_hsetnx_is_asked_once_and_grants_every_new_name() {
    let cluster = fresh_cluster(1);
    let node = &cluster.nodes[0];
    assert_eq!(node.cli(&["ACL", "SETUSER", "default", "-hsetnx"]), "OK");
    let proxy = proxy_on(&cluster, &max_ttl_flags("2s")).await;
    wait_for_voting(&proxy, 1).await;

    let mut client = proxy.client().await;
    for order in 0..30 {
        let request = request_for(&format!("orders/{order}"));
        granted(&mut client, proto::AcquireRequest { ttl: seconds(2), ..request }).await;
    }

    let errors = node.cli(&["INFO", "errorstats"]);
    assert!(errors.lines().any(|line| line == "errorstat_NOPERM:count=1"), "{errors}");
}
