//! Starts, aborts or forces the migration of a lock name prefix to another group of nodes.
//!
//! An operator requests these actions (protocol section 12). `migration_driver` then takes the
//! migration through its phases.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join;
use redlockd_engine::migration::CommitVoteCounters;
use redlockd_engine::mutant;
use redlockd_engine::routing_table::{MigrationPhase, PrefixMigrationError, RoutingTable};
use tracing::{info, warn};

use super::{NodeGroup, NodeGroupRouter};
use crate::coordinator::migration_commit_vote::CommitVoteAction;
use crate::coordinator::{NoQuorum, NodeDiagnostic, ServerStatusSnapshot};
use crate::node::membership::SharedMembershipState;

/// How long to wait for lagging nodes to store the current routing table.
const TABLE_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a migration of locks to another group of nodes could not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationStartError {
    /// The named group is not configured on this proxy.
    Unknown(Arc<str>),
    /// The current routing table does not permit the migration.
    Not(PrefixMigrationError),
    /// Required nodes or fencing counters are unavailable or not ready.
    Missing(NoQuorum),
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
                Err(MigrationStartError::Missing(_)) if self.now() < until => {
                    self.wait_for_routing_change(changes, until).await
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_start_migration(
        &self,
        prefix: &str,
        to: &str,
    ) -> Result<Arc<RoutingTable>, MigrationStartError> {
        let group = |name: &str| {
            self.group_named(name).map_err(|_| MigrationStartError::Unknown(name.into()))
        };
        let (to, routes) = (group(to)?, self.routes());
        if routes.ballot_number(prefix).is_some()
            && *routes.placement_of_prefix(prefix).group() == to.name
        {
            return self.abort_migration(&routes, to).await;
        }
        let next = Arc::new(
            routes
                .start(prefix, &to.name, MigrationPhase::Copying)
                .map_err(MigrationStartError::Not)?,
        );
        let from = group(routes.placement_of_prefix(prefix).group())?;
        let left = to.longest_lease().saturating_sub(self.table_age());
        if routes.may_have_moved(prefix) && !left.is_zero() && !mutant!("names-come-back-at-once") {
            return Err(MigrationStartError::TooSoon(left));
        }
        // Require every node: any one of them may later be the only node that still has the table.
        if let Some(behind) = [from, to]
            .into_iter()
            .find(|group| group.nodes_with_table(&routes) < group.quorum().listed())
        {
            return Err(MigrationStartError::Missing(group_unavailable(behind)));
        }
        check_readiness(from, to).await.map_err(MigrationStartError::Missing)?;
        if let Some(number) = next.ballot_number(prefix)
            && from
                .first()
                .exchange_ballot(CommitVoteAction::Create, number, CommitVoteCounters::default())
                .await
                .stored_on()
                < from.quorum().listed()
        {
            return Err(MigrationStartError::Missing(group_unavailable(from)));
        }
        if !mutant!("moves-begin-anywhere")
            && !self.default_group().propose_table(&routes, &next).await
        {
            return Err(MigrationStartError::Missing(group_unavailable(self.default_group())));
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
            Err(MigrationStartError::Missing(group_unavailable(source)))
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
        let target = self.group_named(to).map_err(|_| MigrationStartError::Unknown(to.into()))?;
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
            _ => drop(
                routes
                    .start(prefix, to, MigrationPhase::Forced)
                    .map_err(MigrationStartError::Not)?,
            ),
        }
        if target.nodes_with_table(&routes) < target.quorum().listed() {
            return Err(MigrationStartError::Missing(group_unavailable(target)));
        }
        let next = Arc::new(routes.force(prefix, lost, &target.name));
        let arbiter =
            if *lost == self.default_group().name { target } else { self.default_group() };
        if !arbiter.propose_table(&routes, &next).await {
            return Err(MigrationStartError::Missing(group_unavailable(arbiter)));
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
        self.lost_group(&self.routes(), prefix, to)
            .filter(|_| target.voting() == target.quorum().listed())
    }

    /// Returns the group that `prefix` would migrate from, if that group has no quorum.
    ///
    /// Returns `None` if the migration is already forced.
    fn lost_group(&self, routes: &RoutingTable, prefix: &str, to: &str) -> Option<Arc<str>> {
        let place = routes.placement_of_prefix(prefix);
        let other = if **place.group() == *to { place.destination() } else { place.group() };
        let has_quorum =
            self.group_named(other).is_ok_and(|group| group.quorum().reached(group.voting()));
        (!has_quorum && routes.phase(prefix) != Some(MigrationPhase::Forced)).then(|| other.clone())
    }

    /// Returns a lower bound on the time since the routing table last changed.
    pub(super) fn table_age(&self) -> Duration {
        let (changes, now) = (self.routing.changes(), self.now());
        let mut seen = self.table_observed.lock();
        if seen.0 != changes {
            *seen = (changes, now);
        }
        now - seen.1
    }
}

impl NodeGroup {
    pub(super) fn membership(&self) -> Option<&SharedMembershipState> {
        self.shards[0].membership.as_deref()
    }

    /// Returns the number of nodes in this group that store `routes`.
    pub(super) fn nodes_with_table(&self, routes: &RoutingTable) -> usize {
        self.membership().map_or(0, |membership| membership.count_with_routes(routes))
    }

    /// Returns the maximum duration of a lease that any proxy might have granted in this group.
    pub(super) fn longest_lease(&self) -> Duration {
        self.membership().map(SharedMembershipState::longest_lease).unwrap_or_default()
    }

    /// Proposes `next` as the routing table that replaces `present`, and returns whether it was
    /// accepted. A single node arbitrates between competing proposals.
    async fn propose_table(&self, present: &RoutingTable, next: &Arc<RoutingTable>) -> bool {
        let Some((node, change)) =
            self.membership().and_then(|membership| membership.proposal(present, next))
        else {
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
        let said =
            "the group's node list is changing; retry once it is stable for max_ttl".to_owned();
        return Err(NoQuorum {
            needed: 0,
            nodes: vec![NodeDiagnostic { node: format!("group {}", group.name).into(), said }],
        });
    }
    // All groups have the same drift factor, so this compares the stored `max_ttl` values.
    let (needed, allowed) = (from.longest_lease(), to.longest_lease());
    if allowed < needed {
        let message = format!(
            "the destination group's stored max_ttl is lower than that of group {0} ({allowed:?} \
             instead of {needed:?}, including drift); run `redlockd limits set --max-ttl` to give \
             all groups the same value",
            from.name
        );
        return Err(NoQuorum {
            needed: 0,
            nodes: vec![NodeDiagnostic {
                node: format!("group {}", to.name).into(),
                said: message,
            }],
        });
    }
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
    let said =
        format!("cannot receive long holds: {why}; `redlockd check` lists missing permissions");
    Err(NoQuorum {
        needed: 0,
        nodes: vec![NodeDiagnostic { node: format!("group {}", to.name).into(), said }],
    })
}

fn group_unavailable(group: &NodeGroup) -> NoQuorum {
    let diagnostic = |node: ServerStatusSnapshot| {
        let message = Some(node.condition().1).filter(|why| !why.is_empty());
        NodeDiagnostic {
            node: node.address,
            said: message.unwrap_or_else(|| "the node is up".to_owned()),
        }
    };
    let nodes: Vec<NodeDiagnostic> = group.nodes().into_iter().map(diagnostic).collect();
    NoQuorum { needed: nodes.len(), nodes }
}
