//! Tests that a release reaches a node that accepted no writes at the time.

use super::*;

/// Releases a lease of each mode while the first node refuses writes. The node then recovers, and
/// has meanwhile given one of the keys to a later holder.
async fn assert_releases_are_repeated(refuse: impl AsyncFn(&Redis), recover: impl Fn(&Redis)) {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let (node, mut client) = (&cluster.nodes[0], proxy.client().await);
    let shared =
        proto::AcquireRequest { mode: proto::LockMode::Shared.into(), ..long_lease_request("c") };
    let mut leases = Vec::new();
    for request in [long_lease_request("a"), long_lease_request("b"), shared] {
        leases.push(granted(&mut client, request).await.lock_id);
    }
    proxy.idle().await;

    refuse(node).await;
    for lock_id in &leases {
        assert_eq!(release(&mut client, lock_id).await, ReleaseOutcome::Released);
    }
    proxy.wait_for_log("server rejects writes").await;
    assert_eq!(node.keys().len(), 3);

    proxy.process.signal(nix::sys::signal::Signal::SIGSTOP);
    recover(node);
    until("a write", || async { (node.cli(&["SET", "lock:a", "later"]) == "OK").then_some(()) })
        .await;
    proxy.process.signal(nix::sys::signal::Signal::SIGCONT);

    until("the repeats", || async { (node.keys().len() <= 1).then_some(()) }).await;
    proxy.idle().await;
    assert_eq!(node.cli(&["GET", "lock:a"]), "later");
}

#[tokio::test]
async fn a_release_is_repeated_after_a_failed_snapshot() {
    // A snapshot cannot replace a directory.
    let snapshot = |node: &Redis| node.directory().join("dump.rdb");
    let refuse = async |node: &Redis| {
        std::fs::create_dir(snapshot(node)).unwrap();
        node.cli(&["CONFIG", "SET", "save", "3600 1"]);
        node.cli(&["BGSAVE"]);
        until("MISCONF", || async { (node.info("rdb_last_bgsave_status") == "err").then_some(()) })
            .await;
    };
    let recover = |node: &Redis| {
        std::fs::remove_dir(snapshot(node)).unwrap();
        node.cli(&["BGSAVE"]);
    };
    assert_releases_are_repeated(refuse, recover).await;
}

#[tokio::test]
async fn a_release_is_repeated_after_a_lack_of_replicas() {
    let require = |node: &Redis, replicas: &str| {
        node.cli(&["CONFIG", "SET", "min-replicas-to-write", replicas]);
    };
    assert_releases_are_repeated(async |node| require(node, "1"), |node| require(node, "0")).await;
}
