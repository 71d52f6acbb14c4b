//! Tests failovers of a cluster's shards.

use std::assert_matches;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use redlockd::proto::{AcquireRequest, NodeState, renew_response};

use crate::fixture::*;
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_survives_a_killed_primary_whose_replica_lacks_it() {
    let mut cluster = start_cluster(3, 1);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let mut client = proxy.client().await;
    let primary = 0;
    let replica = cluster.replica_of(0).unwrap();

    // A wrong password keeps the replica from reconnecting.
    cluster.command(replica, &["CONFIG", "SET", "masterauth", "wrong"]).unwrap();
    cluster.command(replica, &["CLIENT", "KILL", "TYPE", "master"]).unwrap();
    let lease = granted(&mut client, long_lease("job")).await;
    wait_for_copies(&cluster, "job").await;

    let usual_lock = key_in(SLOTS[0], "usual");
    let set_nx = ["SET", &usual_lock, "holder", "NX", "PX", "280000"];
    assert_eq!(cluster.command(primary, &set_nx).unwrap(), ["OK"]);

    cluster.kill(primary);
    cluster.promote(replica, &["TAKEOVER"]).unwrap();
    assert_eq!(cluster.command(replica, &set_nx).unwrap(), ["OK"], "a plain lock is granted twice");
    contended(&mut client, request_for("job")).await;

    wait_until_settled(&proxy, &cluster).await;
    assert_eq!(on_key(&cluster, SLOTS[0], "EXISTS", "lock:job"), "1", "the resync copies the lock");
    let renewed = renew(&mut client, &lease.lock_id, seconds(280)).await;
    assert_matches!(renewed, renew_response::Outcome::Renewed(_));
    contended(&mut client, request_for("job")).await;

    release(&mut client, &lease.lock_id).await;
    let (_, next_token) = first_grant(&proxy, request_for("job")).await;
    assert!(next_token > token(&lease));
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_failovers_need_no_recovery_unless_no_proxy_observes_them() {
    let cluster = start_cluster(3, 1);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let mut client = proxy.client().await;
    let lease = granted(&mut client, long_lease("job")).await;

    let load = strict_load(&proxy).await;
    for slot in SLOTS {
        cluster.fail_over(slot).unwrap();
        cluster.wait_until_stable().unwrap();
        wait_until_settled(&proxy, &cluster).await;
        load.wait_for_more_grants(20).await;
    }
    load.end().await;

    assert!(proxy.metric_sum("redlock_node_lossless_failovers_total", "").await >= 1.0);
    assert!(is_held(&mut client, &lease.lock_id).await);
    contended(&mut client, request_for("job")).await;

    proxy.process.signal(Signal::SIGSTOP);
    for slot in &SLOTS[..2] {
        cluster.fail_over(*slot).unwrap();
    }
    // A proof needs a vote from the last 5 seconds.
    tokio::time::sleep(Duration::from_secs(5)).await;
    proxy.process.signal(Signal::SIGCONT);

    for node in 0..2 {
        wait_for_node(&proxy, node, "a quarantine that outlasts the lease", |node| {
            node.state() == NodeState::Quarantined
                && node.quarantine_left.is_some_and(|left| left.seconds > 280)
        })
        .await;
    }
    assert_unavailable(&acquire_error(&mut client, request_for("other")).await, &["slot-5000"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_eviction_is_logged_at_a_failover_until_the_statistics_are_reset() {
    let cluster = start_cluster(3, 1);
    let on_member = |member, command: &str| {
        cluster.command(member, &Vec::from_iter(command.split(' '))).unwrap().concat()
    };
    for (primary, slot) in SLOTS.into_iter().enumerate() {
        on_member(primary, &format!("SET {} value EX 600", key_in(slot, "cached")));
        on_member(primary, "CONFIG SET maxmemory-policy volatile-lru maxmemory 1");
        until("the eviction", || async {
            (!on_member(primary, "INFO stats").contains("evicted_keys:0")).then_some(())
        })
        .await;
        on_member(primary, "CONFIG SET maxmemory-policy noeviction maxmemory 0");
    }
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let lease = granted(&mut proxy.client().await, long_lease("job")).await;

    cluster.fail_over(SLOTS[0]).unwrap();
    proxy.wait_for_log("has evicted keys since its start").await;
    wait_until_settled(&proxy, &cluster).await;

    for member in 0..SLOTS.len() {
        on_member(member, "CONFIG RESETSTAT");
        wait_until_settled(&proxy, &cluster).await;
    }
    // A stalled machine can fail the proof for other reasons.
    until("a lossless failover", || async {
        cluster.wait_until_stable().unwrap();
        cluster.fail_over(SLOTS[1]).unwrap();
        wait_until_settled(&proxy, &cluster).await;
        (proxy.metric_sum("redlock_node_lossless_failovers_total", "").await >= 1.0).then_some(())
    })
    .await;
    assert!(is_held(&mut proxy.client().await, &lease.lock_id).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_renewed_on_the_old_primary_ends_before_the_next_grant() {
    let ttl = Duration::from_secs(3);
    let margin = Duration::from_secs(8);
    let flags = ["--limits-max-ttl", "3s", "--nodes-failover-margin", "8s"];
    let cluster = start_cluster(3, 1);
    let url = |user| format!("{}?slots=5000", url_for_user(&cluster, user));
    let old_side = bootstrap_and_serve(&url("old"), &[&flags[..], &ALLOW_UNFENCED].concat()).await;
    let new_side = patient_proxy(&url("new")).flags(&flags).start().await;

    let primary = 0;
    let replica = cluster.replica_of(0).unwrap();
    (1..6).for_each(|member| cut_off(&cluster, member, "old"));
    isolate(&cluster, primary);

    let request = AcquireRequest { ttl: seconds(3), ..request_for("job") };
    let lease = granted(&mut old_side.client().await, request.clone()).await;
    // The override keeps the old primary voting, so that only the margin protects the lease.
    let renewals =
        renew_until(old_side.client().await, lease.lock_id, ttl, Instant::now() + margin);
    let renewals = tokio::spawn(renewals);

    cut_off(&cluster, primary, "new");
    cluster.promote(replica, &["TAKEOVER"]).unwrap();

    let (granted_at, _) = first_grant(&new_side, request).await;
    assert!(renewals.await.unwrap().is_none_or(|valid_until| valid_until < granted_at));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_with_two_slots_votes_once() {
    let cluster = start_cluster(3, 0);
    let url = url_for_user(&cluster, "proxy");
    let first = bootstrap_and_serve(&url, &[]).await;

    cluster.move_slot(SLOTS[1], 0).unwrap();
    let second = patient_proxy(&url).spawn().await;
    for proxy in [&first, &second] {
        wait_for_node(proxy, 1, "the moved slot to be unfit", |node| {
            node.state() == NodeState::Unfit && node.detail.contains("same primary as slot 5000")
        })
        .await;
        proxy.ready().await;
    }
    granted(&mut second.client().await, request_for("before")).await;

    isolate(&cluster, 0);
    cut_off(&cluster, 2, "proxy");
    for proxy in [&first, &second] {
        let status = acquire_error(&mut proxy.client().await, request_for("after")).await;
        assert_unavailable(&status, &[]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_proxy_prefers_the_slot_that_needs_no_recovery() {
    let cluster = start_cluster(3, 0);
    drop(bootstrap_and_serve(&cluster.url(), &[]).await);
    cluster.move_slot(SLOTS[0], 1).unwrap();

    for attempt in 0..3 {
        let proxy = patient_proxy(&cluster.url()).spawn().await;
        proxy.ready().await;
        granted(&mut proxy.client().await, request_for(&format!("job/{attempt}"))).await;
        assert_contains(&proxy.log(), &["warning same-shard slot-5000", "Keep every slot in use"]);
    }

    let proxy = patient_proxy(&cluster.url()).spawn().await;
    cluster.move_slot(SLOTS[0], 0).unwrap();
    wait_until_settled(&proxy, &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_primary_keeps_its_voting_slot_in_a_planned_failover() {
    let cluster = start_cluster(3, 1);
    let proxy = bootstrap_and_serve(&cluster.url(), &[]).await;
    let lease = granted(&mut proxy.client().await, long_lease("job")).await;

    cluster.move_slot(SLOTS[0], 1).unwrap();
    cluster.wait_until_stable().unwrap();
    wait_for_node(&proxy, 0, "the remedy", |node| node.detail.contains("leave slot 10500")).await;

    let old_primary = proxy.node(1).await.primary;
    cluster.fail_over(SLOTS[1]).unwrap();
    wait_for_node(&proxy, 1, "the same slot to vote on the new primary", |node| {
        node.primary != old_primary && node.state() == NodeState::Up
    })
    .await;
    assert!(is_held(&mut proxy.client().await, &lease.lock_id).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_that_leads_to_another_cluster_is_ignored() {
    let ours = start_cluster(3, 0);
    let theirs = start_cluster(1, 0);
    let seed = fault_gate::FaultGate::in_front_of(ours.members()[0].address().port()).await;
    let proxy = bootstrap_and_serve(&seed.url().replace("redis:", "redis+cluster:"), &[]).await;
    let lease = granted(&mut proxy.client().await, long_lease("job")).await;

    seed.redirect_to(theirs.members()[0].address().port());
    // The order of the members rotates, so one of these lookups starts with the seed.
    for _ in 0..4 {
        let connections = || proxy.log().matches("node is reachable").count();
        let before = connections();
        ours.command(0, &["CLIENT", "KILL", "TYPE", "normal"]).unwrap();
        until("the reconnect", || async { (connections() > before).then_some(()) }).await;
        wait_until_settled(&proxy, &ours).await;
    }

    assert!(is_held(&mut proxy.client().await, &lease.lock_id).await);
    assert_eq!(on_key(&theirs, SLOTS[0], "EXISTS", "redlockd:member"), "0");
}
