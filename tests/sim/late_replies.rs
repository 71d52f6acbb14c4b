//! Pauses that exceed the node timeout (`docs/design/protocol/leases.md`, "Late replies").

use std::time::Duration;

use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::FencingCounterKind;

use crate::availability::require_all_votes;
use crate::partial::name;
use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;
use crate::world::net::NetworkRoute;

const NODE_TIMEOUT_MS: u64 = 1_000;
const TTL_MS: u64 = 10_000;

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, nodes, script| ScriptedScenario {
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
        script,
    };

    vec![
        scenario("pause of the only node", 1, |stage| boxed(majority_pauses(stage))),
        scenario("pause of two nodes of three", 3, |stage| boxed(majority_pauses(stage))),
        scenario("pause of three nodes of five", 5, |stage| boxed(majority_pauses(stage))),
        scenario("timely reply after three timeouts", 3, |stage| boxed(slow_distant_node(stage))),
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

/// Makes the overlapping calls to a distant node time out, for longer in each round. In some round,
/// the third timeout opens the circuit breaker while a timely call is already in flight.
async fn slow_distant_node(stage: ScenarioDriver) {
    const DISTANT: usize = 2;
    let timeout = Duration::from_millis(NODE_TIMEOUT_MS);
    let set_latency = |latency| {
        stage.world.shared.state().routes[0][DISTANT] = NetworkRoute::fixed(latency);
    };
    let usual_latency = Duration::from_millis(10);
    set_latency(usual_latency);
    stage.wait(3_000).await;

    let rounds = async {
        for tenths in 10..30 {
            set_latency(timeout * 55 / 100);
            stage.world.shared.sleep(timeout * tenths / 10).await;
            set_latency(usual_latency);

            stage.world.shared.sleep(2 * timeout).await;
            require_all_votes(&stage.world, 0..1, 5 * timeout).await;
        }
    };
    let reads = async {
        for number in 0..u32::MAX {
            let _ = stage.world.proxy(0).router.get(&name(&format!("job {number}"))).await;
            stage.world.shared.sleep(timeout * 3 / 10).await;
        }
    };

    tokio::select! {
        biased;
        () = rounds => {}
        () = reads => {}
    }
}
