//! Tests that a wrong file or address harms only its own proxy, and the procedures that move
//! servers between clusters.

use nix::sys::signal::Signal;

use super::address_reload::{ConfigFile, addresses, wait_for_servers};
use super::*;
use crate::support::fault_gate::FaultGate;

/// Starts a cluster and its proxy. Also returns the cluster ID, once every node stores it.
async fn start_cluster(nodes: usize) -> (Cluster, Proxy, String) {
    let Deployment { cluster, proxy } =
        Deployment::nodes(nodes).patient().named_nodes().start().await;
    let id = cluster.wait_for_id().await;

    until("every node to list all servers in use", || async {
        let entries = |node: &Redis| node.cli(&["GET", "redlockd:in-use:servers"]).lines().count();
        cluster.nodes.iter().all(|node| entries(node) == nodes).then_some(())
    })
    .await;
    (cluster, proxy, id)
}

/// Runs a command that connects to the servers at `urls`.
fn run_on(urls: &[String], args: &[&str]) -> CommandOutput {
    let nodes = ["--nodes-urls", &urls.join(","), "--nodes-names", &node_names(urls.len())];
    redlockd().args(args).args(nodes).output().unwrap().into()
}

async fn wait_for_detail(proxy: &Proxy, node: usize, fragment: &str) -> String {
    until(fragment, || async {
        Some(proxy.node(node).await.detail).filter(|it| it.contains(fragment))
    })
    .await
}

fn incarnations(cluster: &Cluster) -> Vec<Vec<IncarnationId>> {
    cluster.nodes.iter().map(|node| record(node).unwrap().incarnations).collect()
}

#[tokio::test]
async fn a_server_of_another_cluster_is_refused_until_it_is_reassigned() {
    let (mut ours, first, id) = start_cluster(3).await;
    let (mut theirs, their_proxy, their_id) = start_cluster(3).await;
    granted(&mut first.client().await, long_lease("held")).await;

    for text in [
        run(&first, &["nodes"]).stdout,
        run_on(&ours.urls(), &["check"]).stdout,
        first.http_get("/").await.1,
    ] {
        assert_contains(&text, &[&format!("cluster ID: {id}"), "on_data_loss in effect: wait"]);
    }
    drop(first);

    let before = incarnations(&theirs);
    let urls = [&ours.urls()[..2], &theirs.urls()[2..]].concat();
    let proxy = ours.proxy().urls(&urls).spawn().await;
    let name = proxy.node(2).await.name;
    let refusal = [&*id, &their_id, &format!("redlockd reassign {name}")];
    assert_contains(&wait_for_detail(&proxy, 2, "belongs to").await, &refusal);
    assert_contains(&run_on(&urls, &["check"]).stdout, &refusal);

    proxy.ready().await;
    granted(&mut proxy.client().await, long_lease("new")).await;
    assert_eq!(run_on(&urls, &["reassign", &name]).code, 1, "the server is in use");
    assert_eq!(incarnations(&theirs), before);
    assert_eq!(theirs.nodes[2].pttl("new"), None);

    drop(their_proxy);
    until("the reassignment", || async {
        (run_on(&urls, &["reassign", &name]).code == 0).then_some(())
    })
    .await;

    ours.nodes[2] = theirs.nodes.remove(2);
    proxy.wait_for_voting(3).await;
    assert_eq!(ours.wait_for_id().await, id);
    assert!(ours.nodes[2].pttl("held").is_some());
}

#[tokio::test]
async fn a_copy_from_a_backup_becomes_a_cluster_of_its_own() {
    let (original, proxy, id) = start_cluster(3).await;
    assert_eq!(run(&proxy, &["hold", "frozen", "--for", "2h", "--reason", "test"]).code, 0);

    let mut copy = Deployment::nodes(3).patient().named_nodes().without_bootstrap();
    for (source, target) in original.nodes.iter().zip(&mut copy.nodes) {
        source.cli(&["SAVE"]);
        target.kill();
        std::fs::copy(source.directory().join("dump.rdb"), target.directory().join("dump.rdb"))
            .unwrap();
        target.restart();
    }

    let command = ["reassign", "--new-cluster"];
    until("the new ID", || async { (run_on(&copy.urls(), &command).code == 0).then_some(()) })
        .await;
    assert_ne!(copy.wait_for_id().await, id);

    assert_eq!(run_on(&original.urls(), &command).code, 1, "the original is in use");
    let refused = run_on(&copy.urls(), &["check", "--nodes-cluster-id", &id]);
    assert_contains(&refused.stdout, &["unsafe foreign", &id]);

    let second = copy.proxy().spawn().await;
    wait_for_quarantine(&second, 0).await;
    assert_eq!(run(&second, &["nodes", "on-data-loss", "resume"]).code, 0);
    second.wait_for_voting(3).await;
    contended(&mut second.client().await, request_for("frozen")).await;
    assert_eq!(original.wait_for_id().await, id);
}

async fn start_with_an_empty_majority(nodes: usize) {
    let (mut cluster, proxy, _) = start_cluster(nodes).await;
    let held = granted(&mut proxy.client().await, long_lease("held")).await;
    let before = incarnations(&cluster);

    let empty = Deployment::nodes(nodes / 2 + 1).without_bootstrap();
    let urls = [&empty.urls(), &cluster.urls()[nodes / 2 + 1..]].concat();
    let stray = cluster.proxy().urls(&urls).spawn().await;
    wait_for_detail(&stray, 0, &format!("{} is still in use", cluster.nodes[0].address())).await;
    until("the block to be stored", || async {
        record(&empty.nodes[0]).filter(|it| &*it.run_id == "blocked")
    })
    .await;

    assert_eq!(run(&stray, &["nodes", "--require-quorum"]).code, 69);
    assert_eq!(run(&proxy, &["nodes", "--require-quorum"]).code, 0);
    assert_contains(&run_on(&urls, &["check"]).stdout, &["server-in-use"]);
    assert_eq!(incarnations(&cluster), before);
    assert!(is_held(&mut proxy.client().await, &held.lock_id).await);

    // The list is no mistake once the old servers are gone.
    cluster.nodes[..=nodes / 2].iter_mut().for_each(Redis::kill);
    wait_for_quarantine(&stray, 0).await;
}

#[tokio::test]
async fn empty_servers_do_not_displace_a_majority_that_is_in_use() {
    tokio::join!(start_with_an_empty_majority(3), start_with_an_empty_majority(5));
}

#[tokio::test]
async fn a_rejected_file_is_shown_and_stays_rejected_in_an_outage() {
    let node = Redis::start(&[]);
    let empty = Deployment::nodes(1).without_bootstrap();
    let gate = FaultGate::in_front_of(node.port).await;
    let file = ConfigFile::new(&[gate.url()]);

    // The flag must not initialise the empty server of a rejected file.
    let proxy = file.proxy().flags(&BOOTSTRAP_NOW).start().await;
    let name = proxy.node(0).await.name;

    gate.hold_replies();
    proxy.wait_for_voting(0).await;
    file.write(&empty.urls(), &[name]);
    proxy.wait_for_log("none of the nodes").await;

    gate.open();
    proxy.ready().await;
    assert_contains(&proxy.http_get("/").await.1, &["rejected its changed file"]);
    assert_contains(&run(&proxy, &["nodes"]).stdout, &["rejected its changed file"]);
    assert!(record(&empty.nodes[0]).is_none());
}

#[tokio::test]
async fn a_paused_proxy_follows_two_replacements() {
    let mut cluster = Deployment::nodes(3).patient().bootstrap().await;
    let names = addresses(&cluster);
    let file = ConfigFile::new(&cluster.urls());
    let active = file.proxy().start().await;
    let paused = file.proxy().start().await;
    let held = granted(&mut active.client().await, long_lease("held")).await;

    paused.process.signal(Signal::SIGSTOP);
    let mut still_running = Vec::new();
    for node in 1..3 {
        still_running.push(std::mem::replace(&mut cluster.nodes[node], Redis::start(&[])));
        file.write(&cluster.urls(), &names);
        wait_for_servers(&active, &cluster, 3).await;
    }

    paused.process.signal(Signal::SIGCONT);
    wait_for_servers(&paused, &cluster, 3).await;
    assert!(is_held(&mut paused.client().await, &held.lock_id).await);
}

#[tokio::test]
async fn a_proxy_with_another_counter_server_waits_until_the_first_is_unused() {
    let other = Redis::start(&[]);
    let mut cluster = Deployment::nodes(3).patient().counter_server().without_bootstrap();
    let builder = cluster.proxy().flags(&LASTING_COUNTER_USE);
    builder.bootstrap().await;
    let proxy = builder.start().await;
    cluster.wait_for_counter_in_use().await;

    let stray = cluster.proxy().counter_url(&other.url()).spawn().await;
    stray.wait_for_voting(3).await;
    let error = acquire_error(&mut stray.client().await, request_for("b")).await;
    assert_unavailable(&error, &["fencing.url"]);
    assert_eq!(stray.http_get("/readyz").await.0, 503);
    let earlier = granted(&mut proxy.client().await, request_for("a")).await;

    cluster.counter_mut().kill();
    stray.ready().await;
    let request = proto::AcquireRequest { wait: seconds(30), ..request_for("c") };
    assert!(token(&granted(&mut stray.client().await, request).await) > token(&earlier));
}

#[tokio::test]
async fn a_wrong_password_file_is_reported_and_stops_nothing() {
    let node = Redis::start_with_client(&["--requirepass", "right"], &["-a", "right"]);
    let file = node.directory().join("password");
    std::fs::write(&file, "right").unwrap();
    let flags = ["--nodes-password-file", file.to_str().unwrap()];
    let Deployment { cluster, proxy } =
        Deployment::on(vec![node]).patient().flags(&flags).start().await;
    let node = &cluster.nodes[0];

    std::fs::write(&file, "hunter2").unwrap();
    proxy.wait_for_log("refuses the password").await;

    node.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
    proxy.wait_for_log("using its previous content").await;
    proxy.ready().await;
    granted(&mut proxy.client().await, request_for("a")).await;

    node.cli(&["ACL", "SETUSER", "default", ">hunter2"]);
    proxy.wait_for_log("configuration reloaded").await;
    assert!(!proxy.log().contains("hunter2"));
}

#[tokio::test]
async fn an_id_that_reached_one_node_is_completed_after_a_restart() {
    for nodes in [3, 5] {
        let (cluster, proxy, id) = start_cluster(nodes).await;
        granted(&mut proxy.client().await, long_lease("held")).await;

        drop(proxy);
        for node in &cluster.nodes[1..] {
            assert_eq!(node.cli(&["DEL", "redlockd:identity"]), "1");
        }

        let proxy = cluster.proxy().start().await;
        assert_eq!(cluster.wait_for_id().await, id);
        contended(&mut proxy.client().await, request_for("held")).await;
    }
}

/// The servers start with records and without an ID, as in an upgrade.
#[tokio::test]
async fn a_data_loss_just_before_the_id_is_created_heals() {
    for _ in 0..4 {
        let cluster = Deployment::nodes(3).patient().named_nodes().without_bootstrap();
        cluster.nodes.iter().for_each(|node| node.seed_membership(3));
        let _proxy = cluster.proxy().start().await;

        cluster.nodes[0].cli(&["FLUSHALL"]);
        wait_for_rejoin(&cluster.nodes[0]).await;
        cluster.wait_for_id().await;
    }
}
