//! Leases that lack a node while rivals keep trying their lock (`docs/design/protocol/leases.md`,
//! "Attempts beside a partial lease").

use futures::future::join_all;
use redlockd_engine::membership::FencingCounterKind::{Designated, Quorum};

use crate::partial::ttl;
use crate::scripted::{LONG_TTL_MS, SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::WorldConfig;

const RIVALS: usize = 8;
const ATTEMPTS_PER_RIVAL: usize = 30;

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, nodes, counter| ScriptedScenario {
        name,
        size: WorldConfig { nodes, counter, ..SIZE },
        script: |stage| boxed(repair_beside_rivals(stage)),
    };

    vec![
        scenario("repair beside rivals on three nodes", 3, Designated),
        scenario("repair beside rivals on five nodes", 5, Quorum),
    ]
}

async fn repair_beside_rivals(stage: ScenarioDriver) {
    let nodes = stage.world.size.nodes;
    let minority = Vec::from_iter(nodes / 2 + 1..nodes);
    let request = stage.request("the holder", "orders/42", LONG_TTL_MS);
    let Some(id) = stage.without(0, &minority, stage.hold(0, &request)).await else { return };
    let renew = async || {
        let renewal = stage.world.proxy(0).renew(&id, ttl(LONG_TTL_MS)).await;
        renewal.is_ok_and(|lease| lease.held)
    };

    let rivals = (0..RIVALS).map(async |number| {
        for _ in 0..ATTEMPTS_PER_RIVAL {
            stage.try_acquire(&format!("rival {number}"), 1, LONG_TTL_MS).await;
        }
    });
    let holder = async {
        stage.wait(40).await;
        stage.require("a renewal beside the rivals", renew().await);
    };
    tokio::join!(join_all(rivals), holder);

    stage.pause_server(0);
    stage.require("a renewal without the first node", renew().await);
}
