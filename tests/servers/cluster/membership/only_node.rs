//! Tests that a cluster's only node can move to a new address.

use super::address_reload::{ConfigFile, wait_for_servers};
use super::*;
use crate::support::fault_gate::FaultGate;

const POLICY: [&str; 2] = ["--nodes-on-data-loss", "resume"];

/// Replaces the only server with a copy at another address, and returns the old server.
fn move_server(cluster: &mut Cluster) -> Redis {
    let old = std::mem::replace(&mut cluster.nodes[0], Redis::start(&[]));
    let new = &mut cluster.nodes[0];
    old.cli(&["SAVE"]);
    new.kill();
    std::fs::copy(old.directory().join("dump.rdb"), new.directory().join("dump.rdb")).unwrap();
    new.restart();
    old
}

fn check(url: &str, flags: &[&str]) -> String {
    let output = redlockd().args(["check", "--nodes-urls", url]).args(flags).output();
    CommandOutput::from(output.unwrap()).stdout
}

#[tokio::test]
async fn under_resume_a_reload_and_a_start_follow_the_node() {
    let mut cluster = fresh_cluster(1);
    let file = ConfigFile::new(&cluster.urls());
    let running = file.start_proxy(&POLICY).await;
    cluster.wait_for_id().await;
    let held = granted(&mut running.client().await, long_lease("held")).await;

    let old = move_server(&mut cluster);
    old.cli(&["REPLICAOF", "127.0.0.1", &cluster.nodes[0].port.to_string()]);
    file.write(&cluster.urls(), &[]);
    wait_for_servers(&running, &cluster, 1).await;

    for proxy in [running, file.start_proxy(&POLICY).await] {
        assert_eq!(proxy.node(0).await.name, old.address());
        assert!(is_held(&mut proxy.client().await, &held.lock_id).await);
        contended(&mut proxy.client().await, request_for("held")).await;
    }
}

#[tokio::test]
async fn a_running_proxy_takes_the_name_that_another_stored_after_a_data_loss() {
    let cluster = fresh_cluster(1);
    let gate = FaultGate::in_front_of(cluster.nodes[0].port).await;
    let files = [ConfigFile::new(&[gate.url()]), ConfigFile::new(&cluster.urls())];
    let distant = files[0].start_proxy(&POLICY).await;
    let id = cluster.wait_for_id().await;

    gate.refuse();
    wait_for_voting(&distant, 0).await;
    cluster.nodes[0].cli(&["FLUSHALL"]);
    let near = files[1].start_proxy(&[POLICY, ["--nodes-cluster-id", &id]].concat()).await;
    granted(&mut near.client().await, long_lease("held")).await;

    gate.open();
    distant.ready().await;
    contended(&mut distant.client().await, request_for("held")).await;
}

#[tokio::test]
async fn under_wait_the_printed_flag_accepts_the_new_address() {
    let mut cluster = fresh_cluster(1);
    let file = ConfigFile::new(&cluster.urls());
    let proxy = file.start_proxy(&max_ttl_flags("2s")).await;
    cluster.wait_for_id().await;
    drop(proxy);
    move_server(&mut cluster);

    // One proxy's policy does not decide.
    let report = check(&cluster.nodes[0].url(), &POLICY);
    assert_contains(&report, &["unsafe foreign"]);
    let remedy = report.split('`').find(|code| code.starts_with("--nodes-names")).unwrap();

    file.write(&cluster.urls(), &[]);
    let flags = Vec::from_iter(remedy.split(' ').chain(max_ttl_flags("2s")));
    let proxy = file.start_proxy(&flags).await;
    let request = proto::AcquireRequest { ttl: seconds(2), wait: seconds(30), ..request_for("a") };
    granted(&mut proxy.client().await, request).await;
}

#[tokio::test]
async fn a_named_node_and_one_node_of_three_stay_refused() {
    for (nodes, flags) in [(1, &["--nodes-names", "other"][..]), (3, &[])] {
        let cluster = fresh_cluster(nodes);
        let _proxy = Proxy::start_without_counter_server(&cluster.urls(), &RESUME).await;
        cluster.wait_for_id().await;
        assert_contains(&check(&cluster.nodes[0].url(), flags), &["unsafe foreign"]);
    }
}
