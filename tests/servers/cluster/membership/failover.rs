//! Tests failovers between a Redis primary and its replica.

use nix::sys::signal::Signal;

use super::*;
use crate::support::fault_gate::FaultGate;

async fn replicate(replica: &Redis, primary: &Redis) {
    primary.cli(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
    replica.cli(&["REPLICAOF", "127.0.0.1", &primary.port.to_string()]);
    // Either server can be the last one to notice the end of the transfer.
    let online = format!("port={},state=online", replica.port);
    until("the replica to sync", || async {
        let is_listed = primary.cli(&["INFO", "replication"]).contains(&online);
        (is_listed && replica.info("master_link_status") == "up").then_some(())
    })
    .await;
}

async fn wait_for_replicated_record(replica: &Redis, primary: &Redis) {
    until("the record to be replicated", || async {
        (record(replica) == record(primary)).then_some(())
    })
    .await;
}

fn promote(replica: &Redis) {
    assert_eq!(replica.cli(&["REPLICAOF", "NO", "ONE"]), "OK");
}

/// Gives `primary` the data of `stale` while the proxy is suspended. The `run_id` does not change.
async fn fail_back(proxy: &Proxy, primary: &Redis, stale: &Redis) {
    proxy.process.signal(Signal::SIGSTOP);
    replicate(primary, stale).await;
    promote(primary);
    proxy.process.signal(Signal::SIGCONT);
}

async fn next_token(proxy: &Proxy) -> u64 {
    let grant = until("a grant", || async {
        try_acquire(&mut proxy.client().await, request_for("job")).await
    })
    .await;
    release(&mut proxy.client().await, &grant.lock_id).await;
    token(&grant)
}

#[tokio::test]
async fn a_node_with_stale_data_does_not_vote_before_the_next_probe() {
    let cluster = Deployment::nodes(3).patient().without_bootstrap();
    let replica = Redis::start(&[]);
    replicate(&replica, &cluster.nodes[0]).await;
    cluster.proxy().bootstrap().await;
    wait_for_replicated_record(&replica, &cluster.nodes[0]).await;
    let proxy = cluster.proxy().flags(&NO_PROBES).start().await;
    let previous = incarnation(&cluster.nodes[0]);

    promote(&replica);
    hold_on_first(2, &cluster, &proxy, "job").await;
    fail_back(&proxy, &cluster.nodes[0], &replica).await;
    assert_not_granted(&proxy, "job").await;

    wait_for_new_incarnation(&cluster.nodes[0], previous).await;
    assert_not_granted(&proxy, "job").await;
}

#[tokio::test]
async fn a_first_replica_causes_no_recovery() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let proxies = [cluster.proxy().start().await, cluster.proxy().start().await];
    let node = &cluster.nodes[0];
    let before = record(node).unwrap();

    let replica = Redis::start(&[]);
    replicate(&replica, node).await;
    until("the new ID to be recorded", || async {
        record(node).filter(|record| record.replid != before.replid)
    })
    .await;

    for proxy in &proxies {
        proxy.wait_for_voting(1).await;
    }
    assert_eq!(record(node).unwrap().id, before.id);
}

#[tokio::test]
async fn tokens_rise_after_a_failback_of_the_counter() {
    let cluster = Deployment::nodes(3).patient().counter_server().without_bootstrap();
    let replica = Redis::start(&[]);
    replicate(&replica, cluster.counter()).await;
    cluster.proxy().bootstrap().await;
    let proxy = cluster.proxy().start().await;

    next_token(&proxy).await;
    until("the block to be replicated", || async {
        (replica.cli(&["EXISTS", "redlockd:fence:counter"]) == "1").then_some(())
    })
    .await;

    promote(&replica);
    let mut last = 0;
    for _ in 0..20 {
        last = next_token(&proxy).await;
    }

    fail_back(&proxy, cluster.counter(), &replica).await;
    assert!(next_token(&proxy).await > last);
}

#[tokio::test]
async fn the_proxy_leaves_a_demoted_counter() {
    let counter = Redis::start(&DURABLE);
    let successor = Redis::start(&[]);
    let gate = FaultGate::in_front_of(counter.port).await;
    let deployment =
        Deployment::nodes(3).patient().flags(&["--fencing-url", &gate.url()]).start().await;
    let before = next_token(&deployment.proxy).await;

    gate.redirect_new_connections_to(successor.port);
    replicate(&counter, &successor).await;
    assert!(next_token(&deployment.proxy).await > before);
}

/// Bootstraps `cluster` with a `max_ttl` of one second, and starts a proxy that reaches the first
/// node through a gate. Then promotes a replica of that node.
async fn promote_behind_gate(cluster: &Cluster, flags: &[&str]) -> (Proxy, FaultGate, Redis) {
    let replica = Redis::start(&[]);
    replicate(&replica, &cluster.nodes[0]).await;

    let gate = FaultGate::in_front_of(cluster.nodes[0].port).await;
    let urls = [&[gate.url()], &cluster.urls()[1..]].concat();
    let builder = cluster.proxy().urls(&urls).flags(&max_ttl_flags("1s")).flags(flags);
    builder.bootstrap().await;
    let proxy = builder.start().await;

    wait_for_replicated_record(&replica, &cluster.nodes[0]).await;
    promote(&replica);
    (proxy, gate, replica)
}

#[tokio::test]
async fn the_quarantine_of_the_only_node_includes_the_failover_margin() {
    let cluster = Deployment::nodes(1).patient().without_bootstrap();
    let (proxy, gate, replica) =
        promote_behind_gate(&cluster, &["--nodes-failover-margin", "10m"]).await;

    gate.redirect_to(replica.port);
    let left = std_duration(wait_for_quarantine(&proxy, 0).await.quarantine_left);
    assert!((500..=601).contains(&left.as_secs()), "{left:?}");
}

// The gate must keep forwarding while a command blocks the test's thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_promoted_replica_without_the_other_nodes_waits_for_an_operator() {
    let mut cluster = Deployment::nodes(3).patient().named_nodes().without_bootstrap();
    let (proxy, gate, replica) = promote_behind_gate(&cluster, &[]).await;

    cluster.nodes[1].kill();
    gate.redirect_to(replica.port);
    let names_command = || run(&proxy, &["nodes"]).stdout.contains("confirm-stopped");
    until("the status to name the command", || async { names_command().then_some(()) }).await;
    until("the metric to show the wait", || async {
        (proxy.metric_sum("redlock_node_awaiting_old_server", "").await == 1.0).then_some(())
    })
    .await;

    let confirm = |name| run(&proxy, &["nodes", "confirm-stopped", name]);
    assert_contains(&confirm("n3").stdout, &["nothing to confirm"]);
    assert_contains(&confirm("n2").stderr, &["unreachable"]);
    assert_contains(&confirm("n9").stderr, &["n9", "n1, n2, n3"]);
    assert!(names_command());

    let words = super::remedies::quoted_remedy(&proxy, 0, "redlockd nodes confirm-stopped").await;
    let confirmed = run(&proxy, &[&words[1], &words[2], &words[3], "-o", "json"]);
    assert_contains(&confirmed.stdout, &[r#""was_waiting":true"#]);
    proxy.wait_for_voting(2).await;
}

#[tokio::test]
async fn a_failback_whose_traces_redis_has_cleared_counts_as_data_loss() {
    let cluster = Deployment::nodes(1).patient().without_bootstrap();
    let replica = Redis::start(&[]);
    let node = &cluster.nodes[0];
    replicate(&replica, node).await;
    node.cli(&["CONFIG", "SET", "repl-backlog-ttl", "1"]);

    cluster.proxy().bootstrap().await;
    let proxy = cluster.proxy().start().await;

    wait_for_replicated_record(&replica, node).await;
    promote(&replica);
    granted(&mut proxy.client().await, long_lease("job")).await;

    proxy.process.signal(Signal::SIGSTOP);
    replicate(node, &replica).await;
    promote(node);
    until("Redis to clear the old ID", || async {
        node.info("master_replid2").bytes().all(|digit| digit == b'0').then_some(())
    })
    .await;
    proxy.process.signal(Signal::SIGCONT);

    wait_for_quarantine(&proxy, 0).await;
    assert_not_granted(&proxy, "job").await;
}

#[tokio::test]
async fn a_failover_to_a_first_replica_is_detected_without_a_probe() {
    let cluster = Deployment::nodes(1).patient().bootstrap().await;
    let replica = Redis::start(&[]);
    let proxy = cluster.proxy().flags(&NO_PROBES).start().await;
    proxy.idle().await;

    replicate(&replica, &cluster.nodes[0]).await;
    promote(&replica);
    cluster.nodes[0].cli(&["SET", "lock:job", "a lock that the replica lacks", "EX", "300"]);

    fail_back(&proxy, &cluster.nodes[0], &replica).await;
    assert_not_granted(&proxy, "job").await;
}

#[tokio::test]
async fn the_cost_of_min_replicas_is_explained() {
    let Deployment { cluster, proxy } = Deployment::nodes(1).patient().start().await;
    cluster.nodes[0].cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    assert_not_granted(&proxy, "job").await;

    until("the readiness probe to name the cause", || async {
        let (status, text) = proxy.http_get("/readyz").await;
        (status == 503 && text.contains("start a replica")).then_some(())
    })
    .await;
}

fn check_output(node: &Redis) -> String {
    let output = redlockd().args(["check", "--nodes-urls", &node.url()]).output().unwrap();
    CommandOutput::from(output).stdout
}

async fn wait_for_replica_flag(node: &Redis) {
    until("the replica flag", || async {
        (node.cli(&["GET", "redlockd:replicated"]) == node.info("run_id")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_lost_replica_is_reported_and_stops_locking_until_it_is_confirmed() {
    let cluster = Deployment::nodes(1).patient().without_bootstrap();
    let node = &cluster.nodes[0];
    let replica = Redis::start(&[]);
    replicate(&replica, node).await;
    assert_contains(&check_output(node), &["replicas: locking stops 20s after"]);

    cluster.proxy().bootstrap().await;
    let proxy = cluster.proxy().start().await;
    wait_for_replica_flag(node).await;

    drop(replica);
    proxy.wait_for_log("server has lost its replica").await;
    let wait_for_gauge = async |value: f64| {
        until("the gauge of lost replicas", || async {
            (proxy.metric_sum("redlock_node_replica_lost", "").await == value).then_some(())
        })
        .await;
    };
    wait_for_gauge(1.0).await;
    assert_contains(&run(&proxy, &["nodes"]).stdout, &["lost its replica"]);
    assert_contains(&check_output(node), &["warning lost-replica"]);

    // A proxy that has never seen the replica has no evidence at all.
    let restarted = cluster.proxy().spawn().await;
    let command = "redlockd nodes confirm-stopped";
    let words = super::remedies::quoted_remedy(&restarted, 0, command).await;
    assert_not_granted(&restarted, "job").await;

    assert_contains(&run(&proxy, &[&words[1], &words[2], &words[3]]).stdout, &["confirmed"]);
    restarted.ready().await;
    granted(&mut restarted.client().await, long_lease("other")).await;
    wait_for_gauge(0.0).await;
}

#[tokio::test]
async fn only_a_promoted_server_drops_the_replica_flag() {
    let mut cluster = Deployment::nodes(1).patient().without_bootstrap();
    let replica = Redis::start(&[]);
    replicate(&replica, &cluster.nodes[0]).await;
    cluster.proxy().bootstrap().await;
    let proxy = cluster.proxy().start().await;
    wait_for_replica_flag(&cluster.nodes[0]).await;

    let has_flag = |server: &Redis| server.cli(&["EXISTS", "redlockd:replicated"]) == "1";
    until("the flag to be replicated", || async { has_flag(&replica).then_some(()) }).await;
    promote(&replica);
    drop(proxy);

    cluster.nodes[0].cli(&["SAVE"]);
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();
    assert_contains(&check_output(&cluster.nodes[0]), &["warning lost-replica"]);

    let flags = ["--nodes-urls", &replica.url(), "--nodes-names", &cluster.nodes[0].address()];
    let _proxy = Proxy::builder().flags(&flags).patient().spawn().await;
    until("the flag to be dropped", || async { (!has_flag(&replica)).then_some(()) }).await;
}

#[tokio::test]
async fn a_restart_counts_as_a_failover_if_redis_soon_forgets_a_promotion() {
    let mut cluster = Deployment::nodes(1).patient().bootstrap().await;
    cluster.nodes[0].cli(&["SAVE"]);
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();
    cluster.nodes[0].cli(&["CONFIG", "SET", "repl-backlog-ttl", "60"]);

    let proxy = cluster.proxy().flags(&["--nodes-failover-margin", "1h"]).spawn().await;
    let left = std_duration(wait_for_quarantine(&proxy, 0).await.quarantine_left);
    assert!(left.as_secs() > 3_000, "{left:?}");
}
