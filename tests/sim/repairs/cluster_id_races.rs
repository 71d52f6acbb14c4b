//! A restarted proxy creates a cluster ID after a total data loss, while another proxy restores the
//! old one (`docs/design/protocol/identity.md`, "Following a new ID").
//!
//! The races last one round trip, so the scenarios write the old ID to the servers themselves.

use std::time::Duration;

use redlockd_engine::membership::MembershipView;
use redlockd_engine::nodes::node_identity::{ClusterId, NodeIdentity};

use super::{HEAL_TIMEOUT, IDENTITY_KEY, scenario};
use crate::availability::require_all_votes;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};
use crate::world::net::NetworkRoute;

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("new ID that loses its race", 3, 1, |stage| boxed(losing_id(stage))),
        scenario("old ID at an inherited address", 3, 2, |stage| boxed(inherited_address(stage))),
    ]
}

fn store_identity(stage: &ScenarioDriver, site: usize, identity: &NodeIdentity) {
    let server = &mut stage.world.shared.state().sites[site].server;
    server.put(IDENTITY_KEY, identity.to_string().as_bytes(), None);
}

/// Requires that every node votes at every proxy, and stores `id`.
async fn require_agreement(stage: &ScenarioDriver, id: Option<ClusterId>) {
    let is_stored = || (0..3).all(|site| stage.identity_at(site).cluster == id);
    stage.eventually("one cluster ID on all nodes", is_stored).await;
    require_all_votes(&stage.world, 0..stage.world.size.proxies, HEAL_TIMEOUT).await;
}

/// The proxy reads the old ID on two nodes before the first node has confirmed its new one.
async fn losing_id(stage: ScenarioDriver) {
    stage.wait_for_cluster_id(0).await;
    let old = [0, 1, 2].map(|site| stage.identity_at(site));

    // The loop below must see the write before its reply arrives.
    stage.world.shared.state().routes[0][0] = NetworkRoute::fixed(Duration::from_millis(20));
    stage.world.restart_all_empty();
    while stage.identity_at(0).cluster.is_none() {
        stage.wait(10).await;
    }
    stage.delay_replies(0, &[0], 3_000);
    stage.require("a new ID on the first node", stage.identity_at(0).cluster != old[0].cluster);

    [1, 2].into_iter().for_each(|site| store_identity(&stage, site, &old[site]));
    require_agreement(&stage, old[0].cluster).await;
}

/// Nodes 0 and 2 swap their addresses, and proxy 0 finds its old ID at the old address of node 0.
async fn inherited_address(stage: ScenarioDriver) {
    stage.wait_for_cluster_id(0).await;
    let old_id = stage.read_view(0, MembershipView::cluster_id);

    let partition_ends = stage.delay_requests(0, &[0, 1, 2], 20_000);
    stage.world.proxy(1).kill();
    for site in 0..3 {
        stage.restart_empty(site).await;
    }
    for proxy in 0..2 {
        stage.world.point_hostname(proxy, 0, 2);
        stage.world.point_hostname(proxy, 2, 0);
    }

    stage.restart_proxy(1);
    stage.wait_for_cluster_id(1).await;
    stage.require("a new ID during the partition", stage.world.shared.now() < partition_ends);

    let mut identity = stage.identity_at(0);
    let new_id = std::mem::replace(&mut identity.cluster, old_id);
    store_identity(&stage, 0, &identity);

    stage.wait_until_just_before(partition_ends).await;
    require_agreement(&stage, new_id).await;
}
