//! Starts, aborts or forces the migration of a lock name prefix to another group of nodes.
//!
//! An operator requests these actions. `migration_driver` then takes the migration through its
//! phases. See `docs/design/protocol/groups.md`, "Starting a migration".

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join;
use redlock_types::text::format_exact_duration;
use redlockd_engine::keyspace::routing_table::{
    MigrationPhase, PrefixMigrationError, RoutingTable,
};
use redlockd_engine::operations::migration::CommitVoteCounters;
use redlockd_redis::node::calls::ballot::CommitVoteAction;
use tracing::{info, warn};

use super::{NodeGroup, NodeGroupRouter, group_error};
use crate::coordinator::{NoQuorum, NodeDiagnostic, ServerHealth};

/// How long to wait for lagging nodes to store the current routing table.
const TABLE_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a migration of locks to another group of nodes could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationStartError {
    /// The named group is not configured on this proxy.
    UnknownGroup(Arc<str>),
    /// The current routing table does not permit the migration.
    Refused(PrefixMigrationError),
    /// Required nodes or fencing counters are unavailable or not ready.
    NodesUnavailable(NoQuorum),
    /// The prefix might have migrated too recently. The field is how long to wait.
    ///
    /// Until then, keys left in the prefix's previous group could block renewals.
    TooSoon(Duration),
}

impl NodeGroupRouter {
    /// Returns the routing table that this proxy currently uses.
    pub fn routes(&self) -> Arc<RoutingTable> {
        self.routing.current()
    }

    /// Starts migrating all locks under `prefix` to the group `to`, and returns the new routing
    /// table.
    ///
    /// The migration continues in the background for the longest possible lease duration. If the
    /// prefix is migrating away from `to`, aborts that migration instead.
    pub async fn start_migration(
        &self,
        prefix: &str,
        to: &str,
    ) -> Result<Arc<RoutingTable>, MigrationStartError> {
        let until = self.now() + TABLE_SYNC_TIMEOUT;
        loop {
            let changes = self.routing.changes();
            match self.try_start_migration(prefix, to).await {
                Err(MigrationStartError::NodesUnavailable(_)) if self.now() < until => {
                    self.wait_for_routing_change(changes, until).await
                }
                outcome => return outcome,
            }
        }
    }

    fn migration_group(&self, name: &str) -> Result<&NodeGroup, MigrationStartError> {
        self.group_named(name).map_err(|_| MigrationStartError::UnknownGroup(name.into()))
    }

    async fn try_start_migration(
        &self,
        prefix: &str,
        to: &str,
    ) -> Result<Arc<RoutingTable>, MigrationStartError> {
        let to = self.migration_group(to)?;
        let routes = self.routes();
        if routes.ballot_number(prefix).is_some()
            && *routes.placement_of_prefix(prefix).group() == to.name
        {
            return self.abort_migration(&routes, to).await;
        }

        let next = routes.start(prefix, &to.name, MigrationPhase::Copying);
        let next = Arc::new(next.map_err(MigrationStartError::Refused)?);
        let from = self.migration_group(routes.placement_of_prefix(prefix).group())?;

        // Stale keys from an earlier migration would block locks.
        let left = to.longest_lease().saturating_sub(self.table_age());
        if routes.may_have_moved(prefix) && !left.is_zero() {
            return Err(MigrationStartError::TooSoon(left));
        }

        // Require every node: any one of them may later be the only node that still has the table.
        for group in [from, to] {
            if group.nodes_with_table(&routes) < group.quorum().listed() {
                return Err(MigrationStartError::NodesUnavailable(group_unavailable(group)));
            }
        }
        check_readiness(from, to).await.map_err(MigrationStartError::NodesUnavailable)?;

        // The ballot keeps one proxy from committing the migration while another aborts it.
        if let Some(number) = next.ballot_number(prefix) {
            let empty = CommitVoteCounters::default();
            let replies =
                from.first().exchange_ballot(CommitVoteAction::Create, number, empty).await;
            if replies.stored_on() < from.quorum().listed() {
                return Err(MigrationStartError::NodesUnavailable(group_unavailable(from)));
            }
        }

        // Two migrations that start at once would get the same table version, and one would be
        // lost. A compare-and-set in the default group selects one.
        if !self.default_group().propose_table(&routes, &next).await {
            return Err(MigrationStartError::NodesUnavailable(group_unavailable(
                self.default_group(),
            )));
        }

        info!(
            prefix,
            from = &*from.name,
            to = &*to.name,
            "started migrating a lock prefix to another group"
        );
        self.routing.learn(&next);
        Ok(next)
    }

    /// Votes to abort the migration in `routes`, and returns the resulting routing table. If the
    /// migration had already committed, that table assigns the prefix to the destination group.
    async fn abort_migration(
        &self,
        routes: &Arc<RoutingTable>,
        source: &NodeGroup,
    ) -> Result<Arc<RoutingTable>, MigrationStartError> {
        self.advance_migration(routes, Duration::ZERO, true).await;
        let next = self.routes();
        if next == *routes {
            Err(MigrationStartError::NodesUnavailable(group_unavailable(source)))
        } else {
            Ok(next)
        }
    }

    /// Moves all locks under `prefix` to the group `to` when their current group has lost its
    /// quorum, and returns the new routing table.
    ///
    /// The caller must ensure that the lost group's servers stay off. The prefix is unavailable for
    /// the longest possible lease duration. If the current group still has a quorum, this starts a
    /// normal migration instead.
    pub async fn force_migration(
        &self,
        prefix: &str,
        to: &str,
    ) -> Result<Arc<RoutingTable>, MigrationStartError> {
        let target = self.migration_group(to)?;
        let routes = self.routes();
        let place = routes.placement_of_prefix(prefix);
        let Some(lost) = &self.lost_group(&routes, prefix, to) else {
            return self.start_migration(prefix, to).await;
        };

        match routes.moving() {
            // An abort costs no downtime, so try it first.
            Some((moving, _)) if **moving == *prefix && *place.group() == target.name => {
                if let Ok(next) = self.start_migration(prefix, to).await {
                    return Ok(next);
                }
            }
            Some((moving, _)) if **moving == *prefix && *place.destination() == target.name => {}
            // This only checks that the table permits a new migration.
            _ => {
                routes
                    .start(prefix, to, MigrationPhase::Forced)
                    .map_err(MigrationStartError::Refused)?;
            }
        }

        if target.nodes_with_table(&routes) < target.quorum().listed() {
            return Err(MigrationStartError::NodesUnavailable(group_unavailable(target)));
        }

        let next = Arc::new(routes.force(prefix, lost, &target.name));
        let arbiter =
            if *lost == self.default_group().name { target } else { self.default_group() };
        if !arbiter.propose_table(&routes, &next).await {
            return Err(MigrationStartError::NodesUnavailable(group_unavailable(arbiter)));
        }

        warn!(
            prefix,
            from = &**lost,
            to,
            "forcing a lock name prefix out of a node group that has no quorum; its locks are \
             blocked until max_ttl passes"
        );
        self.routing.learn(&next);
        Ok(next)
    }

    /// Returns the name of the failed group that [`Self::force_migration`] would skip.
    ///
    /// That group has no quorum. Returns `None` if forcing the migration is unnecessary or would
    /// fail too.
    pub fn group_bypassed_by_force(&self, prefix: &str, to: &str) -> Option<Arc<str>> {
        let target = self.group_named(to).ok()?;
        let lost = self.lost_group(&self.routes(), prefix, to)?;
        if target.voting() == target.quorum().listed() { Some(lost) } else { None }
    }

    /// Returns the group that `prefix` would migrate from, if that group has no quorum.
    ///
    /// Returns `None` if the migration is already forced.
    fn lost_group(&self, routes: &RoutingTable, prefix: &str, to: &str) -> Option<Arc<str>> {
        let place = routes.placement_of_prefix(prefix);
        let other = if **place.group() == *to { place.destination() } else { place.group() };
        let has_quorum =
            self.group_named(other).is_ok_and(|group| group.quorum().reached(group.voting()));
        if has_quorum || routes.phase(prefix) == Some(MigrationPhase::Forced) {
            return None;
        }
        Some(other.clone())
    }

    /// Returns a lower bound on the time since the routing table last changed.
    pub(super) fn table_age(&self) -> Duration {
        let changes = self.routing.changes();
        let now = self.now();

        let (observed_changes, observed_at) = &mut *self.table_observed.lock();
        if *observed_changes != changes {
            *observed_changes = changes;
            *observed_at = now;
        }
        now - *observed_at
    }
}

impl NodeGroup {
    /// Returns the number of nodes in this group that store `routes`.
    pub(super) fn nodes_with_table(&self, routes: &RoutingTable) -> usize {
        self.membership().count_with_routes(routes)
    }

    /// Returns the maximum duration of a lease that any proxy might have granted in this group.
    pub(super) fn longest_lease(&self) -> Duration {
        self.membership().longest_lease()
    }

    /// Proposes `next` as the routing table that replaces `present`, and returns whether it was
    /// accepted. A single node arbitrates between competing proposals.
    async fn propose_table(&self, present: &RoutingTable, next: &Arc<RoutingTable>) -> bool {
        let Some((node, change)) = self.membership().proposal(present, next) else {
            return false;
        };
        self.first().change_record(node, change).await
    }
}

/// Checks that both groups of nodes can grant and renew every lease before locks are moved between
/// them.
///
/// Renewals need both groups during a migration, so starting it otherwise could end running leases.
async fn check_readiness(from: &NodeGroup, to: &NodeGroup) -> Result<(), NoQuorum> {
    if let Some(group) =
        [from, to].into_iter().find(|group| group.voting() < group.quorum().listed())
    {
        return Err(group_unavailable(group));
    }
    if let Some(group) = [from, to].into_iter().find(|group| group.is_reconfiguring()) {
        let message =
            "the group's node list is changing; retry once it is stable for max_ttl".to_owned();
        return Err(group_error(&group.name, message));
    }

    // All groups have the same drift factor, so this compares the stored `max_ttl` values.
    let needed = from.longest_lease();
    let allowed = to.longest_lease();
    if allowed < needed {
        let [allowed, needed] = [allowed, needed].map(format_exact_duration);
        let message = format!(
            "the destination group's stored max_ttl is lower than that of group {0} ({allowed} \
             instead of {needed}, including drift); run `redlockd limits set --max-ttl` to give \
             all groups the same value",
            from.name
        );
        return Err(group_error(&to.name, message));
    }

    // The test write detects a voter that is out of memory.
    try_join(from.first().probe_writes(), to.first().probe_writes()).await?;
    check_hold_access(from, to).await?;
    try_join(from.first().probe_counter(), to.first().probe_counter()).await.map(drop)
}

/// Fails if `from` has long holds and the Redis user of `to` may not use the index of long holds.
async fn check_hold_access(from: &NodeGroup, to: &NodeGroup) -> Result<(), NoQuorum> {
    let key_prefix = from.first().key_prefix();
    let source = from.first().hold_store(key_prefix).await;
    if !source.is_ok_and(|store| store.names().next().is_some()) {
        return Ok(());
    }

    let Err(why) = to.first().hold_store(key_prefix).await else { return Ok(()) };
    let message =
        format!("cannot receive long holds: {why}; `redlockd check` lists missing permissions");
    Err(group_error(&to.name, message))
}

fn group_unavailable(group: &NodeGroup) -> NoQuorum {
    let mut nodes = Vec::new();
    for node in group.nodes() {
        let (health, problem) = node.condition();
        let message =
            if health == ServerHealth::Up { "the node is up".to_owned() } else { problem };
        nodes.push(NodeDiagnostic { node: node.address, message });
    }
    NoQuorum::too_few_replies(nodes.len(), nodes)
}
