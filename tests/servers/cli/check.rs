//! Tests `redlockd check` against healthy and deliberately misconfigured Redis servers, and the
//! same checks at `serve` startup.
use std::process::Stdio;
use std::time::Duration;

use crate::support::clock::FakeWallClock;
use crate::support::fault_gate::{self, GateFaults};
use crate::support::*;
use serde_json::Value;

/// Starts a healthy three-node cluster.
fn healthy_cluster() -> Cluster {
    Cluster::start(3).with_counter_server()
}

/// Runs `redlockd check -o json` on these servers, with additional flags.
fn check(urls: &[String], fence: &str, flags: &[&str]) -> CommandOutput {
    let names = (1..=urls.len()).map(|number| format!("n{number}")).collect::<Vec<_>>().join(",");
    let mut command = redlockd();
    command.args(["check", "-o", "json", "--nodes-urls", &urls.join(","), "--fencing-url", fence]);
    for (flag, value) in [("--nodes-names", names.as_str()), ("--nodes-timeout", "1s")] {
        if !flags.contains(&flag) {
            command.args([flag, value]);
        }
    }
    command.args(flags).stdin(Stdio::null()).output().unwrap().into()
}

/// Parses the name, severity and node of each finding from the JSON output.
fn findings(ran: &CommandOutput) -> Vec<(String, String, String)> {
    let lines = ran.stdout.lines().map(|line| {
        serde_json::from_str::<Value>(line).unwrap_or_else(|_| panic!("{}", ran.stdout))
    });
    let text = |line: &Value, field: &str| line[field].as_str().unwrap_or_default().to_owned();
    let found = lines.filter(|line| line.get("finding").is_some());
    found
        .map(|line| {
            assert!(
                !text(&line, "value").is_empty() && !text(&line, "advice").is_empty(),
                "{line}"
            );
            (text(&line, "finding"), text(&line, "severity"), text(&line, "node"))
        })
        .collect()
}

/// Asserts that the check reported exactly this one finding and exited with code 1.
#[track_caller]
fn assert_only_finding(ran: &CommandOutput, name: &str, severity: &str, node: &str) {
    assert_eq!(
        findings(ran),
        [(name.to_owned(), severity.to_owned(), node.to_owned())],
        "{} {}",
        ran.stdout,
        ran.stderr
    );
    assert_eq!(ran.code, 1);
}

/// Starts a cluster, runs the Redis command `setting` on its second node, and checks the cluster.
fn check_with_setting(setting: &[&str]) -> (Cluster, CommandOutput) {
    let cluster = healthy_cluster();
    assert_eq!(cluster.nodes[1].cli(setting), "OK");
    let ran = check(&cluster.urls(), &cluster.counter().url(), &[]);
    (cluster, ran)
}

/// Checks a cluster in which one node has a memory limit and the eviction policy `policy`.
fn check_with_eviction(policy: &str) -> (Cluster, CommandOutput) {
    check_with_setting(&["CONFIG", "SET", "maxmemory", "1gb", "maxmemory-policy", policy])
}

#[test]
fn healthy_cluster_has_no_findings() {
    let cluster = healthy_cluster();
    let ran = check(&cluster.urls(), &cluster.counter().url(), &[]);
    assert_eq!((ran.code, findings(&ran)), (0, vec![]), "{} {}", ran.stdout, ran.stderr);
    assert_eq!(ran.stdout.lines().count(), 4, "a line for each server: {}", ran.stdout);
    // Servers that have never been used pass too.
    let nodes: Vec<Redis> = (0..3).map(|_| Redis::start(&DURABLE)).collect();
    let urls: Vec<String> = nodes.iter().map(Redis::url).collect();
    let ran = check(&urls, &cluster.counter().url(), &[]);
    assert_eq!((ran.code, findings(&ran)), (0, vec![]), "{}", ran.stdout);
    let keys = |redis: &Redis| redis.cli(&["KEYS", "*"]);
    until_blocking(|| nodes.iter().all(|node| keys(node).is_empty()));
}

/// Blocks until `condition` holds. Used to wait for the check's probe keys, which expire within a
/// second.
fn until_blocking(condition: impl Fn() -> bool) {
    let started = std::time::Instant::now();
    while !condition() {
        assert!(started.elapsed() < TEST_TIMEOUT);
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn text_output_has_a_table_and_advice() {
    let (cluster, _) = check_with_eviction("allkeys-lru");
    let args = [
        "check",
        "--nodes-urls",
        &cluster.urls().join(","),
        "--fencing-url",
        &cluster.counter().url(),
    ];
    let ran: CommandOutput = redlockd()
        .args(args)
        .args(["--nodes-names", "n1,n2,n3", "--nodes-timeout", "1s"])
        .output()
        .unwrap()
        .into();
    assert_eq!(ran.code, 1, "{}", ran.stderr);
    let node = cluster.nodes[1].address();
    assert_contains(
        &ran.stdout,
        &[
            "ROUND TRIP",
            "PERSISTENCE",
            &format!("unsafe eviction {node}: "),
            "allkeys-lru",
            "noeviction",
            "1 finding",
        ],
    );
    let rows = ran
        .stdout
        .lines()
        .filter(|line| line.starts_with("lock ") || line.starts_with("fence "))
        .count();
    assert_eq!(rows, 4, "{}", ran.stdout);
}

#[test]
fn a_server_with_snapshots_is_not_shown_as_without_persistence() {
    let node = Redis::start(&["--appendonly", "no", "--save", "3600", "1"]);
    let args = ["check", "--nodes-urls", &node.url(), "--nodes-timeout", "1s"];
    let ran: CommandOutput = redlockd().args(args).output().unwrap().into();
    assert_contains(&ran.stdout, &["noeviction   no-aof "]);
}

#[test]
fn one_server_listed_twice_is_found_through_different_addresses() {
    let cluster = healthy_cluster();
    let mut urls = cluster.urls();
    urls[2] = format!("redis://localhost:{}", cluster.nodes[0].port);
    let ran = check(&urls, &cluster.counter().url(), &[]);
    assert_only_finding(
        &ran,
        "same-server",
        "unsafe",
        &format!("localhost:{}", cluster.nodes[0].port),
    );
}

#[test]
fn a_replica_is_found() {
    let cluster = healthy_cluster();
    let master = Redis::start(&DURABLE);
    let replica = Redis::start(
        &[&DURABLE[..], &["--replicaof", "127.0.0.1", &master.port.to_string()]].concat(),
    );
    let urls = [&cluster.urls()[..2], &[replica.url()]].concat();
    let ran = check(&urls, &cluster.counter().url(), &[]);
    let found = findings(&ran);
    assert!(
        found.contains(&("replica".to_owned(), "unsafe".to_owned(), replica.address())),
        "{found:?}"
    );
    assert_eq!(ran.code, 1);
}

#[test]
fn cluster_mode_is_found() {
    let cluster = healthy_cluster();
    let port = free_port().to_string();
    let odd = Redis::start(
        &[&DURABLE[..], &["--cluster-enabled", "yes", "--cluster-port", &port]].concat(),
    );
    let urls = [&cluster.urls()[..2], &[odd.url()]].concat();
    let found = findings(&check(&urls, &cluster.counter().url(), &[]));
    assert!(
        found.contains(&("cluster-mode".to_owned(), "unsafe".to_owned(), odd.address())),
        "{found:?}"
    );
}

#[test]
fn eviction_is_found() {
    for (policy, severity) in [("volatile-ttl", "warning"), ("allkeys-lru", "unsafe")] {
        let (cluster, ran) = check_with_eviction(policy);
        assert_only_finding(&ran, "eviction", severity, &cluster.nodes[1].address());
    }
    let (_, unlimited) = check_with_setting(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lfu"]);
    assert_eq!((unlimited.code, findings(&unlimited)), (0, vec![]));
}

#[tokio::test]
async fn replicas_are_found() {
    let cluster = healthy_cluster();
    let replica = Redis::start(&["--replicaof", "127.0.0.1", &cluster.nodes[1].port.to_string()]);
    until("the replica to be there", || async {
        cluster.nodes[1].cli(&["INFO", "replication"]).contains("connected_slaves:1").then_some(())
    })
    .await;
    // The first replica changes the replication ID. No proxy saw that happen, so it looks like a
    // failover and the node has to recover.
    let warning = |name: &str| (name.to_owned(), "warning".to_owned(), cluster.nodes[1].address());
    let ran = check(&cluster.urls(), &cluster.counter().url(), &[]);
    assert_eq!(
        (ran.code, findings(&ran)),
        (1, vec![warning("replicas"), warning("quarantined")]),
        "{}",
        ran.stdout
    );
    drop(replica);
}

#[tokio::test]
async fn the_empty_key_prefix_of_another_proxy_is_found() {
    let cluster = healthy_cluster();
    let _stray = Proxy::start_all_voting(&cluster, &["--nodes-key-prefix", ""]).await;
    let found = findings(&check(&cluster.urls(), &cluster.counter().url(), &[]));
    assert!(found.iter().any(|(name, ..)| name == "empty-prefix"), "{found:?}");
}

#[test]
fn an_even_number_of_nodes_is_found() {
    let cluster = Cluster::start(4).with_counter_server();
    assert_only_finding(
        &check(&cluster.urls(), &cluster.counter().url(), &[]),
        "even",
        "warning",
        "",
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn clock_offset_is_found() {
    let cluster = healthy_cluster();
    let clock = FakeWallClock::new();
    let off = Redis::start_with_env(&DURABLE, &[], clock.environment());
    off.seed_membership(3);
    off.seed_counter_server();
    clock.set_offset(40_000_000);
    let urls = [&cluster.urls()[..2], &[off.url()]].concat();
    assert_only_finding(
        &check(&urls, &cluster.counter().url(), &[]),
        "clock-offset",
        "warning",
        &off.address(),
    );
}

#[tokio::test]
async fn slow_round_trip_is_found() {
    let cluster = healthy_cluster();
    let gates = fault_gate::in_front_of_all([cluster.nodes[2].port].into_iter()).await;
    gates[0].set(GateFaults { delay: Duration::from_millis(100), ..GateFaults::default() });
    let urls = [&cluster.urls()[..2], &[gates[0].url()]].concat();
    let fence = cluster.counter().url();
    // The others are far below their time-out also on a busy machine.
    let ran =
        tokio::task::spawn_blocking(move || check(&urls, &fence, &["--nodes-timeout", "150ms"]))
            .await
            .unwrap();
    let found = findings(&ran);
    assert!(
        found.iter().any(|(name, severity, node)| name == "round-trip"
            && severity == "warning"
            && gates[0].url().ends_with(node.as_str())),
        "{found:?}"
    );
}

#[test]
fn a_missing_permission_is_found() {
    let cluster = healthy_cluster();
    let (node, fence) = (&cluster.nodes[1], cluster.counter());
    node.cli(&["ACL", "SETUSER", "default", "-pexpire"]);
    assert_only_finding(
        &check(&cluster.urls(), &fence.url(), &[]),
        "permission",
        "warning",
        &node.address(),
    );
    node.cli(&["ACL", "SETUSER", "default", "+pexpire", "-scan"]);
    assert_only_finding(
        &check(&cluster.urls(), &fence.url(), &[]),
        "permission",
        "warning",
        &node.address(),
    );
    for (allowed, refused) in [("+scan", "-publish"), ("+publish", "-subscribe")] {
        node.cli(&["ACL", "SETUSER", "default", allowed, refused]);
        assert_only_finding(
            &check(&cluster.urls(), &fence.url(), &[]),
            "permission",
            "warning",
            &node.address(),
        );
    }
    node.cli(&["ACL", "SETUSER", "default", "+subscribe", "-config"]);
    assert_eq!(
        findings(&check(&cluster.urls(), &fence.url(), &[])),
        [],
        "INFO also reports the eviction policy"
    );
    node.cli(&["ACL", "SETUSER", "default", "+config"]);
    fence.cli(&["ACL", "SETUSER", "default", "-set"]);
    assert_only_finding(
        &check(&cluster.urls(), &fence.url(), &[]),
        "permission",
        "warning",
        &fence.address(),
    );
}

#[test]
fn unreachable_server_is_reported() {
    let mut cluster = healthy_cluster();
    cluster.nodes[1].kill();
    let ran = check(&cluster.urls(), &cluster.counter().url(), &[]);
    assert_eq!(ran.code, 69);
    assert_eq!(
        findings(&ran),
        [("unreachable".to_owned(), "unreachable".to_owned(), cluster.nodes[1].address())]
    );
}

#[test]
fn nodes_of_another_cluster_are_found() {
    let cluster = healthy_cluster();
    let found = || findings(&check(&cluster.urls(), &cluster.counter().url(), &[]));
    let foreign = |severity: &str, node: usize| {
        ("foreign".to_owned(), severity.to_owned(), cluster.nodes[node].address())
    };
    cluster.nodes[1].seed_membership(9);
    cluster.nodes[1].seed_counter_server();
    assert_eq!(found(), [foreign("warning", 1)], "one that was left behind");
    cluster.nodes[2].cli(&["SET", "redlockd:member", "redlockd/7 what comes after us"]);
    assert_eq!(found(), [foreign("unsafe", 1), foreign("unsafe", 2)]);
}

#[test]
fn nodes_that_do_not_vote_are_found() {
    let mut cluster = Cluster::start(3).with_counter_server();
    let found = |cluster: &Cluster| -> Vec<(String, String)> {
        let found = findings(&check(&cluster.urls(), &cluster.counter().url(), &[]));
        found.into_iter().map(|(name, _, node)| (name, node)).collect()
    };
    cluster.nodes[1].restart();
    assert_eq!(found(&cluster), [("no-marker".to_owned(), String::new())]);
    let copy = cluster.nodes[2].cli(&["GET", "redlockd:member"]);
    cluster.nodes[1].cli(&["SET", "redlockd:member", &copy]);
    assert_eq!(found(&cluster), [("quarantined".to_owned(), cluster.nodes[1].address())]);
}

#[tokio::test]
async fn serve_refuses_unsafe_servers_without_allow_unsafe() {
    let (cluster, _) = check_with_eviction("allkeys-random");
    let serve = |flags: &[&str]| -> CommandOutput {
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
        command
            .args([
                "--nodes-urls",
                &cluster.urls().join(","),
                "--fencing-url",
                &cluster.counter().url(),
            ])
            .args(flags);
        command.stdin(Stdio::null()).output().unwrap().into()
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
    let proxy = Proxy::start(&cluster, &["--allow-unsafe", "eviction"]).await;
    assert_contains(&proxy.log(), &["eviction", "allkeys-random"]);
    granted(&mut proxy.client().await, request_for("a")).await;
}

/// Runs a command that must refuse to start on these nodes, and returns its error output.
fn refusal(command: &str, urls: &[String]) -> String {
    let nodes = [
        "--nodes-urls",
        &urls.join(","),
        "--nodes-names",
        &node_names(urls.len()),
        "--fencing-counter",
        "quorum",
    ];
    let ports = ["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"];
    let ran: CommandOutput = redlockd()
        .arg(command)
        .args(nodes)
        .args(ports)
        .stdin(Stdio::null())
        .output()
        .unwrap()
        .into();
    assert_eq!(ran.code, 69, "{}", ran.stderr);
    ran.stderr
}

#[tokio::test]
async fn allow_unsafe_is_advised_only_if_locks_are_granted_with_it() {
    let cluster = healthy_cluster();
    let sharded =
        Redis::start(&["--cluster-enabled", "yes", "--cluster-port", &free_port().to_string()]);
    let minority = [&cluster.urls()[..2], &[sharded.url()]].concat();
    for refused in [refusal("serve", &[sharded.url()]), refusal("bootstrap", &minority)] {
        assert!(
            refused.contains("cluster-mode") && !refused.contains("--allow-unsafe"),
            "{refused}"
        );
    }
    let empty = [Redis::start(&[]), Redis::start(&[])];
    assert_contains(
        &refusal("serve", &[empty[0].url(), empty[1].url(), sharded.url()]),
        &["--allow-unsafe cluster-mode"],
    );
    let proxy = Proxy::start_unready(
        &minority,
        &cluster.counter().url(),
        &["--allow-unsafe", "cluster-mode"],
    )
    .await;
    proxy.ready().await;
    granted(&mut proxy.client().await, request_for("a")).await;
}

#[test]
fn watchers_need_no_pubsub_command() {
    let cluster = Cluster::start(5).with_counter_server();
    cluster.nodes.iter().for_each(|node| drop(node.cli(&["ACL", "SETUSER", "default", "-pubsub"])));
    assert_eq!(findings(&check(&cluster.urls(), &cluster.counter().url(), &[])), []);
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

#[test]
fn the_designated_counter_needs_no_hash_commands() {
    let cluster = healthy_cluster();
    cluster.nodes[0].cli(&["ACL", "SETUSER", "default", "-@hash"]);
    assert_eq!(findings(&check(&cluster.urls(), &cluster.counter().url(), &[])), []);
}
