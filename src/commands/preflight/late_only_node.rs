//! Repeats the check `unfenced-primary` for a group's only node that was unreachable at the start.
//!
//! No probe repeats that check, because it prevents only the first use of a node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use redlockd_cluster::groups::{NodeGroup, NodeGroupRouter};
use redlockd_engine::membership::preflight::{self, Check};
use redlockd_redis::node::link::operation_queue::Reachability;

use super::facts::{InspectedGroup, ServerDetails};
use super::refusal::refuse_unsafe;
use crate::config::ProxyConfig;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The node groups whose only node has not responded to the preflight checks, each with its index.
pub(in crate::commands) struct UncheckedGroups(pub(super) Vec<(usize, ProxyConfig)>);

impl UncheckedGroups {
    /// Checks each group once `router` reaches its node. `Err` is the refusal that would have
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
    let address = loop {
        if let Some(address) = router.iter().nth(index).and_then(reachable_node) {
            break address;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    // The proxy reports unusable TLS files itself.
    let Ok(group) = InspectedGroup::inspect(config, &mut ServerDetails::default()).await else {
        return Ok(());
    };
    let findings = preflight::findings(&group.facts, &[&group.facts]);

    // A reload may have replaced the server of `config`.
    let unfenced =
        findings.iter().filter(|it| it.check == Check::UnfencedPrimary && it.node == address);
    refuse_unsafe(unfenced, false)
}

fn reachable_node(group: &NodeGroup) -> Option<Arc<str>> {
    let mut nodes = group.nodes().into_iter();
    nodes.find(|node| node.status.reachability == Reachability::Up).map(|node| node.address)
}
