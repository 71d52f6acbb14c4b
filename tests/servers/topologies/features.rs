//! Tests that every feature works on slot nodes.

use std::time::Duration;

use redlockd::client::{Client, LockRequest};
use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::proto::watch_request::Scope;
use redlockd::proto::{AcquireRequest, ListRequest, WatchEventKind, WatchRequest, WatchResponse};
use redlockd_redis::node::connect::discovery::slot_prefix;
use tonic::Streaming;

use crate::fixture::*;
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn every_lock_type_works_and_stays_in_its_slots() {
    let cluster = start_cluster(3, 0);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let client = Client::connect([proxy.url()]).await.unwrap();
    let is_refused = async |request: LockRequest| request.try_acquire().await.unwrap().is_none();

    let mut leases = Vec::new();
    for name in ["a{b}c", "{}", "}{"] {
        let lock = |kind: &str| client.lock(format!("{kind}{name}")).ttl(Duration::from_secs(200));
        let requests = [
            lock(""),
            lock("read/").shared(),
            lock("read/").shared(),
            lock("slots/").slots(2),
            lock("slots/").slots(2),
            lock("first/").and(format!("second/{name}")),
            lock("//tree/").subtree(),
        ];
        for request in requests {
            leases.push(request.acquire().await.unwrap());
        }

        let hold = lock("daily/").at_most_every(Duration::from_secs(86_400));
        hold.acquire().await.unwrap().release().await.unwrap();

        let below = client.lock(format!("//tree/{name}/leaf"));
        for rival in [
            lock(""),
            lock("read/"),
            lock("slots/").slots(2),
            lock("second/"),
            lock("daily/"),
            below,
        ] {
            assert!(is_refused(rival).await, "{name}");
        }
    }

    let listed = proxy.client().await.list(ListRequest::default()).await.unwrap().into_inner();
    assert!(listed.locks.iter().any(|lock| lock.name == "a{b}c"), "{listed:?}");

    for (member, slot) in SLOTS.into_iter().enumerate() {
        let keys = cluster.command(member, &["KEYS", "*"]).unwrap();
        assert!(keys.len() > 20, "{keys:?}");
        assert!(keys.iter().all(|key| key.starts_with(&slot_prefix(slot))), "{keys:?}");
    }

    let first = leases[0].token();
    for lease in leases {
        lease.release().await.unwrap();
    }
    let again = client.lock("a{b}c").wait(TEST_TIMEOUT).acquire().await.unwrap();
    assert!(again.token() > first);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_wakes_a_waiter_at_another_proxy() {
    let cluster = start_cluster(3, 0);
    let first = bootstrap_and_serve(&cluster.url(), &[]).await;
    let second = patient_proxy(&cluster.url()).start().await;
    let mut holder = first.client().await;
    let mut waiter = second.client().await;

    let lease = granted(&mut holder, long_lease("job")).await;
    let request = AcquireRequest { wait: seconds(60), ..request_for("job") };
    let waiting = tokio::spawn(async move { granted(&mut waiter, request).await });
    for (member, slot) in SLOTS.into_iter().enumerate() {
        wait_for_subscriber(&cluster, member, &key_in(slot, "redlockd:waiters")).await;
    }

    release(&mut holder, &lease.lock_id).await;
    assert!(token(&waiting.await.unwrap()) > token(&lease));

    let has_published = |member| {
        cluster.command(member, &["INFO", "commandstats"]).unwrap()[0].contains("cmdstat_spublish")
    };
    assert!((0..3).any(has_published));
}

async fn wait_for_subscriber(cluster: &RedisCluster, member: usize, channel: &str) {
    until("a sharded subscription", || async {
        (cluster.command(member, &["PUBSUB", "SHARDNUMSUB", channel]).unwrap()[1] == "1")
            .then_some(())
    })
    .await;
}

/// Starts a watch of all names, and waits until it is complete.
pub async fn watch_all(proxy: &Proxy) -> Streaming<WatchResponse> {
    let request = WatchRequest { scope: Some(Scope::Prefix(String::new())) };
    let mut events = proxy.client().await.watch(request).await.unwrap().into_inner();
    next_of_kind(&mut events, WatchEventKind::Complete).await;
    events
}

pub async fn next_of_kind(
    events: &mut Streaming<WatchResponse>,
    kind: WatchEventKind,
) -> WatchResponse {
    loop {
        let event = tokio::time::timeout(TEST_TIMEOUT, events.message()).await;
        let event = event.unwrap_or_else(|_| panic!("no {kind:?} event")).unwrap().unwrap();
        if event.kind() == kind {
            return event;
        }
    }
}

/// Returns the number of `PUBLISH` and `SPUBLISH` commands that `member` has run.
fn count_publishes(cluster: &RedisCluster, member: usize) -> u64 {
    let stats = cluster.command(member, &["INFO", "commandstats"]).unwrap().concat();
    let counts = stats.split("publish:calls=").skip(1);
    counts.map(|rest| rest.split_once(',').unwrap().0.parse::<u64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_no_grant_for_a_refused_attempt() {
    let cluster = start_cluster(3, 0);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let mut client = proxy.client().await;

    granted(&mut client, long_lease("held")).await;
    wait_for_copies(&cluster, "held").await;
    on_key(&cluster, SLOTS[0], "DEL", "lock:held");

    let mut events = watch_all(&proxy).await;
    let before = count_publishes(&cluster, 0);
    // The first slot would accept an attempt, but the proxy does not send every refused one there.
    until("the first slot to publish a refused attempt", || async {
        contended(&mut client.clone(), request_for("held")).await;
        proxy.idle().await;
        (count_publishes(&cluster, 0) > before).then_some(())
    })
    .await;

    granted(&mut client, request_for("marker")).await;
    assert_eq!(next_of_kind(&mut events, WatchEventKind::Granted).await.name, "marker");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_a_gap_and_follows_its_slot() {
    let cluster = start_cluster(3, 1);
    let proxy = bootstrap_and_serve(&format!("{}?slots=5000", cluster.url()), &[]).await;
    let watchers = key_in(5_000, "redlockd:watchers");
    let mut events = watch_all(&proxy).await;

    cluster.move_slot(5_000, 1).unwrap();
    next_of_kind(&mut events, WatchEventKind::Gap).await;
    wait_for_subscriber(&cluster, 1, &watchers).await;
    cluster.wait_until_stable().unwrap();

    // The former primary would keep the subscription, but the new one would not publish to it.
    let promoted = cluster.fail_over(5_000).unwrap();
    wait_for_subscriber(&cluster, promoted, &watchers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_on_a_slot_recovers_from_a_killed_connection() {
    let cluster = start_cluster(3, 0);
    let proxy = bootstrap_and_serve(&format!("{}?slots=5000", cluster.url()), &[]).await;
    let mut events = watch_all(&proxy).await;

    for kind in ["pubsub", "normal"] {
        cluster.command(0, &["CLIENT", "KILL", "TYPE", kind]).unwrap();
        next_of_kind(&mut events, WatchEventKind::Gap).await;
        next_of_kind(&mut events, WatchEventKind::Complete).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_lock_is_restored() {
    let cluster = start_cluster(3, 0);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    granted(&mut proxy.client().await, long_lease("job")).await;
    wait_for_copies(&cluster, "job").await;

    let configure =
        |setting, value| cluster.command(0, &["CONFIG", "SET", setting, value]).unwrap();
    configure("maxmemory-policy", "volatile-lru");
    configure("maxmemory", "1");
    until("the eviction", || async {
        (on_key(&cluster, SLOTS[0], "EXISTS", "lock:job") == "0").then_some(())
    })
    .await;

    configure("maxmemory", "0");
    wait_for_copies(&cluster, "job").await;
    wait_until_settled(&proxy, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_reads_only_the_keys_of_its_slot() {
    let cluster = start_cluster(3, 0);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    for name in ["a*[b]:1", "ab:2"] {
        granted(&mut proxy.client().await, long_lease(name)).await;
    }

    let listed = run(&proxy, &["list", "a*[b"]).stdout;
    assert_contains(&listed, &["a*[b]:1"]);
    assert!(!listed.contains("ab:2"), "{listed}");

    let commands = cluster.command(0, &["INFO", "commandstats"]).unwrap().concat();
    assert!(!commands.contains("cmdstat_scan:"), "{commands}");
}
