//! Tests `redlockd nodes end-quarantine`. Every quarantine here outlasts the test's timeout.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use super::full_cache::{evict_a_cache_key, start_caches};
use super::*;
use crate::support::clock::FakeWallClock;

const COMMAND: [&str; 2] = ["nodes", "end-quarantine"];
const RESUMPTIONS: &str = "redlock_node_resumptions_after_use_total";

fn restart_all(cluster: &mut Cluster, restart: fn(&mut Redis)) {
    let Cluster { nodes, counter_server, .. } = cluster;
    nodes.iter_mut().chain(counter_server.as_mut()).for_each(Redis::kill);
    nodes.iter_mut().chain(counter_server.as_mut()).for_each(restart);
}

async fn wait_for_quarantines(proxy: &Proxy, nodes: impl IntoIterator<Item = usize>) {
    for node in nodes {
        wait_for_quarantine(proxy, node).await;
    }
}

/// Runs the command, and returns the nodes in its JSON output.
async fn end_quarantine(proxy: &Proxy) -> Vec<String> {
    let output = run_until_done(proxy, &[&COMMAND[..], &["--output", "json"]].concat()).await;
    let mut json: Value = serde_json::from_str(&output).unwrap();
    serde_json::from_value(json["resumed_nodes"].take()).unwrap()
}

/// Restarts all servers and the proxy, and then does what the error of an acquire says.
async fn restart_everything(mut cluster: Cluster, restart: fn(&mut Redis), keeps_locks: bool) {
    let nodes = cluster.nodes.len();
    let proxy = cluster.proxy().start().await;
    let held = hold_on_first(nodes, &cluster, &proxy, "held").await;

    drop(proxy);
    restart_all(&mut cluster, restart);
    let proxy = cluster.proxy().flags(&["--threads", "2"]).spawn().await;
    wait_for_quarantines(&proxy, 0..nodes).await;

    let advice = ["no holder of a lost lock", "redlockd nodes end-quarantine"];
    let table = run(&proxy, &["nodes"]).stdout;
    assert_contains(&Vec::from_iter(table.split_whitespace()).join(" "), &advice);
    assert_contains(&proxy.http_get("/").await.1, &advice);
    follow_quarantine_advice(&proxy, "held").await;

    let mut client = proxy.client().await;
    if keeps_locks {
        contended(&mut client, long_lease("held")).await;
        release_with_retries(&client, &held.lock_id).await;
    }
    let request = proto::AcquireRequest { wait: seconds(30), ..long_lease("held") };
    assert!(token(&granted(&mut client, request).await) > token(&held));

    proxy.wait_for_all_nodes().await;
    assert_contains(&run(&proxy, &["nodes"]).stdout, &["on_data_loss in effect: wait"]);
    until("the report", async || (proxy.metric_sum(RESUMPTIONS, "").await > 0.0).then_some(()))
        .await;

    restart_all(&mut cluster, restart);
    wait_for_quarantines(&proxy, 0..nodes).await;
    assert_unavailable(&acquire_error(&mut client, request_for("next")).await, &advice);
}

fn durable_nodes(count: usize) -> Vec<Redis> {
    (0..count).map(|_| Redis::start(&DURABLE)).collect()
}

#[tokio::test]
async fn the_error_leads_to_a_grant_after_a_restart_of_the_only_server() {
    let start = async || Deployment::on(durable_nodes(1)).patient().bootstrap().await;
    restart_everything(start().await, Redis::restart, true).await;
    restart_everything(start().await, Redis::restart_empty, false).await;
}

#[tokio::test]
async fn the_error_leads_to_a_grant_after_a_restart_of_three_nodes_and_a_counter_server() {
    let start =
        async || Deployment::on(durable_nodes(3)).patient().counter_server().bootstrap().await;
    restart_everything(start().await, Redis::restart, true).await;
    restart_everything(start().await, Redis::restart_empty, false).await;
}

#[tokio::test]
async fn a_lock_that_only_one_node_still_stores_is_not_granted_again() {
    for last_node_restarts in [false, true] {
        let Deployment { mut cluster, proxy } =
            Deployment::on(durable_nodes(3)).patient().named_nodes().start().await;
        hold_on_first(3, &cluster, &proxy, "held").await;

        let stopped = if last_node_restarts { 3 } else { 2 };
        cluster.nodes[..stopped].iter_mut().for_each(Redis::kill);
        cluster.nodes[..2].iter_mut().for_each(Redis::restart_empty);
        cluster.nodes[2..stopped].iter_mut().for_each(Redis::restart);
        wait_for_quarantines(&proxy, 0..stopped).await;

        let resumed = end_quarantine(&proxy).await;
        assert!(!resumed.contains(&"n2".to_owned()), "{resumed:?}");
        assert_not_granted(&proxy, "held").await;

        proxy.wait_for_voting(3).await;
        contended(&mut proxy.client().await, long_lease("held")).await;
        assert!(cluster.nodes[1].pttl("held").is_some(), "the second node was not resynced");
    }
}

#[tokio::test]
async fn the_command_waits_for_a_loading_node_that_empty_nodes_would_outvote() {
    let mut nodes = durable_nodes(2);
    // The third node loads one key in 50 ms, and replies meanwhile.
    let slow = ["--key-load-delay", "50000", "--loading-process-events-interval-bytes", "1024"];
    nodes.push(Redis::start(&slow));
    let Deployment { mut cluster, proxy } =
        Deployment::on(nodes).patient().named_nodes().start().await;
    hold_on_first(3, &cluster, &proxy, "held").await;

    let fill = "for n = 1, 400 do redis.call('SET', n, string.rep('x', 1024)) end";
    cluster.nodes[2].cli(&["CONFIG", "SET", "rdbcompression", "no"]);
    cluster.nodes[2].cli(&["EVAL", fill, "0"]);
    cluster.nodes[2].cli(&["SAVE"]);
    cluster.nodes.iter_mut().for_each(Redis::kill);
    cluster.nodes[..2].iter_mut().for_each(Redis::restart_empty);
    wait_for_quarantines(&proxy, 0..2).await;

    // `restart` returns only when the server has loaded its data.
    let address = cluster.nodes[2].address();
    let refused = std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            let started = std::time::Instant::now();
            while !run(&proxy, &["nodes"]).stdout.contains("loading") {
                assert!(started.elapsed() < TEST_TIMEOUT, "the proxy has missed the load");
            }
            let refused = run(&proxy, &COMMAND);
            let mut server = TcpStream::connect(address).unwrap();
            server.write_all(b"CONFIG SET key-load-delay 0\r\n").unwrap();
            server.read_exact(&mut [0]).unwrap();
            refused
        });
        cluster.nodes[2].restart();
        operator.join().unwrap()
    });
    assert_eq!(refused.code, 1, "{}", refused.stderr);
    assert_contains(&refused.stderr, &["nothing was changed", "n3: unreachable, unfit or loading"]);

    wait_for_quarantine(&proxy, 2).await;
    assert!(end_quarantine(&proxy).await.contains(&"n3".to_owned()));
    assert_not_granted(&proxy, "held").await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn the_command_waits_for_a_node_with_a_stepped_clock_until_it_is_replaced() {
    for count in [3, 5] {
        let (quorum, last) = (count / 2 + 1, count - 1);
        let clock = FakeWallClock::new();
        let mut nodes = durable_nodes(last);
        nodes.push(Redis::start_with_env(&[], &[], clock.environment()));
        let Deployment { mut cluster, proxy } =
            Deployment::on(nodes).patient().named_nodes().start().await;
        hold_on_first(count, &cluster, &proxy, "held").await;

        clock.set_offset(200_000_000);
        wait_for_quarantine(&proxy, last).await;
        cluster.nodes[..last].iter_mut().for_each(Redis::kill);
        cluster.nodes[..quorum].iter_mut().for_each(Redis::restart_empty);
        wait_for_quarantines(&proxy, 0..quorum).await;

        let refused = run(&proxy, &COMMAND);
        assert_eq!(refused.code, 1, "{}", refused.stderr);
        let blocker = format!("n{count}: ");
        assert_contains(&refused.stderr, &["nothing was changed", &blocker, "clock stepped"]);
        assert_not_granted(&proxy, "held").await;

        cluster.nodes[last].kill();
        let is_down = async || proxy.node(last).await.state() == proto::NodeState::Down;
        until("the stop", async || is_down().await.then_some(())).await;
        assert_contains(&run(&proxy, &COMMAND).stderr, &["start an empty server"]);

        clock.set_offset(0);
        cluster.nodes[quorum..].iter_mut().for_each(Redis::restart_empty);
        wait_for_quarantines(&proxy, quorum..count).await;
        assert_eq!(end_quarantine(&proxy).await.len(), quorum);
        proxy.wait_for_voting(quorum as u32).await;
    }
}

#[tokio::test]
async fn a_daily_job_keeps_its_lease_and_runs_once_across_a_clean_restart() {
    let Deployment { mut cluster, proxy } =
        Deployment::on(durable_nodes(3)).patient().start().await;
    let run_job = |script: &str| {
        let mut command = redlockd();
        command.args(["run", "--server", &proxy.url(), "--at-most-every", "24h", "--ttl", "4m"]);
        command.args(["daily", "--", "sh", "-c", script]);
        command
    };

    let directory = tempfile::tempdir().unwrap();
    let [started, finish] = ["started", "finish"].map(|name| directory.path().join(name));
    let script = format!(
        "touch {}; until [ -e {} ]; do sleep 0.1; done",
        started.display(),
        finish.display()
    );
    let mut job = Process::spawn(&mut run_job(&script));
    until("the job to start", || async { started.exists().then_some(()) }).await;

    restart_all(&mut cluster, Redis::restart);
    wait_for_quarantines(&proxy, 0..3).await;
    end_quarantine(&proxy).await;
    proxy.wait_for_voting(3).await;

    std::fs::write(finish, "").unwrap();
    assert!(job.wait_for_exit().await.success());
    let again = CommandOutput::from(run_job("echo ran").output().unwrap());
    assert_eq!(again.stdout, "", "{}", again.stderr);
    contended(&mut proxy.client().await, request_for("daily")).await;
}

#[tokio::test]
async fn nothing_changes_with_a_quorum_or_with_too_few_nodes() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().named_nodes().start().await;
    assert!(end_quarantine(&proxy).await.is_empty());
    assert_contains(&run(&proxy, &COMMAND).stdout, &["nothing to end"]);
    let unknown = run(&proxy, &[&COMMAND[..], &["--group", "eu"]].concat());
    assert_eq!(unknown.code, 64, "{}", unknown.stderr);

    cluster.nodes.iter_mut().for_each(Redis::kill);
    cluster.nodes[0].restart_empty();
    wait_for_quarantine(&proxy, 0).await;
    let error = acquire_error(&mut proxy.client().await, request_for("a")).await;
    assert!(!error.message().contains("end-quarantine"), "{error}");

    let refused = run(&proxy, &COMMAND);
    assert_eq!(refused.code, 1, "{}", refused.stderr);
    assert_contains(&refused.stderr, &["nothing was changed", "n2", "n3", "unreachable"]);

    // The refused command must not take effect once it could.
    cluster.nodes[1..].iter_mut().for_each(Redis::restart_empty);
    wait_for_quarantines(&proxy, 0..3).await;
    end_quarantine(&proxy).await;
    proxy.wait_for_voting(3).await;
}

#[tokio::test]
async fn only_nodes_that_have_kept_their_data_resume_beside_an_unreachable_one() {
    let Deployment { mut cluster, proxy } =
        Deployment::on(durable_nodes(3)).patient().named_nodes().start().await;
    cluster.nodes[2].kill();
    cluster.nodes[1].restart();
    wait_for_quarantine(&proxy, 1).await;
    assert_eq!(end_quarantine(&proxy).await, ["n2"]);

    cluster.nodes[1].restart_empty();
    wait_for_quarantine(&proxy, 1).await;
    let refused = run(&proxy, &COMMAND);

    assert_eq!(refused.code, 1, "{}", refused.stderr);
    assert_contains(&refused.stderr, &["nothing was changed", "n3: unreachable"]);
    let error = acquire_error(&mut proxy.client().await, request_for("a")).await;
    assert_unavailable(&error, &["if you have restored the unreachable nodes and no holder"]);
}

#[tokio::test]
async fn the_command_notices_a_flush_before_the_next_probe() {
    let flags = ["--nodes-probe-interval", "5s"];
    let Deployment { cluster, proxy } =
        Deployment::nodes(1).patient().named_nodes().flags(&flags).start().await;

    cluster.nodes[0].cli(&["FLUSHALL"]);

    assert_eq!(end_quarantine(&proxy).await, ["n1"]);
    granted(
        &mut proxy.client().await,
        proto::AcquireRequest { wait: seconds(30), ..request_for("a") },
    )
    .await;
}

#[tokio::test]
async fn every_proxy_reports_the_resumption_and_the_receiving_one_audits_it() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let audit = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-file", audit.path().to_str().unwrap()];
    let proxies = [cluster.proxy().flags(&flags).start().await, cluster.proxy().start().await];

    restart_all(&mut cluster, Redis::restart_empty);
    for proxy in &proxies {
        wait_for_quarantines(proxy, 0..3).await;
    }
    // The other proxy needs a second reading of each node to rule out a rolling restart.
    let left = async || std_duration(proxies[1].node(2).await.quarantine_left);
    let later = left().await - std::time::Duration::from_secs(2);
    until("further readings", async || (left().await < later).then_some(())).await;

    run_until_done(&proxies[0], &[&COMMAND[..], &["--reason", "power cut"]].concat()).await;

    for proxy in &proxies {
        until("the report", async || (proxy.metric_sum(RESUMPTIONS, "").await > 0.0).then_some(()))
            .await;
    }
    proxies[0].wait_for_log("resumed without a quarantine").await;
    let entries = std::fs::read_to_string(audit.path()).unwrap();
    assert_contains(&entries, &[r#""event":"end_quarantine""#, r#""reason":"power cut""#]);
}

#[tokio::test]
async fn each_group_names_its_own_command_and_the_routing_table_is_restored() {
    let mut servers = [Redis::start(&[]), Redis::start(&[])];
    let file = tempfile::NamedTempFile::new().unwrap();
    let [main, other] = servers.each_ref().map(Redis::url);
    let text = format!(
        "nodes.urls = [{main:?}]\n[groups.eu]\nprefixes = ['eu/']\nnodes.urls = [{other:?}]"
    );
    std::fs::write(&file, text).unwrap();

    let builder = Proxy::builder().config_file(file.path()).patient().flags(&["--threads", "2"]);
    builder.bootstrap().await;
    let request = proto::AcquireRequest { wait: seconds(30), ..long_lease("eu/job") };
    let first = builder.start().await;
    let before = granted(&mut first.client().await, request.clone()).await;

    drop(first);
    servers.iter_mut().for_each(Redis::restart_empty);
    let proxy = builder.spawn().await;
    wait_for_quarantines(&proxy, 0..2).await;

    follow_quarantine_advice(&proxy, "job").await;
    assert_eq!(follow_quarantine_advice(&proxy, "eu/job").await, "nodes end-quarantine --group eu");
    assert!(token(&granted(&mut proxy.client().await, request).await) > token(&before));
    assert!(servers[1].pttl("eu/job").is_some());
}

#[tokio::test]
async fn after_an_eviction_the_error_names_memory_and_resume_first() {
    let cluster = start_caches(1, "volatile-ttl");
    cluster.proxy().bootstrap().await;
    let proxy = cluster.proxy().start().await;

    evict_a_cache_key(&cluster.nodes[0]);
    wait_for_quarantine(&proxy, 0).await;
    let message = until("the advice", async || {
        let error = acquire_error(&mut proxy.client().await, request_for("a")).await;
        error.message().contains("more memory").then(|| error.message().to_owned())
    })
    .await;

    let remedies = ["more memory", "on-data-loss resume", "end-quarantine"];
    assert!(remedies.map(|text| message.find(text).expect(text)).is_sorted(), "{message}");
}
