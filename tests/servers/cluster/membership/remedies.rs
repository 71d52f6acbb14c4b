//! Tests each refusal that needs an operator: the remedy in its message must lead to a grant.
//!
//! `only_node.rs` has the test for a new address, and `resume.rs` those for a policy conflict.

use super::address_reload::ConfigFile;
use super::*;
use crate::support::fault_gate::{FaultGate, in_front_of_all};

/// Waits until the node's status quotes code that starts with `start`, and returns its words.
pub(super) async fn quoted_remedy(proxy: &Proxy, node: usize, start: &str) -> Vec<String> {
    until(start, || async {
        let detail = proxy.node(node).await.detail;
        let code = detail.split('`').find(|code| code.starts_with(start))?;
        Some(code.split(' ').map(str::to_owned).collect())
    })
    .await
}

/// Runs a quoted command. `file` stands in for the placeholder `FILE`.
fn run_remedy(words: &[String], proxy: &Proxy, file: &ConfigFile) -> CommandOutput {
    let path = file.path.to_str().unwrap();
    let arguments = words[1..].iter().map(|word| word.replace("FILE", path));
    redlockd().args(arguments).env("REDLOCKD_SERVER", proxy.url()).output().unwrap().into()
}

/// Writes the configuration file of a deployment with named nodes.
fn file_for(urls: &[String]) -> ConfigFile {
    let file = ConfigFile::new(urls);
    file.write(urls, &Vec::from_iter(node_names(urls.len()).split(',').map(str::to_owned)));
    file
}

async fn assert_grants(proxy: &Proxy) {
    let request = proto::AcquireRequest { ttl: seconds(2), wait: seconds(50), ..request_for("a") };
    granted(&mut proxy.client().await, request).await;
}

#[tokio::test]
async fn a_restored_backup_with_an_older_id() {
    let mut cluster = Deployment::nodes(1).patient().without_bootstrap();
    let first = cluster.proxy().flags(&RESUME).spawn().await;
    cluster.wait_for_id().await;
    cluster.nodes[0].cli(&["SAVE"]);
    drop(first);

    // Unlike FLUSHALL, this never overwrites the snapshot.
    cluster.nodes[0].cli(&["FLUSHDB"]);
    let mut proxy = cluster.proxy().flags(&RESUME).spawn().await;
    let id = cluster.wait_for_id().await;
    let pinned = cluster.proxy().flags(&RESUME).flags(&["--nodes-cluster-id", &id]).spawn().await;
    assert_grants(&proxy).await;

    cluster.nodes[0].kill();
    cluster.nodes[0].restart();

    proxy.wait_for_log("restart this proxy").await;
    proxy.process.kill();
    proxy.restart().await;
    assert_grants(&proxy).await;

    let flag = quoted_remedy(&pinned, 0, "--nodes").await;
    assert_grants(&cluster.proxy().flags(&RESUME).flags(&[&flag[0], &flag[1]]).spawn().await).await;
}

/// Leads the first node to `server`, and requires that the quoted command makes it vote.
async fn reassign(server: &Redis, gate: &FaultGate, proxy: &Proxy, file: &ConfigFile) {
    gate.redirect_to(server.port);
    gate.cut();

    let command = quoted_remedy(proxy, 0, "redlockd reassign").await;
    until("the reassignment", || async {
        (run_remedy(&command, proxy, file).code == 0).then_some(())
    })
    .await;

    proxy.wait_for_voting(3).await;
    assert_grants(proxy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_of_another_cluster_or_node() {
    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let gates = in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls = Vec::from_iter(gates.iter().map(FaultGate::url));
    let proxy = cluster.proxy().urls(&urls).start().await;
    let id = cluster.wait_for_id().await;

    for identity in ["cluster=00000000000000ab node=n1".to_owned(), format!("cluster={id} node=n2")]
    {
        let server = Redis::start(&[]);
        server.cli(&["SET", "redlockd:identity", &format!("redlockd/1 {identity}")]);
        reassign(&server, &gates[0], &proxy, &file_for(&urls)).await;
    }
}

/// A proxy with a stale DNS answer has written the record, and was then cut off.
#[tokio::test(flavor = "multi_thread")]
async fn a_misnamed_server_without_an_identity_needs_no_operator() {
    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let gates = in_front_of_all(cluster.nodes.iter().map(|node| node.port)).await;
    let urls = Vec::from_iter(gates.iter().map(FaultGate::url));
    let proxy = cluster.proxy().urls(&urls).start().await;

    let server = Redis::start(&[]);
    let run_id = server.info("run_id");
    let id = "1700000000000000.0000abcd";
    let record = format!(
        "redlockd/1 run_id={run_id} joining={id} because=missing since_ms=1700000000000 \
         seen_ms=1700000000000 max_ttl_ms=300000 counter=quorum listed_ms=0 id={id} \
         seats=0,{id},0 nodes=n1,n2,n3"
    );
    server.cli(&["SET", "redlockd:member", &record]);
    gates[0].redirect_to(server.port);
    gates[0].cut();

    proxy.wait_for_log("renaming a server").await;
    proxy.wait_for_voting(3).await;
    assert_eq!(proxy.node(0).await.run_id, run_id);
}

#[tokio::test]
async fn blocked_servers_whose_rivals_have_stopped() {
    let Deployment { mut cluster, proxy: _proxy } =
        Deployment::nodes(3).patient().named_nodes().flags(&max_ttl_flags("2s")).start().await;
    until("the servers to be in use", || async {
        let entries = cluster.nodes[2].cli(&["GET", "redlockd:in-use:servers"]);
        (entries.lines().count() == 3).then_some(())
    })
    .await;

    let empty = Deployment::nodes(2).without_bootstrap();
    let urls = [empty.urls(), vec![cluster.nodes[2].url()]].concat();
    let blocked = cluster.proxy().urls(&urls).flags(&BOOTSTRAP_NOW).spawn().await;
    for node in &empty.nodes {
        until("the block", || async { record(node).filter(|it| &*it.run_id == "blocked") }).await;
    }
    cluster.nodes.iter_mut().for_each(Redis::kill);

    let mut commands = Vec::new();
    for node in 0..2 {
        commands.push(quoted_remedy(&blocked, node, "redlockd nodes confirm-stopped").await);
    }

    for command in commands {
        // A blocked server is briefly unreachable whenever the proxy resolves its hostname again.
        until("the confirmation", || async {
            (run_remedy(&command, &blocked, &file_for(&urls)).code == 0).then_some(())
        })
        .await;
    }
    assert_grants(&blocked).await;
}

#[tokio::test]
async fn only_the_bootstrap_command_ends_the_quarantine_of_a_used_cluster() {
    let Deployment { cluster, proxy: running } =
        Deployment::nodes(1).patient().named_nodes().start().await;
    cluster.nodes[0].cli(&["FLUSHALL"]);
    cluster.wait_for_id().await;

    let leftover = cluster.proxy().flags(&BOOTSTRAP_NOW).spawn().await;
    leftover.wait_for_log("nodes.bootstrap = now is ignored").await;
    for proxy in [&running, &leftover] {
        wait_for_quarantine(proxy, 0).await;
        let error = acquire_error(&mut proxy.client().await, request_for("b")).await;
        assert!(!error.message().contains("bootstrap"), "{error:?}");
    }

    let command = ["redlockd", "bootstrap", "--config", "FILE"].map(str::to_owned);
    let output = run_remedy(&command, &running, &file_for(&cluster.urls()));
    assert_contains(&output.stderr, &["is not new"]);
    assert_grants(&leftover).await;
}
