//! A prefix migration starts only when both groups can grant and renew every lease.

use super::*;

/// Retries a move until it is refused for `reason`, and checks that the prefix still works.
async fn assert_move_is_refused(proxy: &Proxy, lease: &proto::Granted, reason: &str) {
    until(reason, || async {
        let request = MoveNamesRequest {
            prefix: "eu/".to_owned(),
            group: "eu".to_owned(),
            ..Default::default()
        };
        let error = OperatorServiceClient::new(proxy.channel().await)
            .move_names(request)
            .await
            .unwrap_err();
        assert_eq!(error.code(), Code::Unavailable, "{error:?}");
        error.message().contains(reason).then_some(())
    })
    .await;
    assert_eq!(proxy.nodes().await.routes, []);
    let renewal = renew(&mut proxy.client().await, &lease.lock_id, seconds(200)).await;
    assert!(matches!(renewal, proto::renew_response::Outcome::Renewed(_)), "{renewal:?}");
}

async fn take_lease(proxy: &Proxy) -> proto::Granted {
    granted(
        &mut proxy.client().await,
        proto::AcquireRequest { ttl: seconds(200), ..request_for("eu/leader") },
    )
    .await
}

#[tokio::test]
async fn a_move_to_quarantined_nodes_is_refused() {
    let world = TwoGroups::with_default_group(Cluster::start(3), "");
    let lease = take_lease(&Proxy::start_all_voting(&world.home, &[]).await).await;
    let proxy = Proxy::start(
        &world.home,
        &["--config", world.file.path().to_str().unwrap(), "--nodes-bootstrap", "wait"],
    )
    .await;
    until("the destination to be quarantined", || async {
        let nodes = proxy.nodes().await.nodes;
        (nodes.iter().filter(|node| node.quarantine_left.is_some()).count() == 3).then_some(())
    })
    .await;
    assert_move_is_refused(&proxy, &lease, &world.eu.nodes[0].address()).await;
}

#[tokio::test]
async fn a_move_is_refused_while_either_counter_issues_no_token() {
    let world = TwoGroups::of(
        Cluster::start(3).with_counter_server(),
        new_cluster().with_counter_server(),
        "",
    );
    let proxy = world.proxy(&[]).await;
    let lease = take_lease(&proxy).await;
    for counter in [world.eu.counter(), world.home.counter()] {
        counter.cli(&["ACL", "SETUSER", "default", "-set"]);
        assert_move_is_refused(
            &proxy,
            &lease,
            &format!("{}: the fencing counter issued no token", counter.address()),
        )
        .await;
        counter.cli(&["ACL", "SETUSER", "default", "+set"]);
    }
}

#[tokio::test]
async fn a_move_to_nodes_that_are_out_of_memory_is_refused() {
    let world = TwoGroups::with_default_group(Cluster::start(3), "");
    let proxy = world.proxy(&[]).await;
    let lease = take_lease(&proxy).await;
    for node in &world.eu.nodes {
        node.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    }
    assert_move_is_refused(&proxy, &lease, "OOM").await;
}

#[tokio::test]
async fn a_move_is_refused_until_the_destination_allows_leases_as_long_as_the_source() {
    let world = TwoGroups::with_default_group(Cluster::start(3), "");
    let proxy = world.proxy(&["--limits-max-ttl", "4m"]).await;
    assert_move_is_refused(&proxy, &take_lease(&proxy).await, "stored max_ttl is lower").await;
    assert_eq!(run(&proxy, &["limits", "set", "--max-ttl", "5m"]).code, 0);
    until("the move to start", || async {
        (run(&proxy, &["groups", "move", "eu/", "eu", "--no-wait"]).code == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn only_a_move_from_a_lost_group_suggests_force() {
    let mut world = TwoGroups::new("\"eu/\"");
    let proxy = world.proxy(&[]).await;
    world.eu.nodes.iter_mut().for_each(Redis::kill);
    let refusal = until("the source group to be lost", || async {
        let ran = run(&proxy, &["groups", "move", "eu/", "default", "--no-wait"]);
        ran.stderr.contains("node group eu has no quorum").then_some(ran.stderr)
    })
    .await;
    assert_contains(&refusal, &["--force", "running leases"]);
    assert_eq!(
        refusal.matches(&format!("{}: ", world.eu.nodes[0].address())).count(),
        1,
        "{refusal}"
    );
    let refusal = run(&proxy, &["groups", "move", "us/", "eu"]).stderr;
    assert!(refusal.contains("not ready") && !refusal.contains("--force"), "{refusal}");
}
