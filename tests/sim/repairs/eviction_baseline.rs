//! The eviction baseline of a server that was a cache before the first start.

use redlockd_cluster::node::reserved_keys::RECORD_KEY;
use redlockd_cluster::node::wire::resp::RespValue;

use super::scenario;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};
use crate::world::proxy::Proxy;

const EVICTION_CHECK: &str = include_str!("../../../lua/eviction.lua");

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![scenario("evictions before the first start", 1, 1, |stage| boxed(former_cache(stage)))]
}

/// Runs the eviction check, which simulated connections omit. Returns whether it found a loss.
fn finds_data_loss(stage: &ScenarioDriver) -> bool {
    let script = format!(
        "local KEYS = {{'{RECORD_KEY}', 'redlockd:evictions', 'redlockd:evictions:statistics', \
         'redlockd:identity'}}\n{EVICTION_CHECK}"
    );
    let now = stage.world.shared.now();
    let host = &mut stage.world.shared.state().sites[0];
    let clock = host.wall_clock(now);
    let run_id = host.server.probe().run_id;

    match host.server.eval(clock, &script, &[run_id.as_bytes(), b"0"]) {
        Ok(RespValue::List(reply)) => reply[1] == RespValue::Integer(1),
        other => panic!("the eviction check failed: {other:?}"),
    }
}

async fn former_cache(stage: ScenarioDriver) {
    let world = &stage.world;
    world.proxy(0).kill();
    stage.restart_empty(0).await;
    world.shared.state().sites[0].server.set_evicted_keys(5);

    world.install_proxy(Proxy::start(world, 0, true));
    stage.wait_for_voters(0, 1).await;
    stage.require("no loss from earlier evictions", !finds_data_loss(&stage));

    world.shared.state().sites[0].server.set_evicted_keys(6);
    stage.require("a loss from a later eviction", finds_data_loss(&stage));
}
