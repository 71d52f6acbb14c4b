//! Tests slots that move between primaries.

use std::path::Path;

use redlockd::dev::redis_cluster::RedisCluster;

use crate::fixture::*;
use crate::support::*;

/// The member that has none of the default slots in a cluster of four shards.
const SPARE: usize = 0;

/// The member that starts with the first default slot in a cluster of four shards.
const SOURCE: usize = 1;

async fn wait_for_migration(proxy: &Proxy) {
    wait_for_node(proxy, 0, "the migration to be seen", |node| node.detail.contains("migrating"))
        .await;
}

/// Moves the first slot away and back under load.
async fn move_away_and_back(cluster: &RedisCluster, move_slot: impl AsyncFn(usize, usize)) {
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let mut client = proxy.client().await;
    let lease = granted(&mut client, long_lease("job")).await;

    let load = strict_load(&proxy).await;
    for (source, target) in [(SOURCE, SPARE), (SPARE, SOURCE)] {
        load.wait_for_more_grants(20).await;
        move_slot(source, target).await;
        cluster.wait_until_stable().unwrap();
        wait_until_settled(&proxy, cluster).await;
        wait_for_copies(cluster, "job").await;
    }
    load.end().await;

    assert!(is_held(&mut client, &lease.lock_id).await);
    contended(&mut client, request_for("job")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_moves_key_by_key_under_load() {
    let cluster = start_cluster(4, 0);
    move_away_and_back(&cluster, async |_, target| cluster.move_slot(SLOTS[0], target).unwrap())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_moves_atomically_under_load() {
    let valkey =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("target/servers/valkey-9.1/bin/valkey-server");
    if !toolchains::check("valkey 9.1", valkey.exists()) {
        return;
    }

    let cluster = RedisCluster::start(Some(&valkey), 4, 0, |_| Vec::new()).unwrap();
    move_away_and_back(&cluster, async |source, target| {
        let id = cluster.id(target).unwrap();
        let command = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "5000", "5000", "NODE", &id];
        cluster.command(source, &command).unwrap();

        until("the atomic migration", || async {
            let jobs = cluster.command(source, &["CLUSTER", "GETSLOTMIGRATIONS"]).unwrap();
            let state = jobs.windows(2).find(|pair| pair[0] == "state").map(|pair| pair[1].clone());
            (state? == "success" && cluster.primary_of(SLOTS[0]).unwrap() == target).then_some(())
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_lease_stays_released_when_its_tombstone_moves_first() {
    let cluster = start_cluster(4, 0);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let mut client = proxy.client().await;
    let lease = granted(&mut client, long_lease("job")).await;
    wait_for_copies(&cluster, "job").await;

    // The last slot misses the release, because this proxy never reaches it.
    let url = url_for_user(&cluster, "partial");
    cut_off(&cluster, 3, "partial");
    let partial = patient_proxy(&url).spawn().await;
    partial.ready().await;
    release_with_retries(&partial.client().await, &lease.lock_id).await;
    drop(partial);

    cluster.begin_migration(SLOTS[0], SPARE).unwrap();
    cluster.migrate_keys(SOURCE, SPARE, &[&key_in(SLOTS[0], "redlockd:ended")]).unwrap();
    wait_for_migration(&proxy).await;
    cluster.finish_migration(SLOTS[0], SOURCE, SPARE).unwrap();
    wait_until_settled(&proxy, &cluster).await;

    let copies = SLOTS.map(|slot| on_key(&cluster, slot, "EXISTS", "lock:job"));
    assert_eq!(copies, ["0", "0", "1"]);
    assert!(!is_held(&mut client, &lease.lock_id).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_migration_does_not_free_a_lock() {
    let cluster = start_cluster(4, 0);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let mut client = proxy.client().await;
    granted(&mut client, long_lease("job")).await;
    wait_for_copies(&cluster, "job").await;
    on_key(&cluster, SLOTS[2], "DEL", "lock:job");

    cluster.begin_migration(SLOTS[0], SPARE).unwrap();
    cluster.migrate_keys(SOURCE, SPARE, &[&key_in(SLOTS[0], "lock:job")]).unwrap();
    wait_for_migration(&proxy).await;
    for member in [SOURCE, SPARE] {
        cluster.set_slot(member, SLOTS[0], &["STABLE"]).unwrap();
    }

    proxy.wait_for_voting(3).await;
    contended(&mut client, request_for("job")).await;
}
