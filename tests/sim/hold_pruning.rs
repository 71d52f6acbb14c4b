//! Scripted scenarios in which the repair removes ended holds from the index. Most of them prune a
//! small index while a minority is unreachable.

use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::lease::identity::LeaseForm;
use redlockd_engine::operations::long_hold::MAX_INDEX_SIZE;
use redlockd_redis::node::Operation;
use redlockd_redis::node::operation::Function;
use redlockd_redis::node::wire::resp::RespValue;
use tokio::task::JoinHandle;

use crate::holds::{HOLD, TTL_MS};
use crate::partial::{is_lease_traffic, is_scan, ttl};
use crate::scripted::{ScenarioDriver, ScriptedScenario, boxed};
use crate::world::net::OpFilter;
use crate::world::proxy::LockRequest;
use crate::world::{EU, SecondProxyConfig, WorldConfig};

/// The capacity of the hold index. An entry and its tombstone exceed half of it.
const INDEX_LIMIT: usize = 2;

/// A time after which a repair has run, and every ordinary tombstone has expired.
const SETTLE_MS: u64 = 10 * TTL_MS;

/// The name of a scenario that is too slow to run with every seed.
pub const MANY_HOLDS: &str = "many holds after a slow repair";

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario = |name, nodes, moves, script| ScriptedScenario {
        name,
        size: WorldConfig { max_ttl: ttl(TTL_MS), ..crate::holds::size(nodes, moves) },
        script,
    };
    let mut two_prefixes =
        scenario("marker and a second key prefix", 3, false, |stage| boxed(second_prefix(stage)));
    two_prefixes.size.second = SecondProxyConfig::OwnKeyPrefix;

    vec![
        scenario("pruned hold and a resync", 3, false, |stage| boxed(resync(stage))),
        scenario("pruned hold and a resync of five", 5, false, |stage| boxed(resync(stage))),
        scenario("pruned hold and a repair", 3, false, |stage| boxed(repair(stage))),
        scenario("pruned hold and a repair of five", 5, false, |stage| boxed(repair(stage))),
        scenario("pruned hold and a migration", 3, true, |stage| boxed(migration(stage))),
        scenario("pruning beside a finished job", 3, false, |stage| boxed(finished_job(stage))),
        scenario("pruning beside a running job", 3, true, |stage| boxed(running_job(stage))),
        scenario("release during the copy of a hold", 3, true, |stage| {
            boxed(release_in_flight(stage))
        }),
        scenario("marker after an outage", 3, false, |stage| boxed(outage_ends(stage))),
        scenario("marker after an outage of two", 5, false, |stage| boxed(outage_ends(stage))),
        scenario("marker during an outage", 3, false, |stage| boxed(outage_continues(stage))),
        scenario("marker of a large index", 3, false, |stage| boxed(large_index(stage))),
        scenario("marker and a guard", 3, false, |stage| boxed(copy_beside_a_guard(stage))),
        scenario("marker and an unlisted copy", 3, false, |stage| boxed(unlisted_copy(stage))),
        two_prefixes,
        scenario("pruning before a canary", 3, false, |stage| {
            boxed(pruning_overtakes(stage, stores_canary))
        }),
        scenario("pruning before a marker deletion", 3, false, |stage| {
            boxed(pruning_overtakes(stage, deletes_marker))
        }),
        scenario(MANY_HOLDS, 1, false, |stage| boxed(many_holds(stage))),
    ]
}

fn is_hold_traffic(op: &Operation) -> bool {
    is_lease_traffic(op) || &**op.key() == "redlockd:holds"
}

fn set_filter(stage: &ScenarioDriver, sites: &[usize], filter: Option<OpFilter>) {
    (0..2).for_each(|proxy| stage.drop_requests(proxy, sites, filter));
}

/// Returns the last nodes, as many as the cluster can do without.
fn minority(stage: &ScenarioDriver) -> Vec<usize> {
    let nodes = stage.world.size.nodes;
    Vec::from_iter(nodes / 2 + 1..nodes)
}

fn start_repair(stage: &ScenarioDriver, proxy: usize, index_limit: usize) -> JoinHandle<()> {
    let router = stage.world.proxy(proxy).router.clone();
    tokio::spawn(async move { router.run_hold_repairs(index_limit).await })
}

fn start_pruning(stage: &ScenarioDriver) -> JoinHandle<()> {
    start_repair(stage, 0, INDEX_LIMIT)
}

async fn repair_without_pruning(stage: &ScenarioDriver, proxy: usize) {
    let repair = start_repair(stage, proxy, MAX_INDEX_SIZE);
    stage.wait(SETTLE_MS).await;
    repair.abort();
}

/// Prunes until node 0 has only `held` members, apart from the overflow marker.
async fn prune(stage: &ScenarioDriver, held: i64) {
    let pruning = start_pruning(stage);
    stage.wait(SETTLE_MS).await;
    pruning.abort();
    stage.require("no ended hold in the index", has_members(stage, held));
}

/// Returns whether the index of node 0 has `expected` members, apart from the overflow marker.
fn has_members(stage: &ScenarioDriver, expected: i64) -> bool {
    let count = "local marker = redis.call('ZSCORE', 'redlockd:holds', 'overflow') \
        return #redis.call('ZRANGE', 'redlockd:holds', '(0', '+inf', 'BYSCORE') - (marker and 1 or 0)";
    eval(stage, 0, count) == RespValue::Integer(expected)
}

fn has_marker(stage: &ScenarioDriver, node: usize) -> bool {
    let script = "return redis.call('ZSCORE', 'redlockd:holds', 'overflow') and 1 or 0";
    eval(stage, node, script) == RespValue::Integer(1)
}

fn eval(stage: &ScenarioDriver, node: usize, script: &str) -> RespValue {
    let now = stage.world.shared.now();
    let site = &mut stage.world.shared.state().sites[node];
    site.server.eval(site.wall_clock(now), script, &[]).unwrap()
}

/// Releases and prunes a hold that the minority keeps. Returns its lock ID.
async fn leave_pruned_copies(stage: &ScenarioDriver) -> Option<LockId> {
    stage.wait_for_voters(0, stage.world.size.nodes).await;
    let id = stage.long_hold(0, &[], HOLD).await?;

    set_filter(stage, &minority(stage), Some(is_hold_traffic));
    stage.release(0, &id).await;
    prune(stage, 0).await;
    set_filter(stage, &minority(stage), None);

    stage.require("a leftover copy", stage.copies(0).last().is_some_and(Option::is_some));
    Some(id)
}

/// Acquires and releases a hold on another name.
async fn end_another_hold(stage: &ScenarioDriver) {
    let request = LockRequest { hold_for: Some(HOLD), ..stage.request("bob", "other", TTL_MS) };
    let Some(id) = stage.hold(0, &request).await else { return };
    stage.release(0, &id).await;
}

/// Acquires, releases and prunes a hold on another name, while `held` index members stay.
async fn prune_another_hold(stage: &ScenarioDriver, held: i64) {
    end_another_hold(stage).await;
    prune(stage, held).await;
}

/// Resyncs a node from sources of which half store a pruned hold.
async fn resync(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    stage.restart_and_rejoin(0).await;
    stage.require_ended(1, &id).await;
}

/// Repairs a pruned hold while a second outage hides the quorum that lacks it.
async fn repair(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    set_filter(&stage, &[0], Some(is_hold_traffic));
    start_pruning(&stage);
    stage.wait(SETTLE_MS).await;
    stage.require_not_renewed(1, &id).await;

    set_filter(&stage, &[0], None);
    stage.wait(SETTLE_MS).await;
    stage.require_equal_copies(0, false);
}

/// Migrates a pruned hold while a second outage hides the quorum that lacks it.
async fn migration(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    set_filter(&stage, &[0], Some(is_hold_traffic));
    stage.migrate(EU).await;
    stage.require_ended(1, &id).await;
}

/// Restarts every node after pruning. Only a bare quorum stores the period of a finished job.
async fn finished_job(stage: ScenarioDriver) {
    let Some(id) = stage.long_hold(0, &[2], HOLD).await else { return };
    set_filter(&stage, &[2], Some(is_hold_traffic));
    let outcome = stage.world.proxy(0).release(&id, HOLD).await;
    stage.require("the release", outcome == Ok(ReleaseOutcome::Released));
    // The job has an entry and the tombstone of its lease.
    prune_another_hold(&stage, 2).await;
    set_filter(&stage, &[2], None);

    stage.restart_and_rejoin(0).await;
    start_pruning(&stage);
    stage.wait(SETTLE_MS).await;
    stage.restart_and_rejoin(1).await;
    stage.restart_and_rejoin(2).await;
    stage.require_hold(1).await;
}

/// Migrates a hold that is in force, although it looks like a pruned one.
async fn running_job(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    stage.long_hold(0, &[2], HOLD).await;
    set_filter(&stage, &[2], Some(is_hold_traffic));
    prune_another_hold(&stage, 1).await;

    set_filter(&stage, &[2], None);
    set_filter(&stage, &[0], Some(is_hold_traffic));
    stage.migrate(EU).await;
    stage.require_hold(1).await;
}

fn reads_index(op: &Operation) -> bool {
    op.function() == Some(Function::ReadHoldIndex)
}

/// Releases a hold after its migration has read node 1, and before it reads node 0.
async fn release_in_flight(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    let Some(id) = stage.long_hold(0, &[2], HOLD).await else { return };
    set_filter(&stage, &[2], Some(is_hold_traffic));
    prune_another_hold(&stage, 1).await;

    // Only proxy 0 can copy holds.
    stage.drop_requests(1, &[0], Some(reads_index));
    stage.require("the migration", stage.start_migration(0, "orders/", EU).await);
    stage.stall_requests(0, &[0], Some(is_scan));
    stage.wait(3_000).await;
    stage.release(1, &id).await;
    stage.stall_requests(0, &[0], None);

    stage.wait(300).await;
    let copy = id.value.in_form(LeaseForm::MinimumHold);
    let was_copied = stage.world.shared.state().landed.contains_key(copy.as_str());
    stage.require("no copy of the released hold", !was_copied);
}

/// Repairs with all nodes, which deletes the leftover copies and then the marker.
async fn outage_ends(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    let running = LockRequest { hold_for: Some(HOLD), ..stage.request("bob", "other", TTL_MS) };
    stage.hold(0, &running).await;
    stage.require("the marker", has_marker(&stage, 0));

    repair_without_pruning(&stage, 0).await;
    stage.require("no marker", (0..stage.world.size.nodes).all(|node| !has_marker(&stage, node)));
    stage.require("only the running job in the index", has_members(&stage, 1));

    stage.restart_and_rejoin(0).await;
    stage.require_ended(1, &id).await;
}

/// Repairs while the node with the leftover copy is unreachable. It is then a source of a resync.
async fn outage_continues(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    set_filter(&stage, &[2], Some(is_hold_traffic));
    repair_without_pruning(&stage, 0).await;
    set_filter(&stage, &[2], None);

    stage.restart_and_rejoin(0).await;
    stage.require_ended(1, &id).await;
}

/// Keeps the index above half of its limit after the outage, so that every repair prunes.
async fn large_index(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    stage.long_hold(0, &[], HOLD).await;
    set_filter(&stage, &[2], Some(is_hold_traffic));
    prune_another_hold(&stage, 1).await;
    set_filter(&stage, &[2], None);

    prune(&stage, 1).await;
    stage.require("the marker", has_marker(&stage, 0));
}

/// Repairs while node 0 has a guard in place of the pruned hold, so that no quorum lacks it.
async fn copy_beside_a_guard(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    stage.restart_and_rejoin(0).await;
    repair_without_pruning(&stage, 0).await;

    stage.restart_and_rejoin(1).await;
    stage.require_ended(1, &id).await;
}

/// Repairs while the leftover copy has no entry, as after a resync during which the hold began.
async fn unlisted_copy(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    eval(&stage, 2, "return redis.call('DEL', 'redlockd:holds')");
    repair_without_pruning(&stage, 0).await;

    stage.restart_and_rejoin(0).await;
    stage.require_ended(1, &id).await;
}

/// Repairs only under another key prefix than that of the pruned hold.
async fn second_prefix(stage: ScenarioDriver) {
    let Some(id) = leave_pruned_copies(&stage).await else { return };
    repair_without_pruning(&stage, 1).await;

    stage.restart_and_rejoin(0).await;
    stage.require_ended(0, &id).await;
}

fn stores_canary(op: &Operation) -> bool {
    op.function() == Some(Function::WatchOverflowMarker)
}

fn deletes_marker(op: &Operation) -> bool {
    op.function() == Some(Function::ClearOverflowMarker)
}

/// Delays one `step` of proxy 1's deletion of the marker, while proxy 0 releases a hold that node 2
/// keeps, and prunes it.
async fn pruning_overtakes(stage: ScenarioDriver, step: OpFilter) {
    stage.wait_for_voters(0, 3).await;
    set_filter(&stage, &[2], Some(is_hold_traffic));
    prune_another_hold(&stage, 0).await;
    set_filter(&stage, &[2], None);
    // The marker already outlasts this hold.
    let Some(id) = stage.long_hold(1, &[], HOLD / 2).await else { return };

    stage.stall_requests(1, &[0, 1, 2], Some(step));
    let deletion = start_repair(&stage, 1, MAX_INDEX_SIZE);
    stage.wait(500).await;

    stage.drop_requests(0, &[2], Some(is_hold_traffic));
    stage.release(0, &id).await;
    stage.wait(100).await;
    let pruning = start_pruning(&stage);
    stage.wait(500).await;
    pruning.abort();
    stage.require("a pruned hold", has_members(&stage, 0));

    stage.stall_requests(1, &[0, 1, 2], None);
    stage.wait(200).await;
    deletion.abort();
    set_filter(&stage, &[0, 1, 2], None);

    stage.wait(SETTLE_MS).await;
    stage.restart_and_rejoin(0).await;
    stage.require_ended(1, &id).await;
}

/// Makes the repair that starts in 2 s take over 2 s. The usual pause after it exceeds 40 s.
async fn slow_down_repair(stage: &ScenarioDriver) {
    stage.stall_requests(0, &[0], Some(reads_index));
    stage.wait(4_800).await;
    stage.stall_requests(0, &[0], None);
    stage.wait(1_000).await;
}

/// The pause after a slow repair ends early after 1,000 new holds, and after 1,000 removed ones.
/// Beside more held ones, it takes as many changes as the index has members.
async fn many_holds(stage: ScenarioDriver) {
    stage.long_hold(0, &[], HOLD).await;
    stage.start_repairs(0);
    stage.wait(SETTLE_MS).await;
    end_another_hold(&stage).await;
    slow_down_repair(&stage).await;

    end_another_hold(&stage).await;
    stage.wait(5_000).await;
    stage.require("a long pause after one hold", !has_members(&stage, 1));

    for _ in 0..1_000 {
        end_another_hold(&stage).await;
    }
    slow_down_repair(&stage).await;
    stage.require("a repair after 1,000 new holds", has_members(&stage, 1));

    end_another_hold(&stage).await;
    stage.wait(5_000).await;
    stage.require("a short pause after 1,000 removed holds", has_members(&stage, 1));

    let kept = 1_100;
    for number in 1..kept {
        let request = stage.request("bob", &format!("daily/{number}"), TTL_MS);
        stage.hold(0, &LockRequest { hold_for: Some(HOLD), ..request }).await;
    }
    stage.wait(60_000).await;
    end_another_hold(&stage).await;
    slow_down_repair(&stage).await;

    for (ended, is_repaired) in [(1_000, false), (100, true)] {
        for _ in 0..ended {
            end_another_hold(&stage).await;
        }
        stage.wait(5_000).await;
        stage.require("a repair only after 1,100 holds", has_members(&stage, kept) == is_repaired);
    }
}
