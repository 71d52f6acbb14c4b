//! Evictions that a proxy can judge only by what the server still stores
//! (`docs/design/protocol/membership.md`, "Eviction").

use redlockd_engine::membership::MembershipView;
use redlockd_engine::nodes::membership_record::IncarnationId;
use redlockd_engine::nodes::node_identity::DataLossPolicy::{Resume, Wait};
use redlockd_redis::node::reserved_keys::COUNTERS_KEY;

use super::{IDENTITY_KEY, MAX_TTL_MS, scenario};
use crate::fake_redis::EvictionPolicy::{self, AllKeys, NoEviction, Volatile};
use crate::fake_redis::Server;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};
use crate::world::proxy::Proxy;

const LOCK_KEY: &str = "lock:orders/42";
const FOREIGN_KEY: &str = "cache entry";

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("evictions before the first start", 1, 1, |stage| boxed(former_cache(stage))),
        scenario("eviction before noeviction", 1, 1, |stage| {
            boxed(unobserved_eviction(stage, |server| server.eviction_policy = NoEviction))
        }),
        scenario("eviction before a reset of the statistics", 1, 1, |stage| {
            boxed(unobserved_eviction(stage, Server::reset_statistics))
        }),
        scenario("evicted baseline", 1, 1, |stage| {
            boxed(unobserved_eviction(stage, |server| {
                server.evict("redlockd:evictions");
                server.evict(IDENTITY_KEY);
            }))
        }),
        scenario("tolerated eviction", 1, 1, |stage| boxed(tolerated_eviction(stage))),
        scenario("evicted policy", 1, 1, |stage| boxed(evicted_policy(stage))),
        scenario("evicted counters", 1, 1, |stage| boxed(evicted_counters(stage))),
    ]
}

fn evict(stage: &ScenarioDriver, key: &str) {
    stage.world.shared.state().sites[0].server.evict(key);
}

fn incarnation(stage: &ScenarioDriver) -> IncarnationId {
    stage.world.record_at(0).unwrap().id
}

/// Sets the server's eviction policy, and waits until the proxy has read it.
async fn enable_eviction(stage: &ScenarioDriver, policy: EvictionPolicy) {
    stage.world.shared.state().sites[0].server.eviction_policy = policy;
    stage.wait(3_000).await;
}

async fn former_cache(stage: ScenarioDriver) {
    let world = &stage.world;
    world.proxy(0).kill();
    stage.restart_empty(0).await;
    evict(&stage, FOREIGN_KEY);

    // Under `resume`, no eviction check stores the baseline.
    world.shared.state().resuming_proxies.insert(0);
    world.install_proxy(Proxy::start(world, 0, false));
    stage.wait_for_voters(0, 1).await;
    let first = incarnation(&stage);
    stage.set_policy(Wait).await;
    let is_intact = || incarnation(&stage) == first;
    stage.throughout(3_000, "no loss from earlier evictions", is_intact).await;

    evict(&stage, FOREIGN_KEY);
    stage.eventually("a loss from a later eviction", || !is_intact()).await;
}

/// Evicts a held lock while no proxy runs. `hide` then removes some of the evidence.
async fn unobserved_eviction(stage: ScenarioDriver, hide: fn(&mut Server)) {
    // The old process must have run more commands than the new proxy needs to connect.
    stage.wait(5_000).await;
    enable_eviction(&stage, AllKeys).await;
    stage.require("a lease", stage.try_acquire("alice", 0, MAX_TTL_MS).await.is_some());

    evict(&stage, LOCK_KEY);
    hide(&mut stage.world.shared.state().sites[0].server);
    stage.restart_proxy(0);

    // The oracle rejects a grant before the end of the first lease.
    stage.wait_for_voters(0, 1).await;
    stage.require("a later lease", stage.try_acquire("bob", 0, MAX_TTL_MS).await.is_some());
}

/// Starts a proxy after an eviction under `resume`, and then changes the policy to `wait`.
async fn tolerated_eviction(stage: ScenarioDriver) {
    stage.set_policy(Resume).await;
    enable_eviction(&stage, Volatile).await;
    let first = incarnation(&stage);
    let is_intact = || incarnation(&stage) == first;

    evict(&stage, FOREIGN_KEY);
    stage.restart_proxy(0);
    stage.throughout(3_000, "no recovery under `resume`", is_intact).await;

    stage.set_policy(Wait).await;
    stage.eventually("a recovery under `wait`", || !is_intact()).await;
}

async fn evicted_policy(stage: ScenarioDriver) {
    stage.set_policy(Resume).await;
    enable_eviction(&stage, AllKeys).await;
    stage.world.proxy(0).kill();
    stage.wait(100).await;

    evict(&stage, IDENTITY_KEY);
    stage.restart_with_resume(0);
    stage.wait(1_000).await;
    let policy = stage.read_view(0, MembershipView::data_loss_policy);
    stage.require("the configured policy", policy == Resume);
    stage.require("the vote of the cache", stage.all_vote(0));
}

/// Under `resume`, only the next acquire reveals that the counters are missing.
async fn evicted_counters(stage: ScenarioDriver) {
    stage.set_policy(Resume).await;
    enable_eviction(&stage, AllKeys).await;
    evict(&stage, COUNTERS_KEY);
    stage.try_acquire("alice", 0, 500).await;

    stage.wait(3_000).await;
    stage.require("a lease", stage.try_acquire("bob", 0, MAX_TTL_MS).await.is_some());
}
