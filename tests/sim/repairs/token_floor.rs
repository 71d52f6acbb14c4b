//! Two recoveries of a majority, of which only the first reads a clock that is ahead
//! (`docs/design/protocol/tokens.md`, "Restoring counters after data loss").

use redlockd_engine::nodes::node_identity::DataLossPolicy::{self, Resume, Wait};

use super::scenario;
use crate::availability::Job;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};

/// The node whose clock is ahead.
const AHEAD: usize = 2;

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("two recoveries under wait", 3, 1, |stage| boxed(two_recoveries(stage, Wait))),
        scenario("two recoveries under resume", 3, 1, |stage| boxed(two_recoveries(stage, Resume))),
        scenario("uninformed recovery under wait", 3, 1, |stage| boxed(new_proxy(stage, Wait))),
        scenario("uninformed recovery under resume", 3, 1, |stage| boxed(new_proxy(stage, Resume))),
        scenario("resumption beside a stopped node", 3, 1, |stage| boxed(stopped_node(stage))),
    ]
}

/// Erases two nodes, and returns the token of the next grant.
async fn lose_majority(stage: &ScenarioDriver) -> u64 {
    stage.restart_empty(0).await;
    stage.restart_empty(1).await;

    let Job { client, held } = Job::start(&stage.world, 0, "job").await;
    client.release(&held).await;
    stage.world.shared.state().history.leases[held.granted.lease].token.expect("a token")
}

/// Restarts [`AHEAD`] with a clock that is one minute ahead.
async fn advance_clock(stage: &ScenarioDriver) {
    stage.world.shared.state().sites[AHEAD].clock.offset_us += 60_000_000;
    stage.restart_empty(AHEAD).await;
    stage.wait_for_voters(0, 3).await;
}

/// Returns a token from the clock of [`AHEAD`], and stops that node.
async fn take_early_token(stage: &ScenarioDriver, policy: DataLossPolicy) -> u64 {
    stage.set_policy(policy).await;
    advance_clock(stage).await;

    let token = lose_majority(stage).await;
    stage.world.stop_server(AHEAD);
    // A resumption uses each clock reading for 10 seconds.
    stage.wait(11_000).await;
    token
}

async fn two_recoveries(stage: ScenarioDriver, policy: DataLossPolicy) {
    let first = take_early_token(&stage, policy).await;
    stage.require("a higher token", lose_majority(&stage).await > first);
}

/// Shows the documented limit, which the oracle must excuse.
async fn new_proxy(stage: ScenarioDriver, policy: DataLossPolicy) {
    let first = take_early_token(&stage, policy).await;
    stage.restart_proxy(0);
    stage.require("a token from the other clocks", lose_majority(&stage).await < first);
}

/// Another proxy can have resumed from the clock of [`AHEAD`] just before that node stopped.
async fn stopped_node(stage: ScenarioDriver) {
    stage.set_policy(Resume).await;
    advance_clock(&stage).await;
    let now = stage.world.shared.now();
    let clock_us = stage.world.shared.state().sites[AHEAD].wall_clock(now).micros;

    stage.world.stop_server(AHEAD);
    stage.wait(1_000).await;
    stage.require("a token above the stopped node's clock", lose_majority(&stage).await > clock_us);
}
