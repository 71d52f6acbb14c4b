//! Repairs the long holds of every group, and moves them with a migrating prefix.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::lease::{LeaseId, LockName};
use redlockd_engine::lease_identity::is_minimum_hold;
use redlockd_engine::mutant;
use redlockd_engine::reply::NodeErrorKind;
use redlockd_engine::routing_table::{DEFAULT_GROUP, MigrationPhase, RoutingTable};
use tracing::{debug, info, warn};

use super::{NodeGroup, NodeGroupRouter};
use crate::coordinator::hold_repair::{HOLD_BATCH_SIZE, is_denied};
use crate::coordinator::holder_queries::{LockStatus, NodeLockState};

/// The interval between checks of which nodes vote.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of probe intervals between a change of the voting nodes and the repair, if this proxy
/// knows of no hold. This keeps the reads away from the reconnects and cleanups after a failure.
const SETTLE_PROBES: u32 = 5;

/// The delay before a repair is repeated because it failed or changed something.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The interval between repairs while the same nodes vote.
const REPAIR_INTERVAL: Duration = Duration::from_secs(600);

impl NodeGroupRouter {
    /// Repairs the holds of each group whenever its voting nodes change. Never returns.
    pub(super) async fn run_hold_repairs(&self) {
        join_all(self.all.iter().map(|group| self.repair_holds_of(group))).await;
    }

    async fn repair_holds_of(&self, group: &NodeGroup) {
        let coordinator = group.first();
        let settle_delay = (SETTLE_PROBES * coordinator.probe_interval()).min(REPAIR_INTERVAL);
        let (mut seen, mut due, mut has_holds) = (None, self.now() + settle_delay, false);
        loop {
            let (quorum, voters) = (coordinator.quorum(), coordinator.voters());
            if seen.replace((quorum, voters)) != Some((quorum, voters)) {
                let is_urgent = has_holds || coordinator.has_seen_holds();
                due = due.min(self.now() + if is_urgent { Duration::ZERO } else { settle_delay });
            }
            if self.now() >= due && quorum.reached(voters.count()) && !mutant!("holds-are-not-repaired") {
                // A destination group stores only some copies until the migration has written all.
                let serves =
                    |name: &str| *self.routes().place(name).map_or(DEFAULT_GROUP, |place| place.group()) == *group.name;
                let repair = async {
                    let store = coordinator.hold_store(coordinator.key_prefix()).await?;
                    has_holds = store.names().next().is_some();
                    store.repair(serves).await
                };
                let outcome = repair.await;
                match &outcome {
                    Ok(0) => {}
                    Ok(writes) => info!(group = %group.name, writes, "repaired the copies of long holds"),
                    Err(why) => debug!(group = %group.name, %why, "cannot repair the copies of long holds; retrying"),
                }
                due = self.now() + if outcome == Ok(0) { REPAIR_INTERVAL } else { RETRY_DELAY };
            }
            self.env().sleep_until(self.now() + POLL_INTERVAL).await;
        }
    }

    /// Copies the holds under the migrating prefix of `routes` to a quorum of the destination group.
    ///
    /// While the source group alone decides, this also deletes the destination's holds that have
    /// ended since an earlier migration.
    pub(super) async fn migrate_holds(&self, routes: &RoutingTable) -> Result<(), NodeErrorKind> {
        let Some((_, place)) = routes.moving().filter(|_| !mutant!("holds-stay-behind")) else { return Ok(()) };
        let source = self.group_named(place.group()).map_err(|_| NodeErrorKind::NotAwaited)?;
        let own = source.first().key_prefix();
        self.migrate_holds_under(routes, own).await?;
        // The routing table also applies to the other applications on these nodes.
        let listed = source.shards[0].membership.iter().flat_map(|membership| membership.stored_key_prefixes());
        for key_prefix in Vec::from_iter(listed.filter(|listed| !listed.is_empty() && **listed != *own)) {
            match self.migrate_holds_under(routes, &key_prefix).await {
                Err(why) if is_denied(&why) => {
                    warn!(%why, "cannot migrate the long holds under the key prefix of another proxy")
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    async fn migrate_holds_under(&self, routes: &RoutingTable, key_prefix: &str) -> Result<(), NodeErrorKind> {
        let Some((prefix, place)) = routes.moving() else { return Ok(()) };
        let [Ok(from), Ok(to)] = [place.group(), place.destination()].map(|name| self.group_named(name)) else {
            return Err(NodeErrorKind::NotAwaited);
        };
        let voters = to.first().voters();
        let (destination, source) = (to.first().hold_store(key_prefix).await?, from.first().hold_store(key_prefix).await?);
        let is_moving = |name: &&str| routes.entry(name).is_some_and(|(longest, _)| longest == prefix);
        let names: BTreeSet<&str> = source.names().chain(destination.names()).filter(is_moving).collect();
        for names in Vec::from_iter(names).chunks(HOLD_BATCH_SIZE) {
            let (source_keys, keys) = (source.keys(names), destination.keys(names));
            let (readings, sources) = (destination.read(&keys).await?, source.read(&source_keys).await?);
            // The replies carry the nodes' routing table, and a source that has lost data has no vote.
            if *self.routes() != *routes || !sources.iter().all(|reading| reading.is_from_voters()) {
                return Err(NodeErrorKind::NotAwaited);
            }
            for ((key, reading), source) in keys.iter().zip(&readings).zip(&sources) {
                if routes.phase(prefix) == Some(MigrationPhase::Copying) && !mutant!("stale-holds-move-back") {
                    destination.delete_stale(key, reading, source).await;
                }
            }
            destination.copy_from(&source, &keys, &readings, &sources).await?;
        }
        // A node that lost data meanwhile may have been resynced before the copies arrived.
        if to.first().voters() == voters { Ok(()) } else { Err(NodeErrorKind::NotAwaited) }
    }

    /// Returns whether the group that serves `name` can store long holds.
    pub fn supports_holds(&self, name: &LockName) -> bool {
        self.coordinator_for(name).is_ok_and(|coordinator| coordinator.supports_holds())
    }

    /// Returns the remaining time of a lock's long hold or minimum hold. Returns `None` if the lock
    /// is free or has a plain lease.
    pub fn hold_left(&self, name: &LockName, status: &LockStatus) -> Option<Duration> {
        let is_released = |(_, vote): &(_, NodeLockState)| {
            let NodeLockState::Holder(stored) = vote else { return false };
            stored.value.as_deref().is_some_and(is_minimum_hold)
        };
        let (left, longest_lease) = (status.held.as_ref()?.left, self.coordinator_for(name).ok()?.longest_lease());
        (left > longest_lease || status.votes.iter().any(is_released)).then_some(left)
    }

    /// Limits the remaining time of the key `name` to the time for which its lease can be valid.
    pub fn lease_time_within(&self, name: &LockName, left: Duration) -> Duration {
        self.coordinator_for(name).map_or(left, |coordinator| left.min(coordinator.longest_lease()))
    }

    /// Returns whether a refusal of `name` with this retry time is worth a call of
    /// [`Self::blocking_hold`].
    pub fn may_be_hold(&self, name: &LockName, retry_after: Duration) -> bool {
        self.coordinator_for(name).is_ok_and(|coordinator| coordinator.may_be_hold(name, retry_after))
    }

    /// Returns the lease and the remaining time of the hold on `name`, or `None` if the nodes confirm
    /// none.
    pub async fn blocking_hold(&self, name: &LockName) -> Option<(LeaseId, Duration)> {
        let status = self.get(name).await.ok()?;
        let Some(left) = self.hold_left(name, &status) else {
            self.coordinator_for(name).ok()?.forget_hold(name);
            return None;
        };
        Some((status.held?.lease, left))
    }

    /// Deletes the guards that a resync has written in place of a long hold on `name`. Returns
    /// whether any node had one.
    pub async fn delete_hold_guards(&self, name: &LockName) -> bool {
        let Ok(coordinator) = self.coordinator_for(name) else { return false };
        coordinator.delete_hold_guards(name).await
    }
}
