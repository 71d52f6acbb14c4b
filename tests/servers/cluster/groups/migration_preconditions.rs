//! A prefix migration starts only when both groups can grant and renew every lease.

use std::assert_matches;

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
    assert_matches!(renewal, proto::renew_response::Outcome::Renewed(_));
}

async fn acquire_lease(proxy: &Proxy) -> proto::Granted {
    let request = proto::AcquireRequest { ttl: seconds(200), ..request_for("eu/leader") };
    granted(&mut proxy.client().await, request).await
}

#[tokio::test]
async fn a_move_to_quarantined_nodes_is_refused() {
    let groups = TwoGroups::configure(group_nodes().bootstrap().await, group_nodes(), "");
    let lease = acquire_lease(&groups.default.proxy().start().await).await;

    let proxy = groups.proxy().spawn().await;
    proxy.ready().await;
    until("the destination to be quarantined", || async {
        let nodes = proxy.nodes().await.nodes;
        (nodes.iter().filter(|node| node.quarantine_left.is_some()).count() == 3).then_some(())
    })
    .await;

    assert_move_is_refused(&proxy, &lease, &groups.eu.nodes[0].address()).await;
}

#[tokio::test]
async fn a_move_is_refused_while_either_counter_issues_no_token() {
    let default = group_nodes().counter_server().bootstrap().await;
    let groups = TwoGroups::configure(default, group_nodes().counter_server(), "");
    groups.proxy().bootstrap().await;
    let proxy = groups.start_proxy(&[]).await;
    let lease = acquire_lease(&proxy).await;

    for counter in [groups.eu.counter(), groups.default.counter()] {
        counter.cli(&["ACL", "SETUSER", "default", "-set"]);
        let reason = format!("{}: the counter server issued no token", counter.address());
        assert_move_is_refused(&proxy, &lease, &reason).await;
        counter.cli(&["ACL", "SETUSER", "default", "+set"]);
    }
}

#[tokio::test]
async fn a_move_to_nodes_that_are_out_of_memory_is_refused() {
    let groups = TwoGroups::with_added_group(&[]).await;
    let proxy = groups.start_proxy(&[]).await;
    let lease = acquire_lease(&proxy).await;

    for node in &groups.eu.nodes {
        node.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    }
    assert_move_is_refused(&proxy, &lease, "OOM").await;
}

#[tokio::test]
async fn a_move_is_refused_until_the_destination_allows_leases_as_long_as_the_source() {
    let groups = TwoGroups::configure(group_nodes().bootstrap().await, group_nodes(), "");
    let lower_max_ttl = ["--limits-max-ttl", "4m"];
    groups.proxy().flags(&lower_max_ttl).bootstrap().await;
    let proxy = groups.start_proxy(&lower_max_ttl).await;

    assert_move_is_refused(&proxy, &acquire_lease(&proxy).await, "stored max_ttl is lower").await;

    assert_eq!(run(&proxy, &["limits", "set", "--max-ttl", "5m"]).code, 0);
    until("the move to start", || async {
        (run(&proxy, &["groups", "move", "eu/", "eu", "--no-wait"]).code == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn only_a_move_from_a_lost_group_suggests_force() {
    let mut groups = TwoGroups::bootstrap("\"eu/\"", &[]).await;
    let proxy = groups.start_proxy(&[]).await;

    groups.eu.nodes.iter_mut().for_each(Redis::kill);
    let refusal = until("the source group to be lost", || async {
        let output = run(&proxy, &["groups", "move", "eu/", "default", "--no-wait"]);
        output.stderr.contains("node group eu has no quorum").then_some(output.stderr)
    })
    .await;
    assert_contains(&refusal, &["--force", "running leases"]);
    let node_label = format!("{}: ", groups.eu.nodes[2].address());
    assert_eq!(refusal.matches(&node_label).count(), 1, "{refusal}");

    let refusal = run(&proxy, &["groups", "move", "us/", "eu"]).stderr;
    assert_contains(&refusal, &["not ready"]);
    assert!(!refusal.contains("--force"), "{refusal}");
}
