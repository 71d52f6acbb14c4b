//! Tests the commands with which a user sets up a cluster.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use redlockd::dev::redis_cluster::RedisCluster;
use redlockd::proto::AcquireRequest;

use crate::fixture::*;
use crate::support::certificates::Certificates;
use crate::support::*;

pub(crate) fn run_on_nodes(command: &str, url: &str, flags: &[&str]) -> CommandOutput {
    redlockd().args([command, "--nodes-urls", url]).args(flags).output().unwrap().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_url_is_the_whole_setup() {
    let cluster = start_cluster(3, 1);
    let seed = cluster.members()[4].address();

    let plain = run_on_nodes("check", &format!("redis://{seed}"), &[]);
    let url = format!("redis+cluster://{seed}");
    assert_contains(&plain.stdout, &["cluster-mode", &url]);

    let check = run_on_nodes("check", &url, &["--nodes-timeout", "10s"]);
    let placement = format!("slot-10500 is on the primary {}", cluster.members()[1].address());
    assert_contains(&check.stdout, &[&placement, "no findings", "redlockd bootstrap"]);
    assert_eq!(check.code, 0);

    let bootstrap = run_on_nodes("bootstrap", &url, &["--nodes-timeout", "1s", "--wait", "60s"]);
    assert_contains(&bootstrap.stdout, &["3 of 3 nodes can vote"]);

    let proxy = patient_proxy(&url).start().await;
    let job = run(&proxy, &["acquire", "job"]);
    assert_eq!(job.code, 0, "{}", job.stderr);

    assert_contains(
        &run(&proxy, &["nodes"]).stdout,
        &["slot-5000", &format!("primary {}", cluster.members()[0].address())],
    );
    assert_contains(&proxy.scrape().await, &["node=\"slot-16000\""]);

    cluster.command(0, &["CONFIG", "SET", "cluster-require-full-coverage", "yes"]).unwrap();
    cluster.begin_migration(SLOTS[1], 2).unwrap();
    let check = run_on_nodes("check", &url, &["--nodes-failover-margin", "29s"]);
    assert_contains(
        &check.stdout,
        &["warning full-coverage", "warning node-timeout", "warning migrating slot-10500"],
    );
}

#[test]
fn check_explains_what_stops_the_old_primary_of_the_only_lock_slot() {
    let cluster = start_cluster(3, 1);
    let url = format!("{}?slots=16383", cluster.url());

    let check = run_on_nodes("check", &url, &["--nodes-timeout", "10s"]);
    assert_contains(&check.stdout, &["replicas: locking stops 20s after"]);
    assert!(!check.stdout.contains("unfenced-primary"), "{}", check.stdout);
}

#[test]
fn a_cluster_with_two_shards_needs_one_slot() {
    let cluster = start_cluster(2, 0);

    let refused = run_on_nodes("bootstrap", &cluster.url(), &[]);
    assert_contains(
        &refused.stderr,
        &["unsafe same-shard", "?slots=16383", "refusing this configuration"],
    );

    let flags = ["--nodes-timeout", "1s", "--wait", "60s"];
    let single = run_on_nodes("bootstrap", &format!("{}?slots=16383", cluster.url()), &flags);
    assert_contains(&single.stdout, &["1 of 1 node can vote"]);
    assert_contains(&single.stderr, &["single-node slot-16383", "5m30s", "limits.max_ttl"]);
    assert_contains(&single.stderr, &["has evicted a key", "repl-backlog-size"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_shrinks_to_one_shard_after_its_node_list() {
    let cluster = start_cluster(3, 0);
    let flags = ["--limits-max-ttl", "3s"];
    let proxy = bootstrap_and_serve(&cluster.url(), &flags).await;
    let check = || run_on_nodes("check", &cluster.url(), &flags).stdout;
    let request = |name| AcquireRequest { ttl: seconds(3), ..request_for(name) };
    let (_, first_token) = first_grant(&proxy, request("before")).await;

    cluster.move_slot(SLOTS[0], 2).unwrap();
    cluster.wait_until_stable().unwrap();
    assert_contains(&check(), &["warning same-shard", "reduce the node list to one slot"]);

    let reduced = run(&proxy, &["nodes", "set", "slot-16000"]);
    assert_eq!(reduced.code, 0, "{}", reduced.stderr);
    cluster.move_slot(SLOTS[1], 2).unwrap();
    cluster.wait_until_stable().unwrap();
    assert_contains(&check(), &["warning same-shard", "Remove slot-5000 from ?slots="]);

    drop(proxy);
    let url = format!("{}?slots=16000", cluster.url());
    let proxy = patient_proxy(&url).flags(&flags).start().await;
    let (_, last_token) = first_grant(&proxy, request("before")).await;
    assert!(last_token > first_token);
}

/// Valkey ignores a new replica whose primary has a lower epoch than the replica had.
#[test]
fn the_primaries_of_a_new_cluster_have_the_highest_epochs() {
    let cluster = start_cluster(1, 1);

    let info = cluster.command(0, &["CLUSTER", "INFO"]).unwrap().concat();
    assert_contains(&info, &["cluster_current_epoch:2", "cluster_my_epoch:2"]);
}

#[test]
fn a_cluster_url_is_refused_for_a_plain_server() {
    let server = Redis::start_program(&server_program(), &[], &[]);
    let refused = run_on_nodes("bootstrap", &format!("redis+cluster://{}", server.address()), &[]);
    assert_contains(
        &refused.stderr,
        &["does not run in cluster mode", &server.url(), "refusing this configuration"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_and_the_documented_acl_work_behind_dead_seeds() {
    let certificates = Certificates::new();
    // The members announce IP addresses, so the seed's name must be verified.
    certificates.sign("localhost", &certificates.cert, &certificates.key);
    let [cert, key, ca] = [&certificates.cert, &certificates.key, &certificates.ca]
        .map(|path| path.to_str().unwrap());

    let ports = [(); 3].map(|()| free_port());
    let options = |member: usize| {
        let text = format!(
            "--tls-port {} --tls-cluster yes --tls-cert-file {cert} --tls-key-file {key} \
             --tls-ca-cert-file {ca} --tls-auth-clients no",
            ports[member]
        );
        text.split(' ').map(str::to_owned).collect()
    };
    let cluster = RedisCluster::start(Some(&server_program()), 3, 0, options).unwrap();

    let docs = include_str!("../../../docs/operations.md");
    let acl = docs.lines().find(|line| line.contains(" +cluster|slots ")).unwrap();
    for member in 0..3 {
        cluster.command(member, &acl.split(' ').collect::<Vec<_>>()).unwrap();
    }

    let silent_listener = std::net::TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let silent = silent_listener.local_addr().unwrap();
    let closed = free_port();
    let url = format!(
        "rediss+cluster://proxy:password@{silent},127.0.0.1:{closed},localhost:{}",
        ports[2]
    );
    let flags = ["--nodes-tls-ca-file", ca, "--nodes-timeout", "10s"];
    assert_contains(&run_on_nodes("check", &url, &flags).stdout, &["no findings"]);

    let proxy = bootstrap_and_serve(&url, &flags).await;
    let load = strict_load(&proxy).await;
    load.wait_for_grants(50).await;
    on_key(&cluster, SLOTS[0], "DEL", "redlockd:member");
    wait_until_settled(&proxy, &cluster).await;
    load.end().await;

    for member in 0..3 {
        assert_eq!(cluster.command(member, &["ACL", "LOG"]).unwrap(), [""; 0]);
    }
}

#[test]
fn dev_starts_a_cluster_that_grants_locks() {
    let mut dev = redlockd();
    dev.args(["dev", "--cluster", "--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"]);
    dev.args(["--nodes-timeout", "1s", "--redis-server"]).arg(server_program());
    let mut process = Process::spawn(dev.stdout(Stdio::piped()).stderr(Stdio::null()));

    let mut lines = BufReader::new(process.stdout()).lines().map(Result::unwrap);
    let members = lines.by_ref().take_while(|line| !line.starts_with("cluster redis+cluster://"));
    assert_eq!(members.count(), 6);

    let command =
        lines.find_map(|line| line.strip_prefix("try: redlockd ").map(str::to_owned)).unwrap();
    let acquired: CommandOutput = redlockd().args(command.split(' ')).output().unwrap().into();
    assert_eq!(acquired.code, 0, "{}", acquired.stderr);
}
