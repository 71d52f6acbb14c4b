//! Repeats the checks for undetectable data loss on servers that were unreachable at the start.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::membership::preflight::{REPLICATION_ID, UNFENCED_PRIMARY};
use redlockd_redis::node::link::operation_queue::Reachability;

use super::group::{GroupReport, ServerDetails};
use super::{prevents_start, refuse_unsafe};
use crate::config::ProxyConfig;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The findings against which a running proxy has no protection. It takes the vote from a server
/// with any other unsafe finding, such as a replica during a failover.
const FATAL_FINDINGS: [&str; 3] = [REPLICATION_ID, UNFENCED_PRIMARY, "eviction"];

/// The node groups in which no quorum has responded to the preflight checks, each with its index.
pub(in crate::commands) struct UncheckedGroups(pub(super) Vec<(usize, ProxyConfig)>);

impl UncheckedGroups {
    /// Checks each group once `router` reaches a quorum of it. `Err` is the refusal that would have
    /// prevented the start.
    pub(in crate::commands) async fn check(
        self,
        router: Arc<NodeGroupRouter>,
    ) -> Result<(), String> {
        let checks = self.0.iter().map(|(index, config)| check_group(&router, *index, config));
        try_join_all(Vec::from_iter(checks)).await.map(drop)
    }
}

async fn check_group(
    router: &NodeGroupRouter,
    index: usize,
    config: &ProxyConfig,
) -> Result<(), String> {
    let reachable = loop {
        if let Some(reachable) = reachable_quorum(router, index) {
            break reachable;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    // The proxy reports unusable TLS files itself.
    let Ok(mut report) = GroupReport::inspect(config, &mut ServerDetails::default()).await else {
        return Ok(());
    };
    // A reload may have replaced the servers of `config`.
    report.findings.retain(|finding| {
        FATAL_FINDINGS.contains(&finding.name)
            && prevents_start(finding, config)
            && reachable.contains(&finding.node)
    });
    refuse_unsafe(config, &report.findings, false)
}

/// Returns the addresses of the group's reachable nodes, or `None` if they are no quorum.
fn reachable_quorum(router: &NodeGroupRouter, index: usize) -> Option<Vec<Arc<str>>> {
    let group = router.iter().nth(index)?;
    let nodes =
        group.nodes().into_iter().filter(|node| node.status.reachability == Reachability::Up);
    let addresses = Vec::from_iter(nodes.map(|node| node.address));
    group.quorum().reached(addresses.len()).then_some(addresses)
}
