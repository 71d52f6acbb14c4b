//! A majority's clock step, whose wait only `resume` on one node shortens
//! (`docs/design/protocol/membership.md`, "Clock steps").

use std::time::Duration;

use redlockd_engine::lease::Ttl;
use redlockd_engine::nodes::node_identity::DataLossPolicy::{self, Resume, Wait};

use super::scenario;
use crate::faults::Fault;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};

const STEP: Duration = Duration::from_secs(10);
const MAX_TTL_MS: u64 = 30_000;
const EXPIRED_TTL_MS: u64 = 9_000;
const SURVIVING_TTL_MS: u64 = 16_000;

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    let mut scenarios = vec![
        scenario("step of the only clock under resume", 1, 2, |stage| boxed(step(stage, Resume))),
        scenario("step of the only clock under wait", 1, 2, |stage| boxed(step(stage, Wait))),
        scenario("step of two clocks under resume", 3, 2, |stage| boxed(step(stage, Resume))),
        scenario("step beyond max_ttl", 1, 1, |stage| boxed(step_beyond_max_ttl(stage))),
        scenario("two clock steps", 1, 2, |stage| boxed(repeated_extension(stage))),
        scenario("step during a long hold", 1, 1, |stage| boxed(extended_hold(stage))),
    ];
    for scenario in &mut scenarios {
        scenario.size.max_ttl = Ttl::from_millis(MAX_TTL_MS, Ttl::LONGEST).unwrap();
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

/// No lease outlasts `max_ttl`, so a longer wait would protect nothing.
async fn step_beyond_max_ttl(stage: ScenarioDriver) {
    stage.require("a lease before the step", is_granted(&stage, "job", 0, MAX_TTL_MS).await);
    let by = Duration::from_secs(3_600);
    Fault::ClockStep { site: 0, by, back: false }.inject(&stage.world).await;

    stage.wait(MAX_TTL_MS - 1_000).await;
    stage.require("no grant during the lease", !is_granted(&stage, "job", 0, 1_000).await);
    stage.wait(6_000).await;
    stage.require("a grant after max_ttl", is_granted(&stage, "job", 0, 1_000).await);
}

/// A second step repeats the first extension. A crashed holder's lock must not grow with that.
async fn repeated_extension(stage: ScenarioDriver) {
    stage.require("a lease before the step", is_granted(&stage, "job", 0, MAX_TTL_MS).await);
    step_majority(&stage, false).await;
    stage.wait(2_000).await;
    step_majority(&stage, false).await;

    // The server's clock can be slow.
    let longest = Duration::from_millis(MAX_TTL_MS + 1_000);
    let is_capped = || {
        let limit = stage.world.shared.now() + longest;
        stage.copies(0)[0].as_ref().is_some_and(|(_, expiry)| *expiry <= limit)
    };
    stage.throughout(5_000, "a lock with at most max_ttl left", is_capped).await;
}

/// The step leaves a hold with less than `max_ttl`, but its extension must exceed that limit.
async fn extended_hold(stage: ScenarioDriver) {
    let hold_for = Duration::from_millis(MAX_TTL_MS + 8_000);
    let ends = stage.world.shared.now() + hold_for;
    let Some(id) = stage.long_hold(0, &[], hold_for).await else { return };

    step_majority(&stage, false).await;
    stage.wait(4_000).await;
    stage.require("the whole hold", stage.world.proxy(0).kept_until(&id) >= ends);
}
