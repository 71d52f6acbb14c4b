//! Tests resync on real servers, and reads while nodes are recovering.

use super::*;
use crate::support::batches::{acquire_call, call_batch, grant_of, release_call};

#[tokio::test]
async fn a_partly_adopted_lease_still_excludes_others_after_a_restart() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(5).patient().start().await;
    hold_on_first(3, &cluster, &proxy, "job").await;
    cluster.nodes[0].cli(&["SET", "lock:job", &format!("{0:032}.1.1.{0:032}", 7), "KEEPTTL"]);

    cluster.nodes[2].restart_empty();
    wait_for_rejoin(&cluster.nodes[2]).await;

    // Four source nodes lead to a guard. If one of them is slow, the other three can lead to a
    // copy.
    assert!(cluster.nodes[2].pttl("job").is_some());
    assert_not_granted(&proxy, "job").await;
}

#[tokio::test]
async fn a_lease_from_the_previous_node_list_survives_a_restart() {
    let Deployment { mut cluster, proxy: old } =
        Deployment::nodes(3).patient().named_nodes().start().await;
    let added = Redis::start(&[]);
    let urls = [cluster.urls(), vec![added.url()]].concat();
    let new = cluster.proxy().urls(&urls).flags(&["--nodes-names", &node_names(4)]).spawn().await;

    until("the change to start", || async {
        (run(&new, &["nodes", "set", "n1,n2,n3,n4", "--no-wait"]).code == 0).then_some(())
    })
    .await;
    new.wait_for_voting(4).await;

    hold_on_first(2, &cluster, &old, "job").await;
    drop(old);
    cluster.nodes[0].restart_empty();
    wait_for_rejoin(&cluster.nodes[0]).await;

    assert!(cluster.nodes.iter().all(|node| record(node).unwrap().nodes.len() == 4));
    assert_eq!(cluster.nodes[0].value("job"), cluster.nodes[1].value("job"));
    assert_not_granted(&new, "job").await;
}

#[tokio::test]
async fn resync_removes_released_leases_and_keeps_application_data() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    let request = proto::AcquireRequest { owner: String::new(), ..long_lease("released") };
    let anonymous = granted(&mut client, request).await;
    until("the lease on the first node", || async { cluster.nodes[0].pttl("released") }).await;

    cluster.nodes[0].cli(&["SET", "lock:account:17", "five failed logins"]);
    cluster.nodes[1].cli(&["SET", "lock:account:18", "six failed logins"]);
    cluster.nodes[0].cli(&["SAVE"]);
    release(&mut client, &anonymous.lock_id).await;
    proxy.idle().await;

    cluster.nodes[0].restart();
    wait_for_rejoin(&cluster.nodes[0]).await;
    assert_eq!(cluster.nodes[0].keys(), ["lock:account:17"]);
}

#[tokio::test]
async fn batched_calls_that_miss_a_minority_keep_their_effect_after_a_restart() {
    for size in [3, 5] {
        let Deployment { mut cluster, proxy } = Deployment::nodes(size).patient().start().await;
        let finished = hold_on_first(size, &cluster, &proxy, "finished").await;
        let minority = &cluster.nodes[size / 2 + 1..];

        // The release finds no key on the minority, and the acquire finds the name taken.
        for node in minority {
            node.cli(&["RENAME", "lock:finished", "lock:running"]);
        }
        let calls = vec![acquire_call(long_lease("running")), release_call(&finished.lock_id)];
        let results = call_batch(&proxy, calls).await.unwrap();
        let running = grant_of(&results[0]).expect("a grant");
        proxy.idle().await;
        for node in minority {
            assert_eq!(node.cli(&["RENAME", "lock:running", "lock:finished"]).trim(), "OK");
        }

        cluster.nodes[0].restart_empty();
        wait_for_rejoin(&cluster.nodes[0]).await;

        let other = cluster.proxy().start().await;
        let mut client = other.client().await;
        assert!(is_held(&mut client, &running.lock_id).await, "{size} nodes");
        assert!(!is_held(&mut client, &finished.lock_id).await, "{size} nodes");

        let calls = ["running", "finished"].map(long_lease).map(acquire_call).into();
        let results = call_batch(&other, calls).await.unwrap();
        assert_eq!(grant_of(&results[0]), None, "{size} nodes");
        assert!(token(grant_of(&results[1]).expect("a grant")) > token(&finished));
    }
}

/// A minority of the nodes keeps the released leases. Without their tombstones, the resync of one
/// more node would give them a quorum again.
#[tokio::test]
async fn leases_with_merged_tombstones_stay_released_after_a_restart() {
    const LEASES: u64 = 200;
    const HIDE: &str = "for _, key in ipairs(redis.call('KEYS', 'lock:*')) do redis.call('RENAME', key, 'x' .. key) end";
    const RESTORE: &str = "for _, key in ipairs(redis.call('KEYS', 'xlock:*')) do redis.call('RENAME', key, key:sub(2)) end";

    for size in [3, 5] {
        let Deployment { mut cluster, proxy } = Deployment::nodes(size).patient().start().await;
        let mut client = proxy.client().await;
        let mut lock_ids = Vec::new();
        for number in 0..LEASES {
            lock_ids.push(granted(&mut client, long_lease(&format!("job-{number}"))).await.lock_id);
        }
        proxy.idle().await;

        let minority = &cluster.nodes[size / 2 + 1..];
        for node in minority {
            node.cli(&["EVAL", HIDE, "0"]);
        }
        let writes_before = cluster.nodes[1].command_count("zadd");
        let releases = lock_ids.iter().map(|lock_id| {
            let mut client = client.clone();
            async move { release(&mut client, lock_id).await }
        });
        futures::future::join_all(releases).await;

        let has_all =
            |node: &Redis| node.cli(&["ZCARD", "redlockd:ended"]).trim() == LEASES.to_string();
        until("the tombstones", || async { cluster.nodes.iter().all(has_all).then_some(()) }).await;
        assert!(
            cluster.nodes[1].command_count("zadd") - writes_before < LEASES,
            "no tombstones were merged"
        );

        for node in minority {
            node.cli(&["EVAL", RESTORE, "0"]);
        }
        assert!(minority.iter().all(|node| node.keys().len() as u64 == LEASES));

        cluster.nodes[0].restart_empty();
        wait_for_rejoin(&cluster.nodes[0]).await;
        proxy.wait_for_voting(size as u32).await;
        assert_eq!(cluster.nodes[0].keys(), Vec::<String>::new(), "{size} nodes");
        for lock_id in &lock_ids {
            assert!(!is_held(&mut client, lock_id).await, "{size} nodes");
        }
    }
}

#[tokio::test]
async fn a_foreign_key_delays_the_rejoin_until_it_is_deleted() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;

    let node = &cluster.nodes[0];
    node.cli(&["SET", "lock:job", "application data"]);
    node.cli(&["DEL", "redlockd:member"]);
    proxy.wait_for_log("blocks the resync").await;
    assert_contains(&proxy.log(), &["lock:job"]);
    assert_eq!(node.value("job"), "application data");

    node.cli(&["DEL", "lock:job"]);
    wait_for_rejoin(node).await;
    assert_eq!(node.value("job"), cluster.nodes[1].value("job"));
}

#[tokio::test]
async fn a_lasting_conflict_delays_the_rejoin_for_at_most_max_ttl() {
    let Deployment { cluster, proxy: _proxy } =
        Deployment::nodes(3).patient().flags(&SHORT_TTL).start().await;
    for node in &cluster.nodes {
        node.cli(&["SET", "lock:job", &node.address(), "EX", "3600"]);
    }

    cluster.nodes[0].cli(&["DEL", "redlockd:member"]);
    wait_for_rejoin(&cluster.nodes[0]).await;
    assert_eq!(cluster.nodes[0].value("job"), cluster.nodes[0].address());
}

#[tokio::test]
async fn reads_do_not_trust_nodes_restored_from_a_snapshot() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;

    let released = hold_on_first(3, &cluster, &proxy, "job").await;
    for node in &cluster.nodes {
        node.cli(&["SAVE"]);
    }
    release(&mut client, &released.lock_id).await;
    let valid = hold_on_first(2, &cluster, &proxy, "job").await;

    cluster.nodes[..2].iter_mut().for_each(Redis::kill);
    cluster.nodes[..2].iter_mut().for_each(Redis::restart);
    for node in 0..2 {
        wait_for_quarantine(&proxy, node).await;
    }

    for lease in [released, valid] {
        let request = proto::CheckRequest { lock_id: lease.lock_id };
        assert_unavailable(&client.check(request).await.unwrap_err(), &["quarantined"]);
    }

    let get = proto::GetRequest { name: "job".to_owned(), ..Default::default() };
    assert_unavailable(&client.get(get).await.unwrap_err(), &["quarantined"]);
    assert_unavailable(
        &client.list(proto::ListRequest::default()).await.unwrap_err(),
        &["quarantined"],
    );
}

#[tokio::test]
async fn a_full_tombstone_set_drops_all_that_expire_first_and_records_the_overflow() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    let fill = "local now = redis.call('TIME')[1] * 1000 \
        for number = 1, 100000 do redis.call('ZADD', KEYS[1], now + 400000 + math.floor(number / 10), 'old' .. number) end";
    cluster.nodes[0].cli(&["EVAL", fill, "1", "redlockd:ended"]);

    // The script can block the node for so long that a running proxy would grant without it.
    let proxy = cluster.proxy().start().await;
    let lease = hold_on_first(2, &cluster, &proxy, "a").await;
    let outcome = release(&mut proxy.client().await, &lease.lock_id).await;
    assert_eq!(outcome, proto::ReleaseOutcome::Released);

    let score =
        |member| cluster.nodes[0].cli(&["ZSCORE", "redlockd:ended", member]).trim().to_owned();
    until("the overflow marker", || async { (!score("overflow").is_empty()).then_some(()) }).await;

    // The new tombstone and the marker replace the nine that expire in the earliest millisecond.
    assert_eq!(cluster.nodes[0].cli(&["ZCARD", "redlockd:ended"]).trim(), "99993");
    assert_eq!(score("old9"), "");
    assert_ne!(score("old10"), "");
}

#[tokio::test]
async fn every_holder_of_a_shared_lock_with_many_pages_is_copied() {
    let Deployment { mut cluster, proxy: _proxy } = Deployment::nodes(3).patient().start().await;

    // Seven holders expire in each millisecond, so pages end within a run of equal expiries.
    let fill = "local ends = redis.call('TIME')[1] * 1000 + 280000 \
        for number = 1, 5000 do \
          redis.call('ZADD', KEYS[1], ends + math.floor(number / 7), string.format('%024x00000000;reader', number)) \
        end \
        redis.call('PEXPIREAT', KEYS[1], ends + 1000)";
    for node in &cluster.nodes[1..] {
        node.cli(&["EVAL", fill, "1", "lock:config"]);
    }

    cluster.nodes[0].restart_empty();
    wait_for_rejoin(&cluster.nodes[0]).await;
    assert_eq!(cluster.nodes[0].cli(&["ZCARD", "lock:config"]).trim(), "5000");
}

#[tokio::test]
async fn a_user_without_sorted_set_commands_revokes_and_resyncs_without_tombstones() {
    let cluster = Deployment::nodes(3).patient().bootstrap().await;
    for node in &cluster.nodes {
        node.cli(&["ACL", "SETUSER", "default", "-@sortedset"]);
    }
    let proxy = cluster.proxy().start().await;

    granted(&mut proxy.client().await, long_lease("job")).await;
    assert_contains(&run(&proxy, &["revoke", "job", "--reason", "test"]).stdout, &["job"]);
    proxy.idle().await;

    cluster.nodes[0].cli(&["FLUSHALL"]);
    wait_for_rejoin(&cluster.nodes[0]).await;
    assert_contains(&cluster.nodes[0].value("job"), &["0000000000000000.0.0."]);
    assert_eq!(cluster.nodes[1].cli(&["EXISTS", "redlockd:ended"]).trim(), "0");
}

#[tokio::test]
async fn a_downgrade_that_the_acl_forbids_keeps_the_exclusive_lease() {
    for denied in ["-zadd", "-zrevrange", "-pexpireat"] {
        let cluster = Deployment::nodes(3).patient().bootstrap().await;
        for node in &cluster.nodes {
            node.cli(&["ACL", "SETUSER", "default", denied]);
        }
        let proxy = cluster.proxy().start().await;
        let mut client = proxy.client().await;
        let lock_id = granted(&mut client, long_lease("job")).await.lock_id;

        let downgrade = proto::RenewRequest { lock_id, downgrade: true, ..Default::default() };
        let error = client.renew(downgrade).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::Unavailable, "{denied}");

        proxy.idle().await;
        for node in &cluster.nodes {
            assert_eq!(node.cli(&["TYPE", "lock:job"]).trim(), "string", "{denied}");
            assert!(node.cli(&["PTTL", "lock:job"]).trim().parse::<i64>().unwrap() > 0, "{denied}");
        }
    }
}

/// Returns how many commands the node's ACL has denied.
fn denied_commands(node: &Redis) -> u64 {
    let log = node.cli(&["ACL", "LOG"]);
    log.lines()
        .zip(log.lines().skip(1))
        .filter(|(name, _)| *name == "count")
        .map(|(_, count)| count.parse::<u64>().unwrap())
        .sum()
}

/// Returns how many resyncs have read from the node. Each starts with one page of tombstones.
fn started_resyncs(node: &Redis) -> u64 {
    node.command_count("zrevrange")
}

/// Starts a resync of the last node, and waits until it has repeated a request that `failing`
/// denies because of the ACL rule `rule`.
async fn interrupt_resync(cluster: &Cluster, failing: &Redis, rule: &str) {
    failing.cli(&["ACL", "SETUSER", "default", rule]);
    failing.cli(&["ACL", "LOG", "RESET"]);

    let before = started_resyncs(&cluster.nodes[0]);
    let last = cluster.nodes.last().unwrap();
    until("a request to be repeated within one resync", || async {
        // With five nodes, a resync can complete without `failing` among its sources.
        if record(last).is_some_and(|record| record.recovery.is_none()) {
            last.cli(&["FLUSHALL"]);
        }
        (denied_commands(failing) > started_resyncs(&cluster.nodes[0]) - before + 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_resync_repeats_failed_reads_and_writes() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let shared =
        proto::AcquireRequest { mode: proto::LockMode::Shared.into(), ..long_lease("job") };
    granted(&mut proxy.client().await, shared).await;
    proxy.idle().await;

    for (failing, rule) in [(&cluster.nodes[0], "-scan"), (&cluster.nodes[2], "-zadd")] {
        interrupt_resync(&cluster, failing, rule).await;
        failing.cli(&["ACL", "SETUSER", "default", "+@all"]);
        wait_for_rejoin(&cluster.nodes[2]).await;
        assert_eq!(cluster.nodes[2].cli(&["ZCARD", "lock:job"]), "1");
    }
}

#[tokio::test]
async fn a_resync_replaces_a_dead_source() {
    // A resync reads from the nodes that respond first, and node 0 must be one of them.
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(5).patient().without_slow_node().start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;

    interrupt_resync(&cluster, &cluster.nodes[0], "-scan").await;
    cluster.nodes[0].kill();

    wait_for_rejoin(&cluster.nodes[4]).await;
    assert_eq!(cluster.nodes[4].value("job"), cluster.nodes[1].value("job"));
}

#[tokio::test]
async fn a_resync_does_not_resume_on_another_incarnation_of_its_source() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let source = &cluster.nodes[0];

    // On a slow machine, the resync can time out before the source replies again.
    until("a resync to reject the source", || async {
        interrupt_resync(&cluster, source, "-scan").await;

        let mut rejoined = record(source).unwrap();
        rejoined.id = IncarnationId::after(rejoined.id, 0, 0);
        rejoined.incarnations[0] = rejoined.id;
        source.cli(&["SET", "redlockd:member", &rejoined.to_string()]);

        source.cli(&["ACL", "SETUSER", "default", "+scan"]);
        wait_for_rejoin(&cluster.nodes[2]).await;
        proxy.log().contains("lost its cluster membership").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_resync_does_not_resume_after_the_recovering_node_restarts() {
    let Deployment { mut cluster, proxy } = Deployment::nodes(3).patient().start().await;
    hold_on_first(2, &cluster, &proxy, "job").await;
    interrupt_resync(&cluster, &cluster.nodes[0], "-scan").await;

    // The snapshot has the recovery ID, and a lock that the interrupted resync has not seen.
    let stale = cluster.nodes[1].value("job");
    cluster.nodes[2].cli(&["SET", "lock:stale", &stale, "PX", "300000"]);
    cluster.nodes[2].cli(&["SAVE"]);
    cluster.nodes[2].restart();

    cluster.nodes[0].cli(&["ACL", "SETUSER", "default", "+scan"]);
    wait_for_rejoin(&cluster.nodes[2]).await;
    assert_eq!(cluster.nodes[2].keys(), ["lock:job"]);
}
