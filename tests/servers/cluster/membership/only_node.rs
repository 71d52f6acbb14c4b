//! Tests that a cluster's only node can move to a new address.

use super::address_reload::{ConfigFile, wait_for_servers};
use super::*;
use crate::support::fault_gate::FaultGate;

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

fn check_output(url: &str, flags: &[&str]) -> String {
    let output = redlockd().args(["check", "--nodes-urls", url]).args(flags).output();
    CommandOutput::from(output.unwrap()).stdout
}

#[tokio::test]
async fn under_resume_a_reload_and_a_start_follow_the_node() {
    let mut cluster = Deployment::nodes(1).without_bootstrap();
    let file = ConfigFile::new(&cluster.urls());
    let running = file.proxy().flags(&RESUME).start().await;
    cluster.wait_for_id().await;
    let held = granted(&mut running.client().await, long_lease("held")).await;

    let old = move_server(&mut cluster);
    old.cli(&["REPLICAOF", "127.0.0.1", &cluster.nodes[0].port.to_string()]);
    file.write(&cluster.urls(), &[]);
    wait_for_servers(&running, &cluster, 1).await;

    for proxy in [running, file.proxy().flags(&RESUME).start().await] {
        assert_eq!(proxy.node(0).await.name, old.address());
        assert!(is_held(&mut proxy.client().await, &held.lock_id).await);
        contended(&mut proxy.client().await, request_for("held")).await;
    }
}

#[tokio::test]
async fn a_running_proxy_takes_the_name_that_another_stored_after_a_data_loss() {
    let cluster = Deployment::nodes(1).without_bootstrap();
    let gate = FaultGate::in_front_of(cluster.nodes[0].port).await;
    let distant_file = ConfigFile::new(&[gate.url()]);
    let distant = distant_file.proxy().flags(&RESUME).start().await;
    let id = cluster.wait_for_id().await;

    gate.refuse();
    distant.wait_for_voting(0).await;
    cluster.nodes[0].cli(&["FLUSHALL"]);
    let near =
        cluster.proxy().patient().flags(&RESUME).flags(&["--nodes-cluster-id", &id]).start().await;
    granted(&mut near.client().await, long_lease("held")).await;

    gate.open();
    distant.ready().await;
    contended(&mut distant.client().await, request_for("held")).await;
}

#[tokio::test]
async fn under_wait_the_printed_flag_accepts_the_new_address() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(1).patient().flags(&max_ttl_flags("2s")).start().await;
    drop(proxy);
    move_server(&mut cluster);

    // One proxy's policy does not decide.
    let report = check_output(&cluster.nodes[0].url(), &RESUME);
    assert_contains(&report, &["unsafe foreign"]);
    let remedy = report.split('`').find(|code| code.starts_with("--nodes-names")).unwrap();

    let flags = Vec::from_iter(remedy.split(' '));
    let proxy = cluster.proxy().urls(&cluster.urls()).flags(&flags).start().await;
    let request = proto::AcquireRequest { ttl: seconds(2), wait: seconds(30), ..request_for("a") };
    granted(&mut proxy.client().await, request).await;
}

#[tokio::test]
async fn a_named_node_and_one_node_of_three_stay_refused() {
    for (nodes, flags) in [(1, &["--nodes-names", "other"][..]), (3, &[])] {
        let cluster =
            Deployment::nodes(nodes).patient().named_nodes().flags(&RESUME).without_bootstrap();
        let _proxy = cluster.proxy().start().await;
        cluster.wait_for_id().await;

        assert_contains(&check_output(&cluster.nodes[0].url(), flags), &["unsafe foreign"]);
    }
}
