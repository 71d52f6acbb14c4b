//! Announcements, and the rollouts that they prevent (`docs/design/protocol/reconfiguration.md`).

use redlockd_engine::lease::Ttl;
use redlockd_engine::membership::{Announcement, MembershipView};
use redlockd_engine::nodes::membership_record::{EVICTED, MembershipRecord};
use redlockd_engine::nodes::node_identity::DataLossPolicy::{self, Resume, Wait};
use redlockd_redis::node::reserved_keys::RECORD_KEY;

use super::{MAX_TTL_MS, scenario};
use crate::availability::Job;
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};

/// The proxy that asks for `resume`. Proxy 0 sets no policy.
const RESUMING: usize = 1;

pub(super) fn scenarios() -> Vec<ScriptedScenario> {
    vec![
        scenario("late announcement", 1, 2, |stage| boxed(late_announcement(stage))),
        scenario("lost announcement", 1, 2, |stage| boxed(lost_announcement(stage))),
        scenario("no rollout on a full server", 1, 2, |stage| boxed(full_server(stage))),
        scenario("no rollout after a flush", 1, 2, |stage| boxed(flushed_server(stage))),
        scenario("rollouts on an evicting server", 1, 1, |stage| boxed(evicting_server(stage))),
        scenario("higher limit after an eviction", 1, 1, |stage| boxed(higher_limit(stage))),
        scenario("announcements survive", 1, 1, |stage| boxed(announcements_survive(stage))),
        scenario("proxy without a policy", 1, 2, |stage| boxed(proxy_without_a_policy(stage))),
        scenario("rollout in a partition", 1, 2, |stage| boxed(rollout_in_a_partition(stage))),
        scenario("second bootstrap", 1, 2, |stage| boxed(second_bootstrap(stage))),
    ]
}

fn has_policy(stage: &ScenarioDriver, proxy: usize, policy: DataLossPolicy) -> bool {
    stage.read_view(proxy, MembershipView::data_loss_policy) == policy
}

/// Leaves only the resuming proxy, and a last announcement of `wait` that expires after `ttl_ms`.
async fn start_rollout(stage: &ScenarioDriver, ttl_ms: u64) {
    stage.world.proxy(0).kill();
    stage.restart_with_resume(RESUMING);
    stage.wait(100).await;

    let now = stage.world.shared.now();
    let host = &mut stage.world.shared.state().sites[0];
    let expiry = host.wall_clock(now).as_millis() + ttl_ms;
    host.server.put(Announcement::Wait.key(), b"1", Some(expiry));
}

async fn require_wait_for(stage: &ScenarioDriver, ms: u64) {
    stage.throughout(ms, "no rollout", || has_policy(stage, RESUMING, Wait)).await;
}

async fn require_rollout(stage: &ScenarioDriver) {
    stage.eventually("the rollout", || has_policy(stage, RESUMING, Resume)).await;
    stage.wait(100).await;
}

async fn late_announcement(stage: ScenarioDriver) {
    start_rollout(&stage, 12_000).await;
    require_wait_for(&stage, 17_000).await;
    require_rollout(&stage).await;
}

/// Deletes the announcement of a proxy with a long probe interval.
async fn lost_announcement(stage: ScenarioDriver) {
    start_rollout(&stage, 20_000).await;
    stage.wait(3_000).await;

    stage.world.delete_keys(0, Announcement::Wait.key());
    require_wait_for(&stage, 16_000).await;
    require_rollout(&stage).await;
}

/// Lets the announcement of a replaced proxy expire, which cannot write to a full server.
async fn full_server(stage: ScenarioDriver) {
    start_rollout(&stage, 1_000).await;
    stage.set_out_of_memory(0, true);
    require_wait_for(&stage, 15_000).await;

    stage.set_out_of_memory(0, false);
    require_rollout(&stage).await;
}

async fn flushed_server(stage: ScenarioDriver) {
    start_rollout(&stage, 1_000).await;
    stage.wait(8_000).await;

    stage.world.delete_keys(0, "");
    require_wait_for(&stage, 9_000).await;
    require_rollout(&stage).await;
}

/// Evicts the announcements for 15 s.
async fn keep_evicting(stage: &ScenarioDriver) {
    for _ in 0..30 {
        stage.world.delete_keys(0, "redlockd:in-use:");
        stage.world.shared.state().sites[0].server.evict("cache entry");
        stage.wait(500).await;
    }
}

/// Replaces the proxy with one that asks for `resume`, and then with one that has a higher `max_ttl`.
async fn evicting_server(stage: ScenarioDriver) {
    let world = &stage.world;
    stage.restart_with_resume(0);
    keep_evicting(&stage).await;
    stage.require("`resume` despite evictions", has_policy(&stage, 0, Resume));

    // Under `wait`, the recovery from an eviction would store the higher limit without a rollout.
    let has_old_limit = || world.record_at(0).is_some_and(|it| it.max_ttl_ms == MAX_TTL_MS);
    world.proxy(0).kill();
    world.shared.state().resuming_proxies.insert(RESUMING);
    world.add_proxy_with_max_ttl(Ttl::LONGEST);
    keep_evicting(&stage).await;
    stage.require("the old max_ttl during evictions", has_old_limit());

    stage.eventually("the new max_ttl", || !has_old_limit()).await;
}

/// The lost data may have had a higher `max_ttl`, so the quarantine must cover the configured one.
async fn higher_limit(stage: ScenarioDriver) {
    let world = &stage.world;
    world.proxy(0).kill();
    world.add_proxy_with_max_ttl(Ttl::LONGEST);
    keep_evicting(&stage).await;

    let stored_ms = world.record_at(0).map(|record| record.max_ttl_ms);
    stage.require("the configured max_ttl", stored_ms == Some(Ttl::LONGEST.as_millis()));
}

async fn announcements_survive(stage: ScenarioDriver) {
    let world = &stage.world;
    let is_announced = || world.value_at(0, Announcement::Wait.key()).is_some();
    stage.set_out_of_memory(0, true);
    stage.throughout(12_000, "an announcement on a full server", is_announced).await;
    stage.set_out_of_memory(0, false);

    for _ in 0..3 {
        let record = MembershipRecord { run_id: EVICTED.into(), ..world.record_at(0).unwrap() };
        world.shared.state().sites[0].server.put(RECORD_KEY, record.to_string().as_bytes(), None);
        world.delete_keys(0, Announcement::Wait.key());

        stage.eventually("a recovery", || world.record_at(0).unwrap().id != record.id).await;
        stage.wait(200).await;
        stage.require("an announcement on a new incarnation", is_announced());
    }
}

async fn require_no_grant(stage: &ScenarioDriver) {
    let job = Job::try_start(&stage.world, 0, "refused").await;
    stage.require("no grant at the proxy without `resume`", job.is_none());
}

async fn choose_policy(stage: &ScenarioDriver, policy: DataLossPolicy) {
    let groups = stage.world.proxy(0).router.clone();
    let stored = groups.weakest().set_data_loss_policy(policy).await;
    stage.require("the command at the proxy without `resume`", stored.is_ok());
}

/// The proxy must neither grant locks nor start a quarantine, for which other proxies would wait.
async fn proxy_without_a_policy(stage: ScenarioDriver) {
    start_rollout(&stage, 1_000).await;
    require_rollout(&stage).await;

    stage.restart_proxy(0);
    stage.wait(500).await;
    require_no_grant(&stage).await;

    stage.world.proxy(RESUMING).kill();
    stage.wait(25_000).await;
    require_no_grant(&stage).await;

    stage.world.delete_keys(0, RECORD_KEY);
    stage.throughout(5_000, "no recovery", || stage.world.record_at(0).is_none()).await;

    choose_policy(&stage, Resume).await;
    Job::start(&stage.world, 0, "job").await;
}

async fn rollout_in_a_partition(stage: ScenarioDriver) {
    stage.delay_requests(0, &[0], 22_000);
    stage.restart_with_resume(RESUMING);
    require_rollout(&stage).await;

    stage.eventually("the end of the partition", || has_policy(&stage, 0, Resume)).await;
    stage.wait_for_voters(0, 1).await;
    require_no_grant(&stage).await;

    choose_policy(&stage, Wait).await;
    Job::start(&stage.world, 0, "job").await;
    stage.eventually("the return to `wait`", || has_policy(&stage, RESUMING, Wait)).await;
}

/// Runs `redlockd bootstrap` with `resume`, while no proxy announces `wait`.
async fn second_bootstrap(stage: ScenarioDriver) {
    stage.world.shared.state().bootstrap_commands.insert(RESUMING);
    start_rollout(&stage, 1_000).await;
    require_wait_for(&stage, 25_000).await;
}
