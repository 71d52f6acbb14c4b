//! The nodes that are opaque, and therefore take their tokens from the clock
//! (`docs/design/protocol/membership.md`).

use redlockd_engine::nodes::node_identity::DataLossPolicy::Resume;

use super::scenario;
use crate::availability::Job;
use crate::fake_redis::Server;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("tokens of an anonymous server", 1, 1, |stage| boxed(anonymous_server(stage))),
        scenario("tokens of three nodes without a replication ID", 3, 1, |stage| {
            boxed(several_nodes(stage))
        }),
    ]
}

async fn replace_servers(stage: &ScenarioDriver, configure: fn(&mut Server)) {
    stage.set_policy(Resume).await;
    for site in 0..stage.world.size.nodes {
        configure(&mut stage.world.shared.state().sites[site].server);
        stage.restart_empty(site).await;
    }
    stage.wait_for_voters(0, stage.world.size.nodes).await;
}

async fn take_token(stage: &ScenarioDriver) -> u64 {
    let Job { client, held } = Job::start(&stage.world, 0, "job").await;
    client.release(&held).await;
    stage.world.shared.state().history.leases[held.granted.lease].token.expect("a token")
}

/// Restores older counters unnoticed. The oracle requires a higher token afterwards.
async fn anonymous_server(stage: ScenarioDriver) {
    replace_servers(&stage, |server| server.is_anonymous = true).await;
    let snapshot = stage.world.shared.state().sites[0].server.snapshot();
    take_token(&stage).await;

    stage.world.shared.state().sites[0].server.restore(snapshot);
    take_token(&stage).await;
}

/// Tokens from several clocks would never agree, so every grant would need a second round.
async fn several_nodes(stage: ScenarioDriver) {
    replace_servers(&stage, |server| server.hides_replid = true).await;
    // The counters have restarted from the latest clock, which is up to 5 s ahead.
    stage.wait(6_000).await;
    let first = take_token(&stage).await;

    stage.wait(3_000).await;
    stage.require("a token that ignores the time", take_token(&stage).await < first + 2_000_000);
}
