//! Pauses that exceed the node timeout (`docs/design/protocol/leases.md`, "Late replies").

use std::time::Duration;

use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::FencingCounterKind;

use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;

const NODE_TIMEOUT_MS: u64 = 1_000;
const TTL_MS: u64 = 10_000;

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, nodes| ScriptedScenario {
        name,
        size: WorldConfig {
            nodes,
            proxies: 1,
            node_timeout: Duration::from_millis(NODE_TIMEOUT_MS),
            max_ttl: Ttl::from_millis(TTL_MS, Ttl::LONGEST).unwrap(),
            counter: FencingCounterKind::Quorum,
            established: false,
            ..SIZE
        },
        script: |stage| boxed(majority_pauses(stage)),
    };

    vec![
        scenario("pause of the only node", 1),
        scenario("pause of two nodes of three", 3),
        scenario("pause of three nodes of five", 5),
    ]
}

async fn majority_pauses(stage: ScenarioDriver) {
    let nodes = stage.world.size.nodes;
    stage.wait_for_voters(0, nodes).await;

    let majority: Vec<usize> = (0..=nodes / 2).collect();
    stage.delay_requests(0, &majority, 3 * NODE_TIMEOUT_MS);
    let grant = stage.try_acquire("the caller", 0, TTL_MS).await;

    stage.require("a grant at the first attempt", grant.is_some());
}
