//! Tests nodes that lose their script cache, their connection or all their data.

use rand::RngExt;

use super::*;
use crate::support::background_load::BackgroundLoad;

/// Starts eight clients that acquire, renew and release locks. No request may fail.
async fn start_load(proxy: &Proxy) -> BackgroundLoad {
    let clients = futures::future::join_all((0..8).map(|_| proxy.client())).await;
    BackgroundLoad::start(clients, |mut client, name| async move {
        let grant = granted(&mut client, long_lease_request(&name)).await;
        assert_renews(&mut client, &grant.lock_id).await;
        assert_eq!(release(&mut client, &grant.lock_id).await, ReleaseOutcome::Released);
        true
    })
}

#[tokio::test]
async fn script_cache_flush_fails_no_request() {
    let mut rng = seeded_rng();
    let cluster = Deployment::nodes(5).counter_server().patient().bootstrap().await;
    let proxy = start_warm(cluster.proxy().flags(&NO_TIMEOUTS)).await;
    let servers: Vec<&Redis> = cluster.nodes.iter().chain([cluster.counter()]).collect();
    let count_uploads = || servers.iter().map(|server| server.command_count("eval")).sum::<u64>();
    let uploads_before = count_uploads();

    let load = start_load(&proxy).await;
    for _ in 0..60 {
        let enough = load.grants() + 5;
        // Sometimes flush all servers at once.
        if rng.random_ratio(1, 5) {
            servers.iter().for_each(|server| drop(server.cli(&["SCRIPT", "FLUSH"])));
        } else {
            servers[rng.random_range(0..servers.len())].cli(&["SCRIPT", "FLUSH"]);
        }
        load.wait_for_grants(enough).await;
    }
    let grants = load.end().await;

    let uploads = count_uploads() - uploads_before;
    println!("{grants} grants; the script was sent {uploads} times");
    assert!(uploads >= 30, "the script was sent only {uploads} times");
    for kind in ["server_error", "connection_lost", "timeout"] {
        let errors = proxy.metric_sum("redlock_node_errors_total", &format!("\"{kind}\"")).await;
        assert_eq!(errors, 0.0, "{kind}");
    }

    cluster.wait_for_no_keys().await;
    proxy.idle().await;
}

#[tokio::test]
async fn empty_restart_is_detected_and_renewal_restores_the_lease() {
    let mut cluster = Deployment::nodes(5).patient().bootstrap().await;
    let proxy = start_warm(cluster.proxy().flags(&NO_TIMEOUTS)).await;

    let mut client = proxy.client().await;
    let held = granted(&mut client, long_lease_request("held")).await;
    until("the lease on every node", || async {
        (cluster.keys_on(&[0, 1, 2, 3, 4]).len() == 5).then_some(())
    })
    .await;
    let before = proxy.nodes().await.nodes;
    assert!(before.iter().all(|node| node.restarts == 0));

    for round in 1..=3 {
        let load = start_load(&proxy).await;
        load.wait_for_grants(20).await;

        // In-flight replies are lost, but the other four nodes form a quorum, so no request fails.
        cluster.nodes[0].restart();
        until("the restart to be seen", || async {
            let node = proxy.node(0).await;
            (node.restarts == round && node.run_id == cluster.nodes[0].info("run_id")).then_some(())
        })
        .await;
        load.wait_for_more_grants(20).await;
        println!("{} grants around restart {round}", load.end().await);

        let now = proxy.nodes().await.nodes;
        assert_ne!(now[0].run_id, before[0].run_id);
        for node in 1..5 {
            assert_eq!(now[node].run_id, before[node].run_id);
            assert_eq!(now[node].restarts, 0);
        }
        assert_eq!(
            proxy.metric_sum("redlock_node_restarts_total", &cluster.nodes[0].address()).await,
            round as f64
        );

        // The resync may already have restored the lease, which would leave the renewal no work.
        cluster.nodes[0].cli(&["DEL", "lock:held"]);
        assert!(is_held(&mut client, &held.lock_id).await);
        contended(&mut client, long_lease_request("held")).await;

        assert_renews(&mut client, &held.lock_id).await;
        // The key of the refused attempt can reach this node first.
        until("the key to be restored", || async {
            let values = Vec::from_iter(cluster.nodes.iter().map(|node| node.value("held")));
            values.iter().all(|value| *value == values[0]).then_some(())
        })
        .await;
        let left = cluster.nodes[0].pttl("held").unwrap();
        assert!((1..=LONG_TTL_SECONDS as i64 * 1_000).contains(&left), "{left}");
    }

    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
    proxy.idle().await;
}

/// Operations queued for a broken connection must be dropped, except for releases.
#[tokio::test]
async fn only_releases_are_resent_after_a_reconnect() {
    let (cluster, gates) = gated_cluster(5).await;
    let proxy = proxy_behind(&cluster, &gates, &NO_TIMEOUTS).await;
    let mut client = proxy.client().await;
    let node = &cluster.nodes[0];

    for round in 0..3 {
        let old = granted(&mut client, long_lease_request("old")).await;
        until("the old lease on node 0", || async { (node.keys() == ["lock:old"]).then_some(()) })
            .await;
        let sets = node.lock_set_count();
        proxy.idle().await;

        // Queue three SETs and a release behind one in-flight call. The other nodes form the
        // quorum.
        let mut leases = vec![block_queue(&proxy, node, &gates[0]).await];
        for number in 0..3 {
            leases.push(granted(&mut client, long_lease_request(&format!("new/{number}"))).await);
        }
        assert_eq!(release(&mut client, &old.lock_id).await, ReleaseOutcome::Released);
        until("a renewal, three SETs and a release to wait", || async {
            (proxy.node(0).await.queued >= 5).then_some(())
        })
        .await;
        assert!(node.keys().contains(&"lock:old".to_owned()));

        gates[0].cut();
        gates[0].open();
        until("the release to come over the new connection", || async {
            (node.keys() == ["lock:plug"]).then_some(())
        })
        .await;
        until("node 0 to be up with nothing waiting", || async {
            let status = proxy.node(0).await;
            (status.state() == proto::NodeState::Up && status.queued == 0).then_some(())
        })
        .await;

        let sentinel = granted(&mut client, long_lease_request("sentinel")).await;
        until("the sentinel on node 0", || async { node.pttl("sentinel") }).await;
        assert_eq!(
            node.lock_set_count(),
            sets + 2,
            "the plug's and the sentinel's in round {round}"
        );
        until("all leases on node 1", || async {
            (cluster.nodes[1].keys().len() == 5).then_some(())
        })
        .await;

        leases.push(sentinel);
        for lease in leases {
            assert_eq!(release(&mut client, &lease.lock_id).await, ReleaseOutcome::Released);
        }
        cluster.wait_for_no_keys().await;
        assert_eq!(
            proxy.node(0).await.restarts,
            0,
            "a new connection to the same server is no restart"
        );
    }

    proxy.idle().await;
}
