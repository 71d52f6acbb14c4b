//! Tests `redlockd check` against healthy and deliberately misconfigured Redis servers, and the
//! same checks at `serve` startup.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::clock::FakeWallClock;
use crate::support::fault_gate::{self, GateFaults};
use crate::support::*;
use serde_json::Value;

const ANY_PORTS: [&str; 4] = ["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"];

/// Bootstraps `count` nodes and a counter server. The nodes have names, so that a test can replace
/// their URLs.
async fn healthy_cluster(count: usize) -> Cluster {
    Deployment::nodes(count).named_nodes().counter_server().patient().bootstrap().await
}

/// Builds the command `redlockd SUBCOMMAND` for named nodes at `urls`.
fn command_for(subcommand: &str, urls: &[String]) -> Command {
    let mut command = redlockd();
    command.arg(subcommand).stdin(Stdio::null());
    command.args(["--nodes-urls", &urls.join(","), "--nodes-names", &node_names(urls.len())]);
    command
}

/// Builds the command `redlockd check` for the nodes at `urls` and a counter server.
fn check_command(urls: &[String], counter: &Redis) -> Command {
    let mut command = command_for("check", urls);
    command.args(["--fencing-url", &counter.url()]);
    command
}

/// Runs `redlockd check -o json` on the nodes at `urls` and a counter server.
fn check_urls(urls: &[String], counter: &Redis) -> CommandOutput {
    check_command(urls, counter).args(["-o", "json"]).args(PATIENT).output().unwrap().into()
}

/// Runs `redlockd check -o json` on the servers of `cluster`.
fn check(cluster: &Cluster) -> CommandOutput {
    check_urls(&cluster.urls(), cluster.counter())
}

/// Parses the name, severity and node of each finding from the JSON output.
fn findings(output: &CommandOutput) -> Vec<(String, String, String)> {
    let lines = output.stdout.lines().map(|line| {
        serde_json::from_str::<Value>(line).unwrap_or_else(|_| panic!("{}", output.stdout))
    });
    let text = |line: &Value, field: &str| line[field].as_str().unwrap_or_default().to_owned();
    let found = lines.filter(|line| line.get("finding").is_some());
    found
        .map(|line| {
            assert!(!text(&line, "value").is_empty(), "{line}");
            assert!(!text(&line, "advice").is_empty(), "{line}");
            (text(&line, "finding"), text(&line, "severity"), text(&line, "node"))
        })
        .collect()
}

/// Asserts that the check reported exactly this one finding and exited with code 1.
#[track_caller]
fn assert_only_finding(output: &CommandOutput, name: &str, severity: &str, node: &str) {
    assert_eq!(
        findings(output),
        [(name.to_owned(), severity.to_owned(), node.to_owned())],
        "{} {}",
        output.stdout,
        output.stderr
    );
    assert_eq!(output.code, 1);
}

/// Asserts that the check reported nothing and exited with code 0.
#[track_caller]
fn assert_no_findings(output: &CommandOutput) {
    assert_eq!(findings(output), [], "{}", output.stdout);
    assert_eq!(output.code, 0, "{}", output.stderr);
}

/// Starts a cluster whose second node has a memory limit and the eviction policy `policy`.
async fn cluster_with_eviction(policy: &str) -> Cluster {
    let cluster = healthy_cluster(3).await;
    let setting = ["CONFIG", "SET", "maxmemory", "1gb", "maxmemory-policy", policy];
    assert_eq!(cluster.nodes[1].cli(&setting), "OK");
    cluster
}

#[tokio::test]
async fn healthy_cluster_has_no_findings() {
    let cluster = healthy_cluster(3).await;
    let output = check(&cluster);
    assert_no_findings(&output);
    assert_eq!(output.stdout.lines().count(), 4, "a line for each server: {}", output.stdout);

    // Servers that have never been used pass too.
    let unused =
        Deployment::on((0..3).map(|_| Redis::start(&DURABLE)).collect()).without_bootstrap();
    assert_no_findings(&check_urls(&unused.urls(), cluster.counter()));

    until("the probe keys to expire", || async {
        unused.nodes.iter().all(|node| node.cli(&["KEYS", "*"]).is_empty()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn text_output_has_a_table_and_advice() {
    let cluster = cluster_with_eviction("allkeys-lru").await;

    let mut command = check_command(&cluster.urls(), cluster.counter());
    let output: CommandOutput = command.args(PATIENT).output().unwrap().into();

    assert_eq!(output.code, 1, "{}", output.stderr);
    let node = cluster.nodes[1].address();
    assert_contains(
        &output.stdout,
        &[
            "ROUND TRIP",
            "PERSISTENCE",
            "RECORD",
            &format!("unsafe eviction {node}: "),
            "allkeys-lru",
            "noeviction",
            "1 finding",
        ],
    );

    let rows = output
        .stdout
        .lines()
        .filter(|line| line.starts_with("lock ") || line.starts_with("fence "))
        .count();
    assert_eq!(rows, 4, "{}", output.stdout);
}

#[test]
fn a_server_with_snapshots_is_not_shown_as_without_persistence() {
    let node = Redis::start(&["--appendonly", "no", "--save", "3600", "1"]);
    let args = ["check", "--nodes-urls", &node.url(), "--nodes-timeout", "1s"];
    let output: CommandOutput = redlockd().args(args).output().unwrap().into();
    assert_contains(&output.stdout, &["noeviction   no-aof "]);
}

#[tokio::test]
async fn a_counter_server_that_a_failed_snapshot_would_stop_is_reported() {
    let cluster = healthy_cluster(3).await;
    for server in [&cluster.nodes[0], cluster.counter()] {
        server.cli(&["CONFIG", "SET", "save", "3600 1"]);
        server.cli(&["CONFIG", "SET", "stop-writes-on-bgsave-error", "yes"]);
    }

    let output = check_urls(&cluster.urls(), cluster.counter());
    assert_eq!((output.code, output.stdout.matches("\"snapshots\"").count()), (0, 1));
    assert_contains(&output.stdout, &["stop-writes-on-bgsave-error"]);

    cluster.counter().cli(&["CONFIG", "SET", "stop-writes-on-bgsave-error", "no"]);
    assert!(!check_urls(&cluster.urls(), cluster.counter()).stdout.contains("snapshots"));
}

#[test]
fn one_server_listed_twice_is_found_through_different_addresses() {
    // A bootstrapped server stores its name, so a second name would be another finding.
    let cluster = Deployment::nodes(3).counter_server().without_bootstrap();
    let mut urls = cluster.urls();
    urls[2] = format!("redis://localhost:{}", cluster.nodes[0].port);

    let output = check_urls(&urls, cluster.counter());
    assert_only_finding(
        &output,
        "same-server",
        "unsafe",
        &format!("localhost:{}", cluster.nodes[0].port),
    );
}

#[tokio::test]
async fn a_replica_is_found() {
    let cluster = healthy_cluster(3).await;
    let primary = Redis::start(&DURABLE);
    let replica = Redis::start(
        &[&DURABLE[..], &["--replicaof", "127.0.0.1", &primary.port.to_string()]].concat(),
    );
    let urls = [&cluster.urls()[..2], &[replica.url()]].concat();

    let output = check_urls(&urls, cluster.counter());
    let found = findings(&output);
    assert!(
        found.contains(&("replica".to_owned(), "unsafe".to_owned(), replica.address())),
        "{found:?}"
    );
    assert_eq!(output.code, 1);
}

#[tokio::test]
async fn cluster_mode_is_found() {
    let cluster = healthy_cluster(3).await;
    let port = free_port().to_string();
    let sharded = Redis::start(
        &[&DURABLE[..], &["--cluster-enabled", "yes", "--cluster-port", &port]].concat(),
    );
    let urls = [&cluster.urls()[..2], &[sharded.url()]].concat();

    let found = findings(&check_urls(&urls, cluster.counter()));
    assert!(
        found.contains(&("cluster-mode".to_owned(), "unsafe".to_owned(), sharded.address())),
        "{found:?}"
    );
}

#[tokio::test]
async fn eviction_is_found() {
    for (policy, severity) in [("volatile-ttl", "warning"), ("allkeys-lru", "unsafe")] {
        let cluster = cluster_with_eviction(policy).await;
        let output = check(&cluster);
        assert_only_finding(&output, "eviction", severity, &cluster.nodes[1].address());
        for text in [&output.stdout, &output.stderr] {
            assert!(!text.contains("resume"), "the override is recommended: {text}");
        }
    }

    // A server without a memory limit evicts nothing.
    let unlimited = healthy_cluster(3).await;
    assert_eq!(unlimited.nodes[1].cli(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lfu"]), "OK");
    assert_no_findings(&check(&unlimited));
}

#[tokio::test]
async fn replicas_are_found() {
    let cluster = healthy_cluster(3).await;
    let replica = Redis::start(&["--replicaof", "127.0.0.1", &cluster.nodes[1].port.to_string()]);
    until("the replica to be there", || async {
        cluster.nodes[1].cli(&["INFO", "replication"]).contains("connected_slaves:1").then_some(())
    })
    .await;

    // The first replica changes the replication ID. No proxy saw that happen, so it looks like a
    // failover and the node has to recover.
    let warning = |name: &str| (name.to_owned(), "warning".to_owned(), cluster.nodes[1].address());
    let output = check(&cluster);
    assert_eq!(output.code, 1, "{}", output.stdout);
    assert_eq!(
        findings(&output),
        vec![warning("replicas"), warning("quarantined")],
        "{}",
        output.stdout
    );
    drop(replica);
}

#[tokio::test]
async fn the_empty_key_prefix_of_another_proxy_is_found() {
    let cluster = healthy_cluster(3).await;
    let _stray = cluster.proxy().flags(&["--nodes-key-prefix", ""]).start().await;

    let found = findings(&check(&cluster));
    assert!(found.iter().any(|(name, ..)| name == "empty-prefix"), "{found:?}");
}

#[tokio::test]
async fn an_even_number_of_nodes_is_found() {
    let cluster = healthy_cluster(4).await;
    assert_only_finding(&check(&cluster), "even", "warning", "");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn clock_offset_is_found() {
    let clock = FakeWallClock::new();
    let skewed = Redis::start_with_env(&DURABLE, &[], clock.environment());
    let nodes = vec![Redis::start(&[]), Redis::start(&[]), skewed];
    let cluster = Deployment::on(nodes).named_nodes().counter_server().patient().bootstrap().await;

    clock.set_offset(40_000_000);

    assert_only_finding(&check(&cluster), "clock-offset", "warning", &cluster.nodes[2].address());
}

#[tokio::test]
async fn slow_round_trip_is_found() {
    let cluster = healthy_cluster(3).await;
    let gates = fault_gate::in_front_of_all([cluster.nodes[2].port].into_iter()).await;
    gates[0].set(GateFaults { delay: Duration::from_millis(100), ..GateFaults::default() });
    let urls = [&cluster.urls()[..2], &[gates[0].url()]].concat();

    // The other nodes are far below this timeout, even on a busy machine.
    let mut command = check_command(&urls, cluster.counter());
    command.args(["-o", "json", "--nodes-timeout", "150ms"]);
    let output: CommandOutput =
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap().into();

    let found = findings(&output);
    assert!(
        found.iter().any(|(name, severity, node)| name == "round-trip"
            && severity == "warning"
            && gates[0].url().ends_with(node.as_str())),
        "{found:?}"
    );
}

#[tokio::test]
async fn a_missing_permission_is_found() {
    let cluster = healthy_cluster(3).await;
    let node = &cluster.nodes[1];

    for denied in ["-pexpire", "-scan", "-publish", "-subscribe"] {
        node.cli(&["ACL", "SETUSER", "default", "+@all", denied]);
        assert_only_finding(&check(&cluster), "permission", "warning", &node.address());
    }

    node.cli(&["ACL", "SETUSER", "default", "+@all", "-config"]);
    assert_eq!(findings(&check(&cluster)), [], "INFO also reports the eviction policy");

    node.cli(&["ACL", "SETUSER", "default", "+config"]);
    cluster.counter().cli(&["ACL", "SETUSER", "default", "-set"]);
    assert_only_finding(&check(&cluster), "permission", "warning", &cluster.counter().address());
}

#[tokio::test]
async fn unreachable_server_is_reported() {
    let mut cluster = healthy_cluster(3).await;
    cluster.nodes[1].kill();

    let output = check(&cluster);
    assert_eq!(output.code, 69);
    assert_eq!(
        findings(&output),
        [("unreachable".to_owned(), "unreachable".to_owned(), cluster.nodes[1].address())]
    );
}

#[tokio::test]
async fn nodes_of_another_cluster_are_found() {
    let cluster = healthy_cluster(3).await;
    let found = || findings(&check(&cluster));
    let foreign = |severity: &str, node: usize| {
        ("foreign".to_owned(), severity.to_owned(), cluster.nodes[node].address())
    };

    cluster.nodes[1].seed_membership(9);
    cluster.nodes[1].seed_counter_server();
    assert_eq!(found(), [foreign("warning", 1)], "one that was left behind");

    cluster.nodes[2].cli(&["SET", "redlockd:member", "redlockd/7 what comes after us"]);
    assert_eq!(found(), [foreign("unsafe", 1), foreign("unsafe", 2)]);
}

#[tokio::test]
async fn nodes_that_do_not_vote_are_found() {
    let mut cluster = healthy_cluster(3).await;
    let found = |cluster: &Cluster| -> Vec<(String, String)> {
        let found = findings(&check(cluster));
        found.into_iter().map(|(name, _, node)| (name, node)).collect()
    };

    // The snapshot restores a membership record with the previous run ID.
    assert_eq!(cluster.nodes[1].cli(&["SAVE"]), "OK");
    cluster.nodes[1].restart();
    assert_eq!(found(&cluster), [("quarantined".to_owned(), cluster.nodes[1].address())]);

    cluster.nodes[1].restart_empty();
    assert_eq!(found(&cluster), [("no-marker".to_owned(), String::new())]);
}

#[tokio::test]
async fn a_first_start_refuses_unsafe_servers_without_allow_unsafe() {
    let cluster = Deployment::nodes(3).named_nodes().counter_server().patient().without_bootstrap();
    let setting = ["CONFIG", "SET", "maxmemory", "1gb", "maxmemory-policy", "allkeys-random"];
    assert_eq!(cluster.nodes[1].cli(&setting), "OK");
    let serve = |flags: &[&str]| -> CommandOutput {
        let mut command = command_for("serve", &cluster.urls());
        command.args(["--fencing-url", &cluster.counter().url()]).args(ANY_PORTS).args(flags);
        command.output().unwrap().into()
    };

    let refused = serve(&[]);
    assert_eq!(refused.code, 69, "{}", refused.stderr);
    assert_contains(
        &refused.stderr,
        &["eviction", &cluster.nodes[1].address(), "allkeys-random", "noeviction"],
    );
    assert!(!refused.stdout.contains("listening"), "{}", refused.stdout);

    assert_contains(
        &serve(&["--allow-unsafe", "evictions"]).stderr,
        &["evictions", "eviction", "replica"],
    );

    // Allowing a different finding does not help.
    assert_eq!(serve(&["--allow-unsafe", "replica"]).code, 69);

    let lenient = cluster.proxy().flags(&["--allow-unsafe", "eviction"]);
    lenient.bootstrap().await;
    let proxy = lenient.start().await;
    assert_contains(&proxy.log(), &["eviction", "allkeys-random"]);
    granted(&mut proxy.client().await, request_for("a")).await;
}

/// Runs a command that must refuse to start on these nodes, and returns its error output.
fn refusal(subcommand: &str, urls: &[String]) -> String {
    let mut command = command_for(subcommand, urls);
    command.args(["--fencing-counter", "quorum"]).args(ANY_PORTS);

    let output: CommandOutput = command.output().unwrap().into();
    assert_eq!(output.code, 69, "{}", output.stderr);
    output.stderr
}

#[tokio::test]
async fn allow_unsafe_is_advised_only_if_locks_are_granted_with_it() {
    let cluster = healthy_cluster(3).await;
    let sharded =
        Redis::start(&["--cluster-enabled", "yes", "--cluster-port", &free_port().to_string()]);
    let minority = [&cluster.urls()[..2], &[sharded.url()]].concat();

    for refused in [refusal("serve", &[sharded.url()]), refusal("bootstrap", &minority)] {
        assert!(refused.contains("cluster-mode"), "{refused}");
        assert!(!refused.contains("--allow-unsafe"), "{refused}");
    }

    let empty = [Redis::start(&[]), Redis::start(&[])];
    assert_contains(
        &refusal("serve", &[empty[0].url(), empty[1].url(), sharded.url()]),
        &["--allow-unsafe cluster-mode"],
    );

    let proxy =
        cluster.proxy().urls(&minority).flags(&["--allow-unsafe", "cluster-mode"]).spawn().await;
    proxy.ready().await;
    granted(&mut proxy.client().await, request_for("a")).await;
}

#[tokio::test]
async fn watchers_need_no_pubsub_command() {
    let cluster = healthy_cluster(5).await;
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["ACL", "SETUSER", "default", "-pubsub"])));
    assert_eq!(findings(&check(&cluster)), []);
}

/// Denies each command of the documented ACL rule in turn.
#[test]
fn every_required_command_is_checked() {
    // A denied `INFO` is reported as `unreachable`, and the proxy works without `CLIENT ID`,
    // `CONFIG GET`, `PUBSUB`, `HSETNX` and transactions.
    const NOT_A_PERMISSION_FINDING: [&str; 7] =
        ["info", "client|id", "config|get", "pubsub|numsub", "hsetnx", "multi", "exec"];
    let rule = include_str!("../../../docs/operations.md")
        .lines()
        .find(|line| line.contains("~lock:* ~redlockd:*"))
        .unwrap();
    let documented = rule.split(' ').filter_map(|word| word.strip_prefix('+'));

    let node = Redis::start(&[]);
    let args = [
        "check",
        "-o",
        "json",
        "--nodes-urls",
        &node.url(),
        "--nodes-timeout",
        "1s",
        "--fencing-counter",
        "quorum",
    ];
    let is_reported = || {
        findings(&redlockd().args(args).output().unwrap().into())
            .iter()
            .any(|(name, ..)| name == "permission")
    };
    assert!(!is_reported());

    for command in documented {
        if !NOT_A_PERMISSION_FINDING.contains(&command) {
            node.cli(&["ACL", "SETUSER", "default", "+@all", &format!("-{command}")]);
            assert!(is_reported(), "{command}");
        }
    }

    assert_eq!(node.cli(&["KEYS", "*scratch"]), "");
}

#[tokio::test]
async fn the_designated_counter_needs_no_hash_commands() {
    let cluster = healthy_cluster(3).await;
    cluster.nodes[0].cli(&["ACL", "SETUSER", "default", "-@hash"]);
    assert_eq!(findings(&check(&cluster)), []);
}
