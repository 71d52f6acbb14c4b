//! Scripted scenarios in which an automatic repair must wait for evidence, and act once it has it.

mod addresses;
mod clock_step;
mod clock_tokens;
mod cluster_id_races;
mod eviction_baseline;
mod full_server;
mod replicas;
mod rollouts;
mod token_floor;
mod unsafe_servers;

use std::time::Duration;

use futures::future::BoxFuture;
use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::{FencingCounterKind, MembershipView};
use redlockd_engine::nodes::node_identity::{DataLossPolicy, NodeIdentity};

use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario};
use crate::world::WorldConfig;
use crate::world::proxy::Proxy;

const MAX_TTL_MS: u64 = 2_000;

/// The time within which every node must vote again. It covers a rename and a quarantine.
const HEAL_TIMEOUT: Duration = Duration::from_secs(45);

const IDENTITY_KEY: &str = "redlockd:identity";

type Script = fn(ScenarioDriver) -> BoxFuture<'static, ()>;

pub fn scenarios() -> Vec<ScriptedScenario> {
    [
        rollouts::scenarios(),
        addresses::scenarios(),
        cluster_id_races::scenarios(),
        token_floor::scenarios(),
        full_server::scenarios(),
        eviction_baseline::scenarios(),
        clock_step::scenarios(),
        clock_tokens::scenarios(),
        unsafe_servers::scenarios(),
        replicas::scenarios(),
    ]
    .concat()
}

/// Returns a scenario on a newly bootstrapped cluster, with the quorum counter.
fn scenario(name: &'static str, nodes: usize, proxies: usize, script: Script) -> ScriptedScenario {
    let size = WorldConfig {
        nodes,
        proxies,
        node_timeout: Duration::from_secs(1),
        max_ttl: Ttl::from_millis(MAX_TTL_MS, Ttl::LONGEST).unwrap(),
        counter: FencingCounterKind::Quorum,
        established: false,
        ..SIZE
    };
    ScriptedScenario { name, size, script }
}

impl ScenarioDriver {
    fn restart_proxy(&self, proxy: usize) {
        self.world.proxy(proxy).kill();
        self.world.install_proxy(Proxy::start(&self.world, proxy, false));
    }

    fn restart_with_resume(&self, proxy: usize) {
        self.world.shared.state().resuming_proxies.insert(proxy);
        self.restart_proxy(proxy);
    }

    /// Runs `redlockd nodes on-data-loss` at proxy 0.
    async fn set_policy(&self, policy: DataLossPolicy) {
        let groups = self.world.proxy(0).router.clone();
        let result = groups.weakest().set_data_loss_policy(policy).await;
        self.require("the policy command", result.is_ok());
    }

    fn read_view<T>(&self, proxy: usize, read: impl FnOnce(&MembershipView) -> T) -> T {
        self.world.proxy(proxy).router.weakest().read_membership(read)
    }

    fn identity_at(&self, site: usize) -> NodeIdentity {
        NodeIdentity::parse(&self.world.value_at(site, IDENTITY_KEY).unwrap_or_default())
    }

    /// Waits until the proxy has read its cluster ID on every node.
    async fn wait_for_cluster_id(&self, proxy: usize) {
        let has_id = || self.read_view(proxy, MembershipView::is_cluster_id_stored);
        self.eventually("a stored cluster ID", has_id).await;
    }

    fn all_vote(&self, proxy: usize) -> bool {
        self.world.proxy(proxy).router.weakest().voting() == self.world.size.nodes
    }

    /// Records a violation unless `condition` holds for `ms`.
    async fn throughout(&self, ms: u64, what: &str, condition: impl Fn() -> bool) {
        let until = self.world.shared.now() + Duration::from_millis(ms);
        while self.world.shared.now() < until && condition() {
            self.wait(50).await;
        }
        self.require(what, condition());
    }
}
