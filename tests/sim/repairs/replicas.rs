//! Primaries that lose their replicas (`docs/design/protocol/recovery.md`, "Stopping old
//! primaries").

use std::time::Duration;

use super::{MAX_TTL_MS, scenario};
use crate::availability::Job;
use crate::partial::ttl;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};

/// A time that outlasts the failover margin and the quarantine.
const PARTITION_MS: u64 = 15_000;

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("old primary of the only node", 1, 2, |stage| boxed(old_primaries(stage, 1))),
        scenario("old primaries of a majority", 3, 2, |stage| boxed(old_primaries(stage, 2))),
        scenario("replica maintenance", 1, 2, |stage| boxed(replica_maintenance(stage))),
        scenario("failover beside a standby", 2, 2, |stage| boxed(failover_beside_standby(stage))),
        scenario("wrong server beside a standby", 2, 2, |stage| boxed(unreachable_standby(stage))),
    ]
}

fn set_replica_connected(stage: &ScenarioDriver, is_connected: bool) {
    stage.world.shared.state().sites[0].server.replica.is_connected = is_connected;
}

/// Renews the job's lease for `ms`. Returns whether it has stayed valid.
async fn keep(stage: &ScenarioDriver, job: &mut Job, ms: u64) -> bool {
    let until = stage.world.shared.now() + Duration::from_millis(ms);
    while stage.world.shared.now() < until && job.client.may_use(&job.held) {
        job.client.renew(&mut job.held, ttl(MAX_TTL_MS)).await;
        stage.wait(MAX_TTL_MS / 4).await;
    }
    job.client.may_use(&job.held)
}

/// Requests the job's lock at proxy 1 for `ms`. Returns whether it was granted. The oracle rejects
/// a grant while the first lease is valid.
async fn compete(stage: &ScenarioDriver, ms: u64) -> bool {
    let until = stage.world.shared.now() + Duration::from_millis(ms);
    while stage.world.shared.now() < until {
        if Job::try_start(&stage.world, 1, "job").await.is_some() {
            return true;
        }
        stage.wait(200).await;
    }
    false
}

/// Promotes the replicas of the first `replaced` nodes for proxy 1. Only proxy 0 reaches the rest.
async fn old_primaries(stage: ScenarioDriver, replaced: usize) {
    let world = &stage.world;
    world.attach_replicas().await;
    let data = Vec::from_iter(world.shared.state().sites.iter().map(|it| it.server.snapshot()));
    let mut job = Job::start(world, 0, "job").await;

    for (node, data) in data.into_iter().enumerate().take(replaced) {
        world.promote_replica(node, data);
        world.repoint_hostname(1, node);
    }
    stage.delay_requests(1, &Vec::from_iter(replaced..world.size.nodes), 2 * PARTITION_MS);

    let (is_kept, is_granted) =
        tokio::join!(biased; keep(&stage, &mut job, PARTITION_MS), compete(&stage, PARTITION_MS));

    let is_all = replaced == world.size.nodes;
    stage.require("a grant only if every node was replaced", is_granted == is_all);
    stage.require("the lease only if a node vouches", is_kept != is_all);
}

/// Restarts the replica, and then removes it. The other proxy receives the confirmation.
async fn replica_maintenance(stage: ScenarioDriver) {
    stage.world.attach_replicas().await;
    let mut job = Job::start(&stage.world, 0, "job").await;
    let groups = stage.world.proxy(1).router.clone();
    let confirm = async || groups.weakest().confirm_old_server_stopped(0).await.ok();
    stage.require("nothing to confirm beside a replica", confirm().await == Some(false));

    set_replica_connected(&stage, false);
    keep(&stage, &mut job, 1_000).await;
    set_replica_connected(&stage, true);
    stage.require("the lease after a restart", keep(&stage, &mut job, PARTITION_MS).await);

    set_replica_connected(&stage, false);
    stage.require("a confirmation", confirm().await == Some(true));
    stage.require("the lease after the removal", keep(&stage, &mut job, PARTITION_MS).await);
}

async fn make_second_node_a_standby(stage: &ScenarioDriver) {
    let groups = stage.world.proxy(0).router.clone();
    stage.require("a list of one", groups.weakest().set_nodes(&["n0".into()]).await.is_ok());
    stage.wait(PARTITION_MS).await;
}

/// Fails the only listed node over. The standby's in-use entry blocks the promoted server while
/// proxy 0 uses the old one.
async fn failover_beside_standby(stage: ScenarioDriver) {
    let world = &stage.world;
    make_second_node_a_standby(&stage).await;

    let data = world.shared.state().sites[0].server.snapshot();
    world.promote_replica(0, data);
    world.repoint_hostname(1, 0);
    stage.wait(5_000).await;
    world.repoint_hostname(0, 0);
    world.stop_server(0);
    stage.wait(PARTITION_MS).await;

    let groups = world.proxy(1).router.clone();
    let confirmed = groups.weakest().confirm_old_server_stopped(0).await;
    stage.require("a confirmation", confirmed.ok() == Some(true));
    stage.require("a grant after the confirmation", compete(&stage, PARTITION_MS).await);
}

/// Points proxy 1 at an empty server. Proxy 0 then loses the standby, so its in-use entry expires
/// although it still renews a lease on the only listed node.
async fn unreachable_standby(stage: ScenarioDriver) {
    const OUTAGE_MS: u64 = 4 * PARTITION_MS;
    make_second_node_a_standby(&stage).await;

    stage.world.point_hostname(1, 0, stage.world.add_server(0));
    stage.wait(PARTITION_MS).await;

    let mut job = Job::start(&stage.world, 0, "job").await;
    stage.delay_requests(0, &[1], OUTAGE_MS);
    let (is_kept, is_granted) =
        tokio::join!(biased; keep(&stage, &mut job, OUTAGE_MS), compete(&stage, OUTAGE_MS));
    stage.require("the lease, and no second grant", is_kept && !is_granted);
}
