//! Reloads, silent addresses and swapped DNS records (`docs/design/protocol/identity.md`).

use std::time::Duration;

use redlockd_engine::nodes::node_identity::DataLossPolicy::{self, Resume, Wait};
use redlockd_redis::node::operation::Function;

use super::{HEAL_TIMEOUT, scenario};
use crate::availability::require_all_votes;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};
use crate::world::net::OpFilter;

/// The spare server of a cluster with one node.
const SPARE: usize = 2;

/// The spare servers of a cluster with three nodes, by node.
const SPARES: [usize; 3] = [4, 5, 6];

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("rejected file and a pause", 1, 1, |stage| boxed(rejected_file(stage))),
        scenario("reload after a failover", 1, 1, |stage| boxed(reload_after_failover(stage))),
        scenario("reload to superseded servers", 3, 2, |stage| boxed(reload_to_superseded(stage))),
        scenario("reload beside a wrong DNS answer", 3, 2, |stage| {
            boxed(reload_beside_wrong_answer(stage))
        }),
        scenario("silent address under resume", 1, 2, |stage| boxed(silence_under_resume(stage))),
        scenario("silent address under wait", 1, 2, |stage| boxed(silence_under_wait(stage))),
        scenario("swapped records after a bootstrap", 3, 1, |stage| boxed(swap_records(stage))),
        scenario("swapped records after ten minutes", 3, 1, |stage| {
            boxed(swap_records_late(stage))
        }),
        scenario("swapped records at one proxy", 3, 2, |stage| boxed(swap_records_in_use(stage))),
        scenario("swapped records after a recovery", 3, 1, |stage| boxed(rename_servers(stage))),
        scenario("restored anonymous server", 1, 1, |stage| {
            boxed(restored_anonymous_server(stage))
        }),
    ]
}

fn promote_spare(stage: &ScenarioDriver) {
    let data = stage.world.shared.state().sites[0].server.snapshot();
    stage.world.promote_replica(0, data);
}

/// Returns whether proxy 0 accepts a file with the spare server.
async fn reload(stage: &ScenarioDriver, is_retry: bool) -> bool {
    stage.world.proxy(0).reload(stage.world.clone(), vec![SPARE], is_retry).await
}

async fn rejected_file(stage: ScenarioDriver) {
    stage.set_policy(Resume).await;
    promote_spare(&stage);
    stage.require("a rejection while the old server runs", !reload(&stage, false).await);

    stage.pause_server(0);
    stage.require("a rejection of the retry", !reload(&stage, true).await);
    stage.require("the operator's reload", reload(&stage, false).await);
}

async fn reload_after_failover(stage: ScenarioDriver) {
    let shared = &stage.world.shared;
    promote_spare(&stage);
    stage.world.stop_server(0);

    shared.state().sites[0].replication.follows = Some("a third server".into());
    stage.require("a rejection beside a third server", !reload(&stage, true).await);

    let replid = shared.state().sites[SPARE].server.probe().replication.replid;
    shared.state().sites[0].replication.follows = Some(replid);
    stage.require("the switch to the new primary", reload(&stage, true).await);
}

/// Cuts proxy 0 off from the majority at `sites`, so that a reload cannot lose it a quorum.
async fn lose_quorum(stage: &ScenarioDriver, sites: &[usize]) {
    stage.delay_requests(0, sites, 60_000);
    let has_no_quorum = || stage.world.proxy(0).router.weakest().voting() < 2;
    stage.eventually("the loss of the quorum", has_no_quorum).await;
}

/// Replaces two servers, which keep running, and then gives proxy 0 a file that lists them again.
async fn reload_to_superseded(stage: ScenarioDriver) {
    let world = &stage.world;
    stage.wait_for_cluster_id(0).await;
    for node in [1, 2] {
        (0..2).for_each(|proxy| world.repoint_hostname(proxy, node));
        require_all_votes(world, 0..2, HEAL_TIMEOUT).await;
    }

    // The file reaches the old servers through the hostnames of the spares.
    [1, 2].into_iter().for_each(|node| world.point_hostname(0, SPARES[node], node));
    require_all_votes(world, 0..2, HEAL_TIMEOUT).await;
    stage.wait(2_000).await;
    lose_quorum(&stage, &SPARES[1..]).await;

    let reload = world.proxy(0).reload(world.clone(), vec![0, SPARES[1], SPARES[2]], false);
    stage.require("a rejection of the superseded servers", !reload.await);
}

/// Gives proxy 0 a file with three empty servers, one of which it already reaches by mistake.
async fn reload_beside_wrong_answer(stage: ScenarioDriver) {
    let world = &stage.world;
    stage.wait_for_cluster_id(0).await;
    stage.wait(2_000).await;
    lose_quorum(&stage, &[1, 2]).await;

    world.repoint_hostname(0, 0);
    stage.wait(2_000).await;

    let reload = world.proxy(0).reload(world.clone(), vec![0, SPARES[1], SPARES[2]], false);
    stage.require("a rejection of the empty servers", !reload.await);
}

/// Replaces the server and proxy 1, which creates a new cluster ID before proxy 0 follows the DNS.
async fn lose_machine(stage: &ScenarioDriver, policy: DataLossPolicy) {
    stage.set_policy(policy).await;
    stage.world.silence_server(0);
    stage.world.repoint_hostname(1, 0);
    stage.restart_proxy(1);

    stage.wait_for_cluster_id(1).await;
    stage.world.repoint_hostname(0, 0);
}

async fn silence_under_resume(stage: ScenarioDriver) {
    lose_machine(&stage, Resume).await;
    stage.throughout(10_000, "a refusal after a short silence", || !stage.all_vote(0)).await;
    stage.eventually("the new server's vote", || stage.all_vote(0)).await;
}

async fn silence_under_wait(stage: ScenarioDriver) {
    lose_machine(&stage, Wait).await;
    stage.throughout(30_000, "a refusal", || !stage.all_vote(0)).await;
}

/// Swaps two DNS answers of proxy 0 for longer than a rename takes. No server may recover.
async fn swap_records(stage: ScenarioDriver) {
    let incarnations =
        || [0, 1].map(|site| stage.world.record_at(site).map(|it| (it.id, it.run_id)));
    let before = incarnations();

    stage.world.point_hostname(0, 0, 1);
    stage.world.point_hostname(0, 1, 0);
    stage.throughout(15_000, "intact servers", || incarnations() == before).await;

    stage.world.point_hostname(0, 0, 0);
    stage.world.point_hostname(0, 1, 1);
    stage.eventually("all votes", || stage.all_vote(0)).await;
}

/// Lets two servers get their names from a recovery, so that they can be renamed.
async fn recover_two_servers(stage: &ScenarioDriver) {
    stage.restart_empty(0).await;
    stage.restart_empty(1).await;
    stage.wait_for_voters(0, 3).await;
    stage.wait(2_000).await;
}

async fn swap_records_late(stage: ScenarioDriver) {
    recover_two_servers(&stage).await;
    // The pause saves the processor time of the probes.
    stage.world.proxy(0).pause(Duration::from_secs(610));
    stage.wait(615_000).await;
    swap_records(stage).await;
}

async fn swap_records_in_use(stage: ScenarioDriver) {
    recover_two_servers(&stage).await;
    swap_records(stage).await;
}

/// Swaps two DNS answers for good. The first server to be renamed is the other node's previous one.
async fn rename_servers(stage: ScenarioDriver) {
    let is_rename: OpFilter = |op| {
        op.arguments_of(Function::UpdateIdentity).is_some_and(|all| all.contains(&"rename".into()))
    };
    recover_two_servers(&stage).await;
    let first_name = stage.identity_at(0).node;

    stage.drop_requests(0, &[0], Some(is_rename));
    stage.world.point_hostname(0, 0, 1);
    stage.world.point_hostname(0, 1, 0);
    stage.eventually("the first rename", || stage.identity_at(1).node == first_name).await;

    stage.wait(2_000).await;
    stage.drop_requests(0, &[0], None);
    require_all_votes(&stage.world, 0..1, HEAL_TIMEOUT).await;
}

/// Restores a snapshot with an earlier incarnation, which no new `run_id` reveals.
async fn restored_anonymous_server(stage: ScenarioDriver) {
    let world = &stage.world;
    stage.set_policy(Resume).await;
    world.shared.state().sites[0].server.is_anonymous = true;
    stage.restart_empty(0).await;
    stage.wait_for_voters(0, 1).await;

    let snapshot = world.shared.state().sites[0].server.snapshot();
    world.delete_keys(0, "");
    stage.wait(3_000).await;

    world.shared.state().sites[0].server.restore(snapshot);
    stage.wait(3_000).await;
    stage.require("the restored server's vote", stage.all_vote(0));
}
