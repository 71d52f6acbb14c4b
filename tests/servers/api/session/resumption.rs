//! Tests that sessions check their leases when nodes resume after a data loss.

use nix::sys::signal::Signal;
use redlockd::proto::{AcquireRequest, SessionLossReason};

use super::client::RawSession;
use crate::support::*;

/// A TTL whose first regular renewal is due only after `TEST_TIMEOUT`.
const TTL_MS: u64 = 300_000;

/// Starts empty nodes, which need no bootstrap under the `resume` policy.
fn start_cluster(nodes: usize) -> Cluster {
    Deployment::nodes(nodes).patient().flags(&RESUME).flags(&["--threads", "2"]).without_bootstrap()
}

#[tokio::test]
async fn a_resumption_ends_only_the_leases_whose_keys_are_lost() {
    for count in [1, 3, 5] {
        let mut cluster = start_cluster(count);
        let proxy = cluster.proxy().start().await;
        let mut session = RawSession::open(&proxy).await;

        let (saved, _) = session.take("saved", TTL_MS).await;
        proxy.idle().await;
        for node in &cluster.nodes {
            node.cli(&["SAVE"]);
        }
        let (unsaved, _) = session.take("unsaved", TTL_MS).await;

        cluster.nodes.iter_mut().for_each(Redis::kill);
        cluster.nodes.iter_mut().for_each(Redis::restart);
        assert_eq!(session.lost(unsaved.lease).await.reason(), SessionLossReason::NotHeld);
        session.renewed(saved.lease).await;

        proxy.wait_for_all_nodes().await;
        assert!(is_held(&mut proxy.client().await, &saved.lock_id).await, "{count} nodes");
        assert_eq!(proxy.metric("redlock_session_leases").await, 1.0, "{count} nodes");
    }
}

#[tokio::test]
async fn an_ended_quarantine_is_checked_like_a_resumption() {
    let Deployment { mut cluster, proxy } =
        Deployment::nodes(3).patient().flags(&["--threads", "2"]).start().await;
    let mut session = RawSession::open(&proxy).await;
    let (held, _) = session.take("job", TTL_MS).await;

    cluster.nodes.iter_mut().for_each(Redis::kill);
    cluster.nodes.iter_mut().for_each(Redis::restart_empty);
    follow_quarantine_advice(&proxy, "other").await;
    assert_eq!(session.lost(held.lease).await.reason(), SessionLossReason::NotHeld);
}

#[tokio::test]
async fn a_proxy_that_missed_the_recovery_reports_the_loss() {
    let cluster = start_cluster(1);
    let paused = cluster.proxy().start().await;
    let other = cluster.proxy().start().await;
    let mut session = RawSession::open(&paused).await;
    let (held, _) = session.take("job", TTL_MS).await;

    paused.process.signal(Signal::SIGSTOP);
    cluster.nodes[0].cli(&["FLUSHALL"]);
    let request = AcquireRequest { wait: seconds(60), ..request_for("job") };
    granted(&mut other.client().await, request).await;
    paused.process.signal(Signal::SIGCONT);

    assert_eq!(session.lost(held.lease).await.reason(), SessionLossReason::NotHeld);
}
