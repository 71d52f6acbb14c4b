//! Tests that each error with which a cluster refuses a slot fails the whole call.

use redlockd::dev::redis_cluster::RedisCluster;
use redlockd_engine::lease::{LockValue, Ttl};
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::connect::redis::RedisNode;
use redlockd_redis::node::{BatchRoundTripLimit, ConnectionError, Node, Operation};

use crate::fixture::*;
use crate::support::*;

/// Builds an operation of the form `kind`, with the number `round` in its key.
fn operation(kind: &str, round: u8) -> Operation {
    let key = format!("lock:{kind}/{round}").into();
    let value = LockValue::new(7, None, None);

    match kind {
        "SET" => Operation::Acquire { key, value, ttl: Ttl::LONGEST, bucket: None },
        "transaction" => Operation::Acquire { key, value, ttl: Ttl::LONGEST, bucket: Some(1) },
        "release script" => Operation::Release { key, value, wake: None },
        // Every key of this script exists.
        _ => Operation::Inspect { key: "redlockd:member".into() },
    }
}

/// Opens one connection per form of command, applies `fault`, and expects each next call to fail.
async fn assert_all_calls_fail(cluster: &RedisCluster, expected: &str, fault: impl FnOnce()) {
    let primary = cluster.primary_of(SLOTS[0]).unwrap();
    for key in ["redlockd:member", "redlockd:fence:ceiling"] {
        cluster.command(primary, &["SET", &key_in(SLOTS[0], key), "1"]).unwrap();
    }
    cluster
        .command(primary, &["HSET", &key_in(SLOTS[0], "redlockd:fence:buckets"), "base", "1"])
        .unwrap();
    cluster.command(primary, &["CONFIG", "RESETSTAT"]).unwrap();

    let address = ServerAddress::parse_nodes(&cluster.url()).unwrap().remove(0);
    let node = RedisNode::new(&address, None, TEST_TIMEOUT, true);
    let mut connections = Vec::new();
    for kind in ["SET", "transaction", "release script", "batch script"] {
        let connection = node.connect().await.unwrap();
        connection.probe().await.unwrap();
        // A connection uses native commands only after its first calls.
        for round in 0..4 {
            let warm_up = operation(kind, round);
            connection.execute(&[&warm_up], BatchRoundTripLimit::RoundTrips).await.unwrap();
        }
        connections.push((kind, connection));
    }

    let statistics = cluster.command(primary, &["INFO", "commandstats"]).unwrap().concat();
    assert_contains(&statistics, &["cmdstat_exec", "cmdstat_set"]);

    fault();
    for (kind, connection) in connections {
        match connection.execute(&[&operation(kind, 9)], BatchRoundTripLimit::RoundTrips).await {
            Err(ConnectionError::Closed(why)) => {
                assert!(why.message.contains(expected), "{kind}: {why}")
            }
            other => panic!("{kind}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn a_migrating_slot_fails_every_call() {
    let cluster = start_cluster(3, 0);
    assert_all_calls_fail(&cluster, "migrating", || drop(cluster.begin_migration(SLOTS[0], 1)))
        .await;
}

#[tokio::test]
async fn a_moved_slot_fails_every_call() {
    let cluster = start_cluster(3, 0);
    assert_all_calls_fail(&cluster, "moved", || cluster.move_slot(SLOTS[0], 1).unwrap()).await;
}

#[tokio::test]
async fn a_demoted_primary_fails_every_call() {
    let cluster = start_cluster(3, 1);
    let fault = || {
        cluster.fail_over(SLOTS[0]).unwrap();
        let _ = cluster.wait_until_stable();
    };
    assert_all_calls_fail(&cluster, "moved", fault).await;
}

#[tokio::test]
async fn a_slot_that_is_down_fails_every_call() {
    let cluster = start_cluster(3, 0);
    let fault = || drop(cluster.command(0, &["CLUSTER", "DELSLOTS", "5000"]).unwrap());
    assert_all_calls_fail(&cluster, "is down", fault).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_accepts_another_seed_but_not_another_cluster() {
    let cluster = start_cluster(3, 0);
    let other = start_cluster(3, 0);
    let url = |cluster: &RedisCluster, seed: usize| {
        format!("redis+cluster://{}", cluster.members()[seed].address())
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    let configure =
        |url: String| std::fs::write(file.path(), format!("nodes.urls = [{url:?}]")).unwrap();

    configure(url(&cluster, 0));
    let builder = Proxy::builder().config_file(file.path()).patient();
    builder.bootstrap().await;
    let proxy = builder.start().await;
    let _other_proxy = bootstrap_and_serve(&url(&other, 0), &[]).await;
    let mut client = proxy.client().await;
    let held = granted(&mut client, long_lease("held")).await;

    for (url, logged) in [
        (url(&other, 0), "does not work with its new URL"),
        (url(&cluster, 1), "reloaded the Redis"),
    ] {
        configure(url);
        proxy.wait_for_log(logged).await;
        assert!(is_held(&mut client, &held.lock_id).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_does_not_leave_a_running_cluster_that_refuses_the_login() {
    let mut old = start_cluster(3, 0);
    let empty = start_cluster(3, 0);
    let file = tempfile::NamedTempFile::new().unwrap();
    let configure = |url: String| {
        let text = format!("[nodes]\non_data_loss = 'resume'\nurls = ['{url}']\n");
        std::fs::write(&file, text).unwrap();
    };
    configure(url_for_user(&old, "proxy"));
    let proxy = Proxy::builder().config_file(file.path()).patient().start().await;

    for member in 0..3 {
        cut_off(&old, member, "proxy");
    }
    proxy.wait_for_voting(0).await;
    configure(empty.url());
    proxy.wait_for_log("stop its old server").await;
    for slot in SLOTS {
        assert_eq!(on_key(&empty, slot, "EXISTS", "redlockd:member"), "0");
    }

    // Another login for the same cluster is accepted.
    configure(old.url());
    proxy.wait_for_voting(3).await;

    // So is the other cluster, once the old one has stopped.
    for member in 0..3 {
        old.kill(member);
    }
    proxy.wait_for_voting(0).await;
    configure(empty.url());
    proxy.wait_for_voting(3).await;
}
