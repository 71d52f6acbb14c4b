//! Tests unusable nodes. They never vote, the remaining nodes can still form a quorum, and a
//! no-quorum error lists each node's problem.

use redlockd::proto::{self, AcquireRequest, NodeState, ReleaseOutcome};
use tonic_types::StatusExt;

use crate::support::*;

/// Waits until the proxy reports `node` in `state`, with a detail that contains all `fragments`.
async fn wait_for_node_state(proxy: &Proxy, node: &str, state: NodeState, fragments: &[&str]) {
    until(&format!("{node} to be {state:?} because {fragments:?}"), || async {
        let nodes = proxy.nodes().await.nodes;
        let node = nodes.into_iter().find(|status| status.node == node).expect("a configured node");
        (node.state() == state && fragments.iter().all(|fragment| node.detail.contains(fragment)))
            .then_some(())
    })
    .await;
}

/// Starts a Redis server in cluster mode, which needs a second port.
fn in_cluster_mode() -> Redis {
    Redis::start(&["--cluster-enabled", "yes", "--cluster-port", &free_port().to_string()])
}

const PASSWORD: [&str; 2] = ["--requirepass", "open-sesame"];

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn one_server_under_two_addresses_votes_once() {
    let loopback = ["--bind", "127.0.0.1", "127.0.0.2"];
    for (alias, options) in [("localhost", &[] as &[&str]), ("127.0.0.2", &loopback)] {
        let mut nodes: Vec<Redis> = (0..3).map(|_| Redis::start(&[])).collect();
        nodes.push(Redis::start(options));

        // A bootstrap would store node names, and the proxy would then refuse the second address
        // for its name, before it compares run IDs.
        nodes.iter().for_each(|node| node.seed_membership(5));

        let twins = [nodes[3].address(), format!("{alias}:{}", nodes[3].port)];
        let mut urls: Vec<String> = nodes.iter().map(Redis::url).collect();
        urls.push(format!("redis://{}", twins[1]));
        let flags = ["--nodes-names", &node_names(5), "--allow-unsafe", "same-server"];
        let proxy = Proxy::builder().urls(&urls).patient().flags(&flags).spawn().await;
        proxy.ready().await;
        proxy.wait_for_voting(4).await;

        // Either address may connect first.
        let (excluded, detail) = until("one of the twins to be left out", || async {
            let statuses = proxy.nodes().await.nodes;
            let mut unfit = statuses.into_iter().filter(|node| node.state() == NodeState::Unfit);
            let excluded = unfit.next()?;
            assert!(unfit.next().is_none(), "both are left out");
            Some((excluded.node, excluded.detail))
        })
        .await;
        let kept = twins.iter().find(|twin| **twin != excluded).unwrap();
        assert!(twins.contains(&excluded), "{excluded}");
        assert_contains(&detail, &[kept, "twice", "once"]);

        let mut client = proxy.client().await;
        let held = granted(&mut client, request_for("orders/42")).await;
        assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);

        // With two of the three others gone, two servers are left: no quorum of five, though three
        // addresses answer.
        nodes[0].kill();
        nodes[1].kill();
        for dead in &nodes[..2] {
            wait_for_node_state(&proxy, &dead.address(), NodeState::Down, &["refused"]).await;
        }

        let status = acquire_error(&mut client, request_for("orders/42")).await;
        assert_unavailable(
            &status,
            &[&excluded, "same server", &nodes[0].address(), &nodes[1].address(), "refused"],
        );
        until("no key left", || async {
            (nodes[2].keys().is_empty() && nodes[3].keys().is_empty()).then_some(())
        })
        .await;
    }
}

/// Asserts that a proxy grants locks if the last of its three URLs is `url`, which leads to the
/// server `unusable`, and that it reports that server in `state`.
async fn assert_grants_without(
    unusable: &Redis,
    url: &str,
    flags: &[&str],
    state: NodeState,
    fragments: &[&str],
) {
    let cluster = Deployment::nodes(3).patient().named_nodes().bootstrap().await;
    let mut urls = cluster.urls();
    urls[2] = url.to_owned();
    let proxy = cluster.proxy().urls(&urls).flags(flags).spawn().await;
    proxy.ready().await;

    wait_for_node_state(&proxy, &unusable.address(), state, fragments).await;
    proxy.wait_for_voting(2).await;
    let verbose = proxy.http_get("/readyz?verbose").await.1;
    assert_contains(
        verbose.lines().find(|line| line.contains(&unusable.address())).unwrap(),
        fragments,
    );

    let mut client = proxy.client().await;
    let held = granted(&mut client, request_for("orders/42")).await;
    contended(&mut client, request_for("orders/42")).await;
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn a_replica_is_left_out() {
    let master = Redis::start(&[]);
    let replica = Redis::start(&["--replicaof", "127.0.0.1", &master.port.to_string()]);

    let flags = ["--allow-unsafe", "replica"];
    let fragments = ["replica", "masters"];
    assert_grants_without(&replica, &replica.url(), &flags, NodeState::Unfit, &fragments).await;
}

#[tokio::test]
async fn a_server_in_cluster_mode_is_left_out() {
    let server = in_cluster_mode();

    let flags = ["--allow-unsafe", "cluster-mode"];
    let fragments = ["cluster", "redis+cluster://"];
    assert_grants_without(&server, &server.url(), &flags, NodeState::Unfit, &fragments).await;
}

#[tokio::test]
async fn server_that_rejects_the_password_is_left_out() {
    let unusable = Redis::start_with_client(&PASSWORD, &["-a", "open-sesame"]);
    assert_grants_without(&unusable, &unusable.url(), &[], NodeState::Down, &["auth"]).await;

    let wrong = format!("redis://:hush-hush@{}", unusable.address());
    assert_grants_without(&unusable, &wrong, &[], NodeState::Down, &["auth"]).await;
}

#[tokio::test]
async fn the_right_password_lets_a_node_vote() {
    let nodes = [(); 3].map(|()| Redis::start_with_client(&PASSWORD, &["-a", "open-sesame"]));
    let urls = nodes.iter().map(|node| format!("redis://:open-sesame@{}", node.address()));
    let builder = Proxy::builder().urls(&Vec::from_iter(urls)).patient();
    builder.bootstrap().await;
    let proxy = builder.start().await;

    granted(&mut proxy.client().await, request_for("orders/42")).await;

    let output = format!("{:?} {}", proxy.nodes().await, proxy.scrape().await);
    assert!(!output.contains("open-sesame"));
    assert!(!proxy.log().contains("open-sesame"));
}

#[tokio::test]
async fn wrong_type_key_counts_as_one_refusal() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;
    cluster.nodes[0].cli(&["LPUSH", "lock:orders/42", "not a lock"]);

    let held = granted(&mut client, request_for("orders/42")).await;
    assert!(is_held(&mut client, &held.lock_id).await);
    assert_eq!(release(&mut client, &held.lock_id).await, ReleaseOutcome::Released);
    until("the lock to be gone", || async { cluster.keys_on(&[1, 2]).is_empty().then_some(()) })
        .await;
    assert_eq!(
        cluster.nodes[0].cli(&["LRANGE", "lock:orders/42", "0", "-1"]),
        "not a lock",
        "it is not ours to touch"
    );

    // On a quorum of nodes, the key blocks acquires like a lock without an owner.
    cluster.nodes[1].cli(&["LPUSH", "lock:orders/42", "not a lock"]);
    let refused = contended(&mut client, request_for("orders/42")).await;
    assert_eq!(refused.owner, "");
    until("the lock to be gone", || async { cluster.keys_on(&[2]).is_empty().then_some(()) }).await;
}

#[tokio::test]
async fn no_quorum_error_lists_every_nodes_reply() {
    let cluster = Deployment::nodes(7).patient().named_nodes().bootstrap().await;
    let wrong_type = &cluster.nodes[2];
    let hung = &cluster.nodes[3];

    // The proxy's URLs for the last three nodes lead to unusable servers.
    let master = Redis::start(&[]);
    let replica = Redis::start(&["--replicaof", "127.0.0.1", &master.port.to_string()]);
    let clustered = in_cluster_mode();
    let protected = Redis::start_with_client(&PASSWORD, &["-a", "open-sesame"]);
    let nodes =
        [&cluster.nodes[0], &cluster.nodes[1], wrong_type, hung, &replica, &clustered, &protected];
    let mut urls = nodes.map(Redis::url);
    urls[6] = format!("redis://:hush-hush@{}", protected.address());
    let addresses = nodes.map(Redis::address);

    let flags = ["--nodes-timeout", "3s", "--allow-unsafe", "replica,cluster-mode"];
    let proxy = cluster.proxy().urls(&urls).flags(&flags).spawn().await;
    proxy.wait_for_voting(4).await;
    wrong_type.cli(&["LPUSH", "lock:orders/42", "not a lock"]);
    for unfit in [&addresses[4], &addresses[5]] {
        wait_for_node_state(&proxy, unfit, NodeState::Unfit, &[]).await;
    }
    wait_for_node_state(&proxy, &addresses[6], NodeState::Down, &["auth"]).await;
    hung.pause();

    let mut client = proxy.client().await;
    let request = AcquireRequest { ttl: seconds(120), ..request_for("orders/42") };
    let status = acquire_error(&mut client, request.clone()).await;
    assert_unavailable(&status, &["4 of 7"]);

    let expected = [
        ("first healthy", "yes"),
        ("second healthy", "yes"),
        ("wrong type", "wrong type"),
        ("hung", "timeout"),
        ("replica", "replica"),
        ("clustered", "redis+cluster://"),
        ("protected", "auth"),
    ];
    let details = status.get_details_error_info().expect("google.rpc.ErrorInfo").metadata;
    assert_eq!(details.len(), addresses.len());
    for (address, (node, fragment)) in addresses.iter().zip(expected) {
        let line = status
            .message()
            .lines()
            .find(|line| line.contains(address))
            .unwrap_or_else(|| panic!("no line for {node}"));
        assert_contains(line, &[fragment]);
        assert_contains(&details[address], &[fragment]);
    }

    let output = format!("{status:?} {}", proxy.log());
    assert!(!output.contains("hush-hush"), "{output}");

    // While the node is known to be unresponsive, the same error is returned immediately.
    let status = acquire_error(&mut client, request).await;
    assert_unavailable(&status, &[&addresses[3], "timeout"]);
    until("no key on the healthy nodes", || async {
        cluster.keys_on(&[0, 1]).is_empty().then_some(())
    })
    .await;

    hung.resume();
    until("no key on the hung node", || async { hung.keys().is_empty().then_some(()) }).await;
    wait_for_node_state(&proxy, &addresses[3], NodeState::Up, &[]).await;
}

#[tokio::test]
async fn master_demoted_to_replica_is_reported_and_cannot_grant() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;

    let master = Redis::start(&[]);
    let port = master.port.to_string();
    for node in &cluster.nodes[1..] {
        node.cli(&["REPLICAOF", "127.0.0.1", &port]);
    }

    let status = acquire_error(&mut client, request_for("orders/42")).await;
    assert_unavailable(
        &status,
        &[&cluster.nodes[1].address(), &cluster.nodes[2].address(), "replica"],
    );
    cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn a_proxy_starts_without_a_quorum_and_serves_when_there_is_one() {
    let mut cluster = Deployment::nodes(5).patient().flags(&SHORT_TTL).bootstrap().await;
    let id = cluster.wait_for_id().await;
    for node in &mut cluster.nodes[2..] {
        node.kill();
    }
    let addresses: Vec<String> = cluster.nodes.iter().map(Redis::address).collect();

    // Without a configured cluster ID, a proxy uses no node until it reaches a quorum.
    let proxy_without_id = cluster.proxy().spawn().await;
    let proxy = cluster.proxy().flags(&["--nodes-cluster-id", &id]).spawn().await;
    proxy.wait_for_voting(2).await;
    for dead in &addresses[2..] {
        wait_for_node_state(&proxy, dead, NodeState::Down, &["refused"]).await;
        wait_for_node_state(&proxy_without_id, dead, NodeState::Down, &["refused"]).await;
    }

    assert_eq!(proxy_without_id.http_get("/readyz").await.0, 503);
    let (code, text) = proxy.http_get("/readyz?verbose").await;
    assert_eq!(code, 503);
    assert_contains(
        &text,
        &["2 nodes", "3 are needed", &addresses[2], &addresses[3], &addresses[4], "refused"],
    );

    let mut client = proxy.client().await;
    let status = acquire_error(&mut client, request_for("orders/42")).await;
    assert_unavailable(
        &status,
        &["3 of 5", &addresses[2], &addresses[3], &addresses[4], "refused"],
    );
    until("no key left", || async { cluster.keys_on(&[0, 1]).is_empty().then_some(()) }).await;

    cluster.nodes[2].restart();
    let request = AcquireRequest { wait: seconds(120), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
    assert!(is_held(&mut client, &held.lock_id).await);

    proxy_without_id.ready().await;
    granted(&mut proxy_without_id.client().await, request_for("orders/43")).await;
}

#[tokio::test]
async fn check_renew_and_release_fail_without_a_quorum() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let mut client = proxy.client().await;

    let request = AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let held = granted(&mut client, request).await;
    until("the lock on every node", || async {
        (cluster.keys_on(&[0, 1, 2]).len() == 3).then_some(())
    })
    .await;

    cluster.nodes[0].pause();
    cluster.nodes[1].pause();

    let lock_id = held.lock_id.clone();
    let check = client.check(proto::CheckRequest { lock_id: lock_id.clone() }).await.map(drop);
    let renew = client
        .renew(proto::RenewRequest {
            lock_id: lock_id.clone(),
            ttl: seconds(240),
            ..Default::default()
        })
        .await
        .map(drop);
    let release = client
        .release(proto::ReleaseRequest { lock_id: lock_id.clone(), ..Default::default() })
        .await
        .map(drop);

    for status in [check, renew, release].map(Result::unwrap_err) {
        assert_unavailable(
            &status,
            &[&cluster.nodes[0].address(), &cluster.nodes[1].address(), "timeout"],
        );
    }

    // An unconfirmed release still takes effect when the nodes resume.
    cluster.nodes[0].resume();
    cluster.nodes[1].resume();
    cluster.wait_for_no_keys().await;
}
