//! Servers that become unsafe while leases are held (`docs/design/protocol/membership.md`,
//! "Unsafe servers").

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::HoldMode;

use super::{MAX_TTL_MS, scenario};
use crate::availability::Job;
use crate::fake_redis::EvictionPolicy::{self, AllKeys, NoEviction};
use crate::partial::ttl;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};
use crate::world::client::{Client, Outcome};

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("unsafe only node", 1, 1, |stage| boxed(unsafe_only_node(stage))),
        scenario("unsafe minority", 3, 1, |stage| boxed(unsafe_minority(stage))),
    ]
}

async fn enforce_all_checks(stage: &ScenarioDriver) {
    stage.world.shared.state().lifted_checks.clear();
    stage.restart_proxy(0);
    stage.wait_for_voters(0, stage.world.size.nodes).await;
}

fn set_eviction_policy(stage: &ScenarioDriver, site: usize, policy: EvictionPolicy) {
    stage.world.shared.state().sites[site].server.eviction_policy = policy;
}

async fn is_granted(stage: &ScenarioDriver, name: &str, mode: HoldMode, wait: Duration) -> bool {
    let client = Arc::new(Client::new(&stage.world, "newcomer", 0));
    let mut request = client.request(name, MAX_TTL_MS, wait);
    request.mode = mode;
    let outcome = client.acquire(0, &request, wait + Duration::from_secs(5), None).await;
    matches!(outcome, Outcome::Held(_))
}

async fn unsafe_only_node(stage: ScenarioDriver) {
    enforce_all_checks(&stage).await;
    let Job { client, mut held } = Job::start(&stage.world, 0, "job").await;

    let holder = async {
        set_eviction_policy(&stage, 0, AllKeys);
        for _ in 0..8 {
            stage.wait(MAX_TTL_MS / 4).await;
            stage.require("a valid lease", client.may_use(&held));
            client.renew(&mut held, ttl(MAX_TTL_MS)).await;
        }
        client.release(&held).await;
    };
    let waiter = is_granted(&stage, "job", HoldMode::Exclusive, Duration::from_secs(6));
    let ((), is_handed_over) = tokio::join!(biased; holder, waiter);
    stage.require("no handover", !is_handed_over);

    for mode in [HoldMode::Exclusive, HoldMode::Shared] {
        stage.require("no new lease", !is_granted(&stage, "new", mode, Duration::ZERO).await);
    }

    set_eviction_policy(&stage, 0, NoEviction);
    stage.wait_for_voters(0, 1).await;
    let is_free = is_granted(&stage, "job", HoldMode::Exclusive, Duration::ZERO).await;
    stage.require("a lease on the safe server", is_free);
}

async fn unsafe_minority(stage: ScenarioDriver) {
    enforce_all_checks(&stage).await;
    for (site, name, expected) in [(0, "one unsafe node", true), (1, "two unsafe nodes", false)] {
        set_eviction_policy(&stage, site, AllKeys);
        stage.wait(2_000).await;
        let is_granted = is_granted(&stage, name, HoldMode::Exclusive, Duration::ZERO).await;
        stage.require(name, is_granted == expected);
    }
}
