//! Scripted scenarios for long holds, which outlast every wait that protects leases.

use std::time::Duration;

use futures::future::join_all;
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_cluster::groups::HoldRepair;
use redlockd_cluster::groups::hold_change::HoldChange;
use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;
use redlockd_engine::lease::HoldMode;
use redlockd_engine::operations::long_hold::MAX_INDEX_SIZE;
use redlockd_redis::node::Operation;
use redlockd_redis::node::operation::Function;

use crate::fake_redis::EvictionPolicy;
use crate::faults::{Fault, SurvivingData};
use crate::oracle::history::RunTime;
use crate::partial::{is_lease_traffic, name, ttl};
use crate::scripted::{SIZE, ScenarioDriver, ScriptedScenario, boxed};
use crate::world::net::NetworkRoute;
use crate::world::proxy::{CancelSignal, LockRequest};
use crate::world::redis_host::is_hold_write;
use crate::world::{EU, WorldConfig};

pub const TTL_MS: u64 = 1_500;
pub const HOLD: Duration = Duration::from_hours(23);
const SHORTENED_HOLD: Duration = Duration::from_secs(15);
const PREFIX: &str = "orders/";
pub const LOCK: &str = "orders/42";
const BOTH_GROUPS: [usize; 6] = [0, 1, 2, 4, 5, 6];

/// Returns a cluster for scenarios with holds. With one group, a scenario starts the repair itself,
/// so that the repair cannot hide a fault of the rule under test.
pub fn size(nodes: usize, moves: bool) -> WorldConfig {
    let hold_repair = if moves { HoldRepair::Automatic } else { HoldRepair::Manual };
    WorldConfig { nodes, moves, hold_repair, max_ttl: ttl(TTL_MS), ..SIZE }
}

pub fn scenarios() -> Vec<ScriptedScenario> {
    let scenario =
        |name, nodes, moves, script| ScriptedScenario { name, size: size(nodes, moves), script };

    let mut scenarios = vec![
        scenario("length of a hold", 3, false, |stage| boxed(length_of_a_hold(stage))),
        scenario("hold and restarts", 3, false, |stage| boxed(hold_and_restarts(stage))),
        scenario("hold and restarts of five nodes", 5, false, |stage| {
            boxed(hold_and_restarts(stage))
        }),
        scenario("hold and callers that keep trying", 3, false, |stage| {
            boxed(callers_keep_trying(stage))
        }),
        scenario("hold and callers that keep trying on five nodes", 5, false, |stage| {
            boxed(callers_keep_trying(stage))
        }),
        scenario("evicted hold", 1, false, |stage| boxed(evicted_hold(stage))),
        scenario("evicted hold on three nodes", 3, false, |stage| boxed(evicted_hold(stage))),
        scenario("cancelled hold", 3, false, |stage| boxed(cancelled_hold(stage))),
        scenario("hold repair", 3, false, |stage| boxed(hold_repair(stage))),
        scenario("hold and a quick rolling restart", 3, false, |stage| {
            boxed(quick_rolling_restart(stage))
        }),
        scenario("shortened hold", 3, false, |stage| boxed(shortened_hold(stage))),
        scenario("missed release of a hold", 3, false, |stage| {
            boxed(missed_shortening(stage, ShortenedBy::Release))
        }),
        scenario("missed change of a hold", 3, false, |stage| {
            boxed(missed_shortening(stage, ShortenedBy::Change))
        }),
        scenario("hold is shortened and lengthened", 3, false, |stage| {
            boxed(shortened_and_lengthened(stage))
        }),
        scenario("repeated release of a hold", 3, false, |stage| boxed(repeated_release(stage))),
        scenario("only an outdated copy of a hold", 3, false, |stage| {
            boxed(only_an_outdated_copy(stage))
        }),
        scenario("hold replaces a cancelled one", 3, true, |stage| {
            boxed(hold_replaces_a_cancelled_one(stage))
        }),
        scenario("hold on removed nodes", 5, false, |stage| boxed(hold_on_removed_nodes(stage))),
        scenario("hold moves and is cancelled", 3, true, |stage| {
            boxed(hold_moves_and_is_cancelled(stage))
        }),
        scenario("guard of a moved hold", 3, true, |stage| boxed(guard_of_a_moved_hold(stage))),
        scenario("stale hold in a destination", 3, true, |stage| {
            boxed(stale_hold_in_a_destination(stage))
        }),
        scenario("stale hold in a destination of five", 5, true, |stage| {
            boxed(stale_hold_in_a_destination(stage))
        }),
        scenario("hold after the last copy", 3, true, |stage| {
            boxed(hold_after_the_last_copy(stage))
        }),
    ];
    scenarios.extend(crate::evictions::holds::scenarios());
    scenarios
}

impl ScenarioDriver {
    /// Acquires a long hold whose requests do not reach the servers `missed`.
    pub async fn long_hold(
        &self,
        proxy: usize,
        missed: &[usize],
        hold_for: Duration,
    ) -> Option<LockId> {
        let request = LockRequest { hold_for: Some(hold_for), ..self.request("ann", LOCK, TTL_MS) };
        self.without(proxy, missed, self.hold(proxy, &request)).await
    }

    /// Waits until every plain lease has expired, and requires that the lock is still held.
    pub async fn require_hold(&self, proxy: usize) {
        self.wait(2 * TTL_MS).await;
        self.require(
            "no lock for a rival",
            self.try_acquire("rival", proxy, TTL_MS).await.is_none(),
        );

        let status = self.world.proxy(proxy).router.get(&name(LOCK)).await;
        let left =
            status.ok().and_then(|status| status.held).map_or(Duration::ZERO, |held| held.left);
        self.require("the time of the hold", left.abs_diff(HOLD) < HOLD / 100);
    }

    /// Runs `work` while a writer and a reader keep trying the lock. A grant is a violation.
    ///
    /// Each refused attempt sets and deletes the key on the nodes that lack the holder's value.
    pub async fn while_callers_try(&self, proxy: usize, work: impl Future<Output = ()>) {
        let keep_trying = async |mode| loop {
            let request = LockRequest { mode, ..self.request("rival", LOCK, TTL_MS) };
            let (proxy, cancel) = (self.world.proxy(proxy), CancelSignal::default());
            let outcome = proxy.acquire(&request, &cancel, |_, _| RunTime::ZERO).await;
            if matches!(outcome, Some(Ok(_))) {
                return self.require("no lock for a caller that keeps trying", false);
            }
            // The callers hurry during a recovery, so that their keys change under its writes.
            let longest_pause_ms = if proxy.router.ready().is_ok() { 200 } else { 1 };
            self.world.shared.sleep(self.world.shared.span(0, longest_pause_ms)).await;
        };

        tokio::select! {
            biased;
            () = work => {}
            _ = join_all([HoldMode::Exclusive, HoldMode::Shared].map(keep_trying)) => {}
        }
    }

    /// Starts the background repair in a cluster with [`HoldRepair::Manual`].
    pub fn start_repairs(&self, proxy: usize) {
        let router = self.world.proxy(proxy).router.clone();
        tokio::spawn(async move { router.run_hold_repairs(MAX_INDEX_SIZE).await });
    }

    /// Empties all nodes but the last at once, and waits for the end of the quarantine.
    async fn lose_all_but_one(&self) {
        let nodes = self.world.size.nodes;
        for site in 0..nodes - 1 {
            self.restart_empty(site).await;
        }
        self.wait_for_voters(0, nodes).await;
        self.wait_for_voters(1, nodes).await;
    }

    /// Returns the lock's value and expiry on each node of the group that starts at `first_site`.
    pub fn copies(&self, first_site: usize) -> Vec<Option<(Vec<u8>, RunTime)>> {
        let now = self.world.shared.now();
        let state = self.world.shared.state();
        state.sites[first_site..first_site + self.world.size.nodes]
            .iter()
            .map(|site| site.locks(now).pop())
            .collect()
    }

    /// Requires that every node of a group stores the same hold, or that none stores one.
    pub fn require_equal_copies(&self, first_site: usize, is_held: bool) {
        let copies = self.copies(first_site);
        self.world.shared.note(format_args!(
            "copies: {:?}",
            Vec::from_iter(copies.iter().map(|copy| copy.as_ref().map(|copy| copy.1)))
        ));

        let is_equal =
            |copy: &Option<(Vec<u8>, RunTime)>| match copy.as_ref().zip(copies[0].as_ref()) {
                // The nodes' clocks run at different rates.
                Some((copy, first)) => {
                    is_held && copy.0 == first.0 && copy.1.abs_diff(first.1) < HOLD / 100
                }
                None => !is_held && copy.is_none(),
            };

        self.require(
            if is_held { "equal copies of the hold" } else { "no copy of an ended hold" },
            copies.iter().all(is_equal),
        );
    }

    pub async fn migrate(&self, to: &str) {
        self.require("the migration", self.start_migration(0, PREFIX, to).await);
        self.require_group(0, to, 10 * TTL_MS).await;
        self.wait(3 * TTL_MS).await;
    }
}

/// A hold lasts its whole time on nodes with fast clocks, but its lease never exceeds `max_ttl`.
async fn length_of_a_hold(stage: ScenarioDriver) {
    let sent = stage.world.shared.now();
    let hold_for = Duration::from_secs(20);
    let Some(id) = stage.long_hold(0, &[], hold_for).await else { return };

    let validity = stage.world.proxy(0).check(&id).await.ok().and_then(|lease| lease.validity);
    stage.require(
        "a validity within max_ttl",
        validity.is_some_and(|left| left.as_millis() <= TTL_MS),
    );
    stage.require(
        "the whole hold on a quorum",
        stage.world.proxy(0).kept_until(&id) >= sent + hold_for,
    );

    stage.wait(20_200).await;
    stage.require("a lock after the hold", stage.try_acquire("bob", 1, TTL_MS).await.is_some());
}

/// Restarts each node in turn, and then a majority at once, after the job has released its lease.
async fn hold_and_restarts(stage: ScenarioDriver) {
    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };
    stage.require(
        "the release",
        stage.world.proxy(0).release(&id, HOLD).await == Ok(ReleaseOutcome::Released),
    );

    for site in 0..stage.world.size.nodes {
        stage.restart_and_rejoin(site).await;
    }
    stage.require_hold(1).await;

    stage.lose_all_but_one().await;
    stage.require_hold(1).await;
    stage.require_ended(1, &id).await;
}

/// Empties a majority while callers keep trying the lock of a hold.
async fn callers_keep_trying(stage: ScenarioDriver) {
    stage.long_hold(0, &[], HOLD).await;

    // On distant nodes, a refused attempt's key stays for longer than the pause before the next one.
    for route in stage.world.shared.state().routes.iter_mut().flatten() {
        *route = NetworkRoute::fixed(Duration::from_millis(10));
    }
    stage.while_callers_try(1, stage.lose_all_but_one()).await;
    stage.require_hold(1).await;
}

/// Lets every node evict all keys with an expiry, after a job has released its lease. During the
/// quarantine, the nodes restart with their data, and so do the proxies.
async fn evicted_hold(stage: ScenarioDriver) {
    let nodes = stage.world.size.nodes;
    for site in 0..nodes {
        stage.world.shared.state().sites[site].server.eviction_policy = EvictionPolicy::Volatile;
    }
    // The proxies read the policy of a new process.
    for site in 0..nodes {
        stage.restart_and_rejoin(site).await;
    }

    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };
    let release = stage.world.proxy(0).release(&id, HOLD).await;
    stage.require("the release", release == Ok(ReleaseOutcome::Released));
    stage.wait(100).await;

    let now = stage.world.shared.now();
    for host in &mut stage.world.shared.state().sites[..nodes] {
        for (key, ..) in host.server.keys(host.wall_clock(now)) {
            if host.server.is_volatile(&key) {
                host.server.evict(&key);
            }
        }
    }
    stage.require("no copy after the eviction", stage.copies(0).iter().all(Option::is_none));

    let is_recovering = |site| stage.world.record_at(site).is_some_and(|it| it.recovery.is_some());
    stage.eventually("the quarantine", || (0..nodes).all(is_recovering)).await;
    for site in 0..nodes {
        let down = Duration::from_millis(1);
        Fault::Crash { site, down, keeps: SurvivingData::Everything }.inject(&stage.world).await;
    }
    for proxy in 0..2 {
        stage.world.replace_proxy(proxy, Duration::ZERO).await;
    }

    stage.wait_for_voters(1, nodes).await;
    stage.start_repairs(1);
    stage.require_hold(1).await;
    stage.require_equal_copies(0, true);
    stage.require_ended(1, &id).await;
}

/// Cancels a hold on all nodes but one. Long afterwards, that node is a source of a resync.
async fn cancelled_hold(stage: ScenarioDriver) {
    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };

    stage.drop_requests(0, &[2], Some(is_lease_traffic));
    stage.release(0, &id).await;
    stage.wait(10 * TTL_MS).await;

    stage.world.proxy(0).kill();
    stage.restart_empty(0).await;
    stage.wait_for_voters(1, 3).await;

    stage.require("a lock for bob", stage.try_acquire("bob", 1, TTL_MS).await.is_some());
}

/// Grants a hold on a bare quorum, which then loses its data.
async fn hold_repair(stage: ScenarioDriver) {
    stage.long_hold(0, &[2], HOLD).await;
    stage.start_repairs(1);
    stage.wait(6_000).await;
    stage.lose_all_but_one().await;
    stage.require_hold(1).await;
}

/// Restarts every node before any quarantine ends.
async fn quick_rolling_restart(stage: ScenarioDriver) {
    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };

    for site in 0..3 {
        stage.restart_empty(site).await;
        stage.wait(700).await;
    }
    stage.wait_for_voters(1, 3).await;

    stage.require_hold(1).await;
    stage.require_ended(1, &id).await;
}

/// Lets a hold expire after a release that one node has missed. That node is then a source of a
/// resync.
async fn shortened_hold(stage: ScenarioDriver) {
    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };
    stage.start_repairs(1);
    stage.wait(6_000).await;

    stage.drop_requests(0, &[2], Some(is_lease_traffic));
    stage.stop_holding();
    let span = Duration::from_secs(30);
    Fault::Blackhole { proxy: 1, site: 2, requests: true, replies: true, span }
        .inject(&stage.world)
        .await;
    let heals = stage.world.shared.now() + span;

    stage.require(
        "the release",
        stage.world.proxy(0).release(&id, Duration::from_secs(1)).await
            == Ok(ReleaseOutcome::Released),
    );

    stage.world.proxy(0).kill();
    stage.world.shared.time.until(heals - Duration::from_millis(100)).await;
    stage.restart_empty(0).await;
    stage.wait_for_voters(1, 3).await;

    stage.require("a lock for bob", stage.try_acquire("bob", 1, TTL_MS).await.is_some());
}

/// The operation that gives a hold an earlier end.
enum ShortenedBy {
    Release,
    Change,
}

/// Releases a hold for `keep_for` through proxy 0, whose requests do not reach the servers `missed`.
async fn release_hold(stage: &ScenarioDriver, id: &LockId, missed: &[usize], keep_for: Duration) {
    stage.stop_holding();
    let outcome = stage.without(0, missed, stage.world.proxy(0).release(id, keep_for)).await;
    stage.require("the release", outcome == Ok(ReleaseOutcome::Released));
}

/// Changes a hold's time through proxy 0, whose requests do not reach the servers `missed`.
async fn change_hold(stage: &ScenarioDriver, missed: &[usize], hold_for: Duration) {
    let (proxy, lock) = (stage.world.proxy(0), name(LOCK));
    let outcome = stage.without(0, missed, proxy.router.change_hold(&lock, hold_for)).await;
    stage.require("the change", matches!(outcome, Ok(HoldChange::Changed(_))));
}

/// Shortens a hold on all nodes but one, which is then a source of a resync. The seed decides
/// whether that happens before or after the new end.
async fn missed_shortening(stage: ScenarioDriver, operation: ShortenedBy) {
    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };
    stage.wait(100).await;
    match operation {
        ShortenedBy::Release => release_hold(&stage, &id, &[2], SHORTENED_HOLD).await,
        ShortenedBy::Change => {
            release_hold(&stage, &id, &[], HOLD).await;
            change_hold(&stage, &[2], SHORTENED_HOLD).await;
        }
    }
    let has_ended = stage.world.shared.now() + SHORTENED_HOLD + Duration::from_secs(2);
    let missed_copy = stage.copies(0).swap_remove(2);
    stage.require("an outdated copy", missed_copy.is_some_and(|(_, ends)| ends > has_ended));

    if stage.world.shared.one_in(2) {
        stage.restart_and_rejoin(0).await;
        stage.require("no lock yet", stage.try_acquire("rival", 1, TTL_MS).await.is_none());
        stage.world.shared.time.until(has_ended).await;
    } else {
        stage.world.shared.time.until(has_ended).await;
        stage.restart_and_rejoin(0).await;
    }
    stage.require("a lock for bob", stage.try_acquire("bob", 1, TTL_MS).await.is_some());
}

/// Shortens a hold and lengthens it again. Each change misses another node.
async fn shortened_and_lengthened(stage: ScenarioDriver) {
    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };
    release_hold(&stage, &id, &[], HOLD).await;
    change_hold(&stage, &[2], SHORTENED_HOLD).await;
    stage.wait_for_voters(0, 3).await;
    change_hold(&stage, &[1], HOLD).await;

    stage.world.shared.sleep(2 * SHORTENED_HOLD).await;
    stage.restart_and_rejoin(0).await;
    stage.require_hold(1).await;
}

/// Repeats a release with a shorter time, which must not end the released hold.
async fn repeated_release(stage: ScenarioDriver) {
    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };
    release_hold(&stage, &id, &[], HOLD).await;
    release_hold(&stage, &id, &[2], Duration::from_secs(1)).await;

    stage.wait(2_000).await;
    stage.start_repairs(1);
    stage.wait(6_000).await;
    stage.require_hold(1).await;
}

/// Restarts the only node that has received both a hold and its shortening. A node that has
/// received only the shortening's tombstone must then keep the lock until the new end.
async fn only_an_outdated_copy(stage: ScenarioDriver) {
    let extends = |op: &Operation| op.function() == Some(Function::ExtendHold);
    stage.drop_requests(0, &[1], Some(extends));
    let request = LockRequest { hold_for: Some(2 * HOLD), ..stage.request("ann", LOCK, TTL_MS) };
    let Some(id) = stage.hold(0, &request).await else { return };

    stage.drop_requests(0, &[2], Some(|op| op.key().starts_with("lock:")));
    release_hold(&stage, &id, &[], HOLD).await;
    stage.wait(2 * TTL_MS).await;
    stage.drop_requests(0, &[2], None);

    stage.restart_and_rejoin(0).await;
    stage.require_hold(1).await;
}

/// Moves a new hold to a group that still stores a cancelled one under the same name.
async fn hold_replaces_a_cancelled_one(stage: ScenarioDriver) {
    move_and_cancel(&stage, &[0, 1, 2]).await;
    stage.long_hold(0, &[], HOLD).await;
    stage.migrate(DEFAULT_GROUP).await;
    stage.require_hold(1).await;
    stage.require_equal_copies(0, true);
}

/// Moves a hold to the other group and cancels it there. The old group's nodes `stale` keep their
/// copies.
async fn move_and_cancel(stage: &ScenarioDriver, stale: &[usize]) {
    stage.wait_for_voters(0, stage.world.size.nodes).await;
    let drops_moved_hold = |op: &Operation| op.function() == Some(Function::DropMovedHold);
    (0..2).for_each(|proxy| stage.drop_requests(proxy, stale, Some(drops_moved_hold)));

    let Some(id) = stage.long_hold(0, &[], HOLD).await else { return };
    stage.migrate(EU).await;
    stage.require_hold(1).await;
    stage.release(1, &id).await;
}

/// Removes two of the three nodes that store a hold.
async fn hold_on_removed_nodes(stage: ScenarioDriver) {
    stage.long_hold(0, &[1, 2], HOLD).await;
    stage.change_nodes(0, &[0, 1, 2]).await;
    stage.wait(4 * TTL_MS).await;
    stage.require_hold(0).await;
}

/// Moves a hold to the other group, cancels it there, and moves its prefix back.
async fn hold_moves_and_is_cancelled(stage: ScenarioDriver) {
    move_and_cancel(&stage, &[0, 1, 2]).await;
    stage.migrate(DEFAULT_GROUP).await;
    stage.require("a lock for bob", stage.try_acquire("bob", 1, TTL_MS).await.is_some());
}

/// Moves a hold away from a group in which a node has a guard for it, but no index entry.
async fn guard_of_a_moved_hold(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;
    // No repair may replace the guard with a copy.
    let copies_hold =
        |op: &Operation| is_hold_write(op) && op.function() != Some(Function::DropMovedHold);
    (0..2).for_each(|proxy| stage.drop_requests(proxy, &[2], Some(copies_hold)));
    let request = LockRequest { hold_for: Some(HOLD), ..stage.request("ann", LOCK, TTL_MS) };
    stage.hold(0, &request).await;

    let now = stage.world.shared.now();
    {
        let host = &mut stage.world.shared.state().sites[2];
        let ends_at_ms = host.wall_clock(now).as_millis() + HOLD.as_secs() * 1_000;
        let guard = b"blocked:0123456789abcdef0123456789abcdef";
        host.server.put(&format!("lock:{LOCK}"), guard, Some(ends_at_ms));
    }

    stage.migrate(EU).await;
    stage.require_hold(1).await;
    stage.require_equal_copies(0, false);
}

/// Starts to move a prefix back to a group in which a bare quorum stores a cancelled hold. The
/// migration cannot read its source. Meanwhile, the destination's repair must not spread the hold.
async fn stale_hold_in_a_destination(stage: ScenarioDriver) {
    let nodes = stage.world.size.nodes;
    let stale = Vec::from_iter(0..=nodes / 2);
    move_and_cancel(&stage, &stale).await;

    let reads_holds = |op: &Operation| op.function() == Some(Function::ReadHoldIndex);
    (0..2).for_each(|proxy| {
        stage.drop_requests(proxy, &Vec::from_iter(nodes + 1..=2 * nodes), Some(reads_holds))
    });

    stage.require("the migration", stage.start_migration(0, PREFIX, DEFAULT_GROUP).await);
    stage.wait(10_000).await;

    let copies = stage.copies(0);
    stage.require(
        "only the stale copies",
        (0..nodes).filter(|node| copies[*node].is_some()).eq(stale),
    );
}

/// Grants a hold after the migration has copied the holds, but before the prefix is frozen.
async fn hold_after_the_last_copy(stage: ScenarioDriver) {
    stage.wait_for_voters(0, 3).await;

    // Proxy 1 cannot read the hold index, so only proxy 0 advances the migration.
    let reads_holds = |op: &Operation| op.function() == Some(Function::ReadHoldIndex);
    stage.drop_requests(1, &BOTH_GROUPS, Some(reads_holds));
    stage.stall_requests(
        0,
        &BOTH_GROUPS,
        Some(|op| matches!(op, Operation::Record { change, .. } if change.new.contains('^'))),
    );

    stage.require("the migration", stage.start_migration(0, PREFIX, EU).await);
    stage.wait(TTL_MS + 1_000).await;
    stage.long_hold(1, &[], HOLD).await;
    stage.stall_requests(0, &BOTH_GROUPS, None);

    stage.require_group(1, EU, 10 * TTL_MS).await;
    stage.require_hold(1).await;
}
