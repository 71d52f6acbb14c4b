//! Repairs and migrates long holds, which keep a lock unavailable after its lease ends.
//!
//! A long hold ("hold" below) is a lock key that outlives its lease, and so has no holder. Nothing
//! renews it, so a repair must copy it to any node that has missed or lost it. A migration must
//! copy it to the destination group.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::keyspace::routing_table::{
    DEFAULT_GROUP, MigrationPhase, PrefixPlacement, RoutingTable,
};
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::lease::{LeaseId, LockName};
use redlockd_engine::mutant;
use redlockd_engine::operations::long_hold::RepairThresholds;
use redlockd_engine::voting::reply::NodeErrorKind;
use redlockd_redis::node::operation::CopyPrecondition;
use tracing::{debug, info, warn};

use super::{NodeGroup, NodeGroupRouter};
use crate::coordinator::holds::repair::{
    GroupRoleInRepair, HOLD_BATCH_SIZE, HoldReplicationTotals, is_denied,
};
use crate::coordinator::inspect::holder_queries::LockStatus;

/// The interval between checks of which nodes vote.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of health check intervals between a change of voting nodes and a repair of long
/// holds.
///
/// The delay keeps the repair from adding load just after a failure. It applies only if this proxy
/// knows of no long hold.
const SETTLE_PROBES: u32 = 5;

/// The minimum delay before a repair of long holds is repeated.
///
/// A repair is repeated if it failed or had to write to a node.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The interval between repairs of long holds while every node votes and no call fails.
const REPAIR_INTERVAL: Duration = Duration::from_secs(600);

/// The minimum pause after a repair of long holds, as a multiple of the time that the repair took.
const PAUSE_FACTOR: u32 = 20;

/// Returns a counter that changes with the hold activity of any worker thread of `group`.
fn hold_activity(group: &NodeGroup) -> u32 {
    group.coordinators().map(|shard| shard.hold_activity()).fold(0, u32::wrapping_add)
}

fn log_repair(group: &NodeGroup, outcome: &Result<HoldReplicationTotals, NodeErrorKind>) {
    match outcome {
        Ok(HoldReplicationTotals { writes: 0, .. }) => {}
        Ok(HoldReplicationTotals { writes, .. }) => {
            info!(group = %group.name, writes, "repaired missing or outdated copies \
                of long holds on the nodes")
        }
        Err(why) => {
            debug!(group = %group.name, %why, "cannot repair the copies of long holds; \
                retrying")
        }
    }
}

impl NodeGroupRouter {
    /// Copies each group's long holds to the nodes that lack them, whenever a node might have
    /// missed a write. Never returns.
    ///
    /// `index_limit` is the capacity of a node's hold index. Only the simulation changes it.
    pub async fn run_hold_repairs(&self, index_limit: usize) {
        join_all(self.all.iter().map(async |versions| {
            loop {
                self.repair_holds_of(versions.current(), index_limit).await;
            }
        }))
        .await;
    }

    /// Repairs the long holds of `group` until its node addresses are reloaded.
    async fn repair_holds_of(&self, group: &NodeGroup, index_limit: usize) {
        let coordinator = group.first();
        let settle_delay = (SETTLE_PROBES * coordinator.probe_interval()).min(REPAIR_INTERVAL);
        let mut last_topology = None;
        let mut last_activity = hold_activity(group);
        let mut has_holds = false;
        let mut due = self.now() + settle_delay;
        let mut repaired_activity = last_activity;
        let mut pause_ends = self.now();
        let mut thresholds = RepairThresholds { index_limit, kept: None };

        while !coordinator.is_replaced() {
            let quorum = coordinator.quorum();
            let voters = coordinator.voters();
            let is_urgent = has_holds || group.coordinators().any(|shard| shard.has_seen_holds());

            let topology = Some((quorum, voters, self.routing.changes()));
            if topology != last_topology {
                let delay = if is_urgent { Duration::ZERO } else { settle_delay };
                due = due.min(self.now() + delay);
            }
            last_topology = topology;

            let activity = hold_activity(group);
            // Only a repair removes ended holds, which would fill the index in a long pause.
            if activity.wrapping_sub(repaired_activity) as usize >= thresholds.changes() {
                pause_ends = self.now();
            }
            if activity != last_activity {
                let pause = RETRY_DELAY.max(pause_ends.saturating_duration_since(self.now()));
                let delay = if is_urgent { pause } else { settle_delay };
                due = due.min(self.now() + delay);
            }
            last_activity = activity;

            if self.now() >= due && quorum.reached(voters.count()) {
                let started = self.now();
                let changes = self.routing.changes();
                let mut nodes_read = 0;
                let mut members_read = 0;
                let repair = async {
                    let store = coordinator.hold_store(coordinator.key_prefix()).await?;
                    has_holds = store.names().next().is_some();
                    nodes_read = store.nodes().count();
                    members_read = store.index_size();
                    self.metrics().hold_index_entries(&group.name, members_read);
                    store.repair(thresholds, |name| self.role_in_repair(group, name, changes)).await
                };
                let outcome = repair.await;
                log_repair(group, &outcome);
                let removed = outcome.as_ref().ok().map(|totals| totals.removed_members);
                thresholds.kept = removed.map(|removed| members_read.saturating_sub(removed));

                // A missing node needs no repeated repair. Its return starts one, and a hold that
                // ends meanwhile gets its tombstone from the release.
                let is_done = outcome == Ok(HoldReplicationTotals::default())
                    && (!has_holds || nodes_read >= voters.count());
                let mut pause = RETRY_DELAY;
                if let Ok(totals) = outcome {
                    let mut wanted = PAUSE_FACTOR * (self.now() - started);
                    if let Some(max_pause) = thresholds.max_pause(totals.index_updates) {
                        wanted = wanted.min(max_pause);
                    }
                    pause = pause.max(wanted);
                }
                let delay = if is_done { REPAIR_INTERVAL } else { pause };
                due = self.now() + delay;
                pause_ends = self.now() + pause;
                repaired_activity = activity;
            }

            self.env().sleep_until(self.now() + POLL_INTERVAL).await;
        }
    }

    /// Returns the role of `group` for the hold on `name`. `changes` is the routing table's change
    /// count at the start of the repair.
    fn role_in_repair(&self, group: &NodeGroup, name: &str, changes: u64) -> GroupRoleInRepair {
        if self.routing.changes() != changes {
            return GroupRoleInRepair::Receives;
        }

        let routes = self.routes();
        match routes.entry(name).map(|(_, place)| place) {
            None if *group.name == *DEFAULT_GROUP => GroupRoleInRepair::Serves,
            Some(PrefixPlacement::In(owner)) if *owner == group.name => GroupRoleInRepair::Serves,
            Some(PrefixPlacement::In(_)) if !mutant!("old-group-keeps-its-holds") => {
                GroupRoleInRepair::Left(routes.version())
            }
            Some(place) if *place.group() != group.name && *place.destination() == group.name => {
                GroupRoleInRepair::Receives
            }
            _ => GroupRoleInRepair::Undecided,
        }
    }

    /// Copies the long holds of a migrating prefix to a quorum of the destination group. `routes`
    /// is the routing table that describes the migration.
    ///
    /// In the `Copying` phase, the source group is still authoritative, so this also deletes from
    /// the destination any ended holds that an earlier migration left there.
    pub(super) async fn migrate_holds(&self, routes: &RoutingTable) -> Result<(), NodeErrorKind> {
        let Some((_, place)) = routes.moving() else { return Ok(()) };

        let source = self.group_named(place.group()).map_err(|_| NodeErrorKind::NotAwaited)?;
        let own = source.first().key_prefix();
        self.migrate_holds_under(routes, own).await?;

        // The routing table also applies to the other applications on these nodes.
        let listed = source.membership().stored_key_prefixes().into_iter();
        let others = Vec::from_iter(listed.filter(|listed| !listed.is_empty() && **listed != *own));
        for key_prefix in others {
            match self.migrate_holds_under(routes, &key_prefix).await {
                Err(why) if is_denied(&why) => {
                    warn!(%why, "cannot migrate the long holds under the key prefix of another \
                        proxy")
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    async fn migrate_holds_under(
        &self,
        routes: &RoutingTable,
        key_prefix: &str,
    ) -> Result<(), NodeErrorKind> {
        let Some((prefix, place)) = routes.moving() else { return Ok(()) };
        let from = self.group_named(place.group()).map_err(|_| NodeErrorKind::NotAwaited)?;
        let to = self.group_named(place.destination()).map_err(|_| NodeErrorKind::NotAwaited)?;

        let voters = to.first().voters();
        let destination = to.first().hold_store(key_prefix).await?;
        let source = from.first().hold_store(key_prefix).await?;
        let names: BTreeSet<&str> = source
            .names()
            .chain(destination.names())
            .filter(|name| routes.entry(name).is_some_and(|(longest, _)| longest == prefix))
            .collect();

        for names in Vec::from_iter(names).chunks(HOLD_BATCH_SIZE) {
            let source_keys = source.keys(names);
            let keys = destination.keys(names);
            let readings = destination.read(&keys).await?;
            let sources = source.read(&source_keys).await?;

            // The replies carry the nodes' routing table, and a source that has lost data has no
            // vote.
            if *self.routes() != *routes || !sources.iter().all(|reading| reading.is_from_voters())
            {
                return Err(NodeErrorKind::NotAwaited);
            }

            // In a later phase, the destination may have granted holds of its own.
            let source_decides = routes.phase(prefix) == Some(MigrationPhase::Copying);
            let goals = Vec::from_iter(sources.iter().map(|best| {
                let witness = if source_decides { Some(best) } else { None };
                destination.goal(best.best_copy(), witness)
            }));
            destination
                .copy_to_quorum(&source, &keys, &readings, &goals, &CopyPrecondition::Migrating)
                .await?;
        }

        // A node that lost data meanwhile may have been resynced before the copies arrived.
        if to.first().voters() == voters { Ok(()) } else { Err(NodeErrorKind::NotAwaited) }
    }

    /// Returns whether the group that serves `name` can store long holds.
    pub fn supports_holds(&self, name: &LockName) -> bool {
        self.coordinator_for(name).is_ok_and(|coordinator| coordinator.supports_holds())
    }

    /// Returns the remaining time of a lock that stays unavailable after its lease.
    ///
    /// The cause is a long hold or a release with `keep_for`. Returns `None` if the lock is free or
    /// has only an ordinary lease.
    pub fn hold_left(&self, name: &LockName, status: &LockStatus) -> Option<Duration> {
        let left = status.held.as_ref()?.left;
        let longest_lease = self.coordinator_for(name).ok()?.longest_lease();
        if left > longest_lease || status.is_released() { Some(left) } else { None }
    }

    /// Returns whether `left`, the remaining time of the lock `name`, is longer than any lease can
    /// last. Such a lock has a long hold.
    pub fn outlasts_leases(&self, name: &LockName, left: Duration) -> bool {
        self.lease_time_within(name, left) < left
    }

    /// Converts a lock's guaranteed remaining time to the time until its keys expire on the nodes.
    ///
    /// The difference is the clock drift margin.
    pub fn expiry_of(&self, left: Duration) -> Duration {
        let estimate = left + self.drift_margin(left);
        left + self.drift_margin(estimate)
    }

    fn drift_margin(&self, time: Duration) -> Duration {
        Duration::from_millis(self.drift().drift_ms(ceil_millis(time)))
    }

    /// Returns `left`, capped at the longest time that a lease on the lock `name` can last.
    ///
    /// `left` is the lock's remaining TTL. Any time beyond the cap belongs to a long hold.
    pub fn lease_time_within(&self, name: &LockName, left: Duration) -> Duration {
        self.coordinator_for(name).map_or(left, |coordinator| left.min(coordinator.longest_lease()))
    }

    /// Returns whether a long hold might be why an acquire of `name` was refused.
    ///
    /// `retry_after` comes from the refusal. Unlike [`Self::blocking_hold`], this does not contact
    /// the nodes.
    pub fn may_be_hold(&self, name: &LockName, retry_after: Duration) -> bool {
        self.coordinator_for(name)
            .is_ok_and(|coordinator| coordinator.may_be_hold(name, retry_after))
    }

    /// Reads the lock `name` from the nodes, and returns the lease ID and remaining time of its
    /// hold. Returns `None` if it has no hold or the read fails.
    pub async fn blocking_hold(&self, name: &LockName) -> Option<(LeaseId, Duration)> {
        let status = self.get(name).await.ok()?;
        let Some(left) = self.hold_left(name, &status) else {
            self.coordinator_for(name).ok()?.forget_hold(name);
            return None;
        };
        Some((status.held?.lease, left))
    }

    /// Deletes the placeholders that block the lock `name` on recovered nodes.
    ///
    /// Recovery writes these placeholder values, called guards, when a lock might have a long hold.
    /// Returns whether any node had one.
    pub async fn delete_hold_guards(&self, name: &LockName) -> bool {
        let Ok(coordinator) = self.coordinator_for(name) else { return false };
        coordinator.delete_hold_guards(name).await
    }
}
