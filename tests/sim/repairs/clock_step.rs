//! A majority's clock step, whose wait only `resume` on one node shortens
//! (`docs/design/protocol/membership.md`, "Clock steps").

use std::time::Duration;

use redlockd_engine::lease::Ttl;
use redlockd_engine::nodes::node_identity::DataLossPolicy::{self, Resume, Wait};

use super::scenario;
use crate::faults::Fault;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};

const STEP: Duration = Duration::from_secs(10);
const EXPIRED_TTL_MS: u64 = 9_000;
const SURVIVING_TTL_MS: u64 = 16_000;

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    let mut scenarios = vec![
        scenario("step of the only clock under resume", 1, 2, |stage| boxed(step(stage, Resume))),
        scenario("step of the only clock under wait", 1, 2, |stage| boxed(step(stage, Wait))),
        scenario("step of two clocks under resume", 3, 2, |stage| boxed(step(stage, Resume))),
    ];
    for scenario in &mut scenarios {
        scenario.size.max_ttl = Ttl::from_millis(30_000, Ttl::LONGEST).unwrap();
    }
    scenarios
}

async fn step_majority(stage: &ScenarioDriver, back: bool) {
    for site in 0..=stage.world.size.nodes / 2 {
        Fault::ClockStep { site, by: STEP, back }.inject(&stage.world).await;
    }
}

/// Returns whether a new client gets the lock `name`, which it then keeps until it expires.
async fn is_granted(stage: &ScenarioDriver, name: &str, proxy: usize, ttl_ms: u64) -> bool {
    let who = format!("client of proxy {proxy}");
    stage.spawn_acquire_named(name, &who, proxy, ttl_ms).await.unwrap().is_some()
}

async fn step(stage: ScenarioDriver, policy: DataLossPolicy) {
    let nodes = stage.world.size.nodes;
    stage.wait_for_voters(0, nodes).await;
    stage.set_policy(policy).await;
    stage.wait(2_000).await;
    for (name, ttl_ms) in [("expired", EXPIRED_TTL_MS), ("surviving", SURVIVING_TTL_MS)] {
        stage.require("a lease before the step", is_granted(&stage, name, 0, ttl_ms).await);
    }

    step_majority(&stage, false).await;
    stage.wait(4_000).await;
    // In the other cases, the oracle rejects a grant.
    let has_resumed = is_granted(&stage, "expired", 1, 1_000).await;
    if nodes > 1 || policy == Wait {
        return;
    }
    stage.require("a grant soon after the step", has_resumed);

    // The other key would have expired by now if it had not been extended.
    stage.wait(3_000).await;
    stage.require("an extended lock", !is_granted(&stage, "surviving", 1, 1_000).await);

    // The oracle requires a higher token even after a correction of the clock and a data loss.
    stage.wait(SURVIVING_TTL_MS - 7_000).await;
    step_majority(&stage, true).await;
    stage.restart_empty(0).await;
    stage.wait_for_voters(1, 1).await;
    stage.require("a grant after the restart", is_granted(&stage, "expired", 1, 1_000).await);
}
