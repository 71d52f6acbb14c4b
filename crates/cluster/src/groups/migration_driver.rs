//! Takes a running prefix migration through its phases.
//!
//! `redlockd_engine::operations::migration` chooses each step. Every proxy runs this loop.
//! See `docs/design/protocol/groups.md`, "Phases".

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::keyspace::routing_table::{
    MigrationPhase, MigrationTransition, PrefixPlacement, RoutingTable,
};
use redlockd_engine::operations::migration::{
    ABORT_TIMEOUT, CommitVoteCounters, CommitVoteReading, MigrationState, MigrationStep, next_step,
};
use redlockd_redis::node::calls::ballot::CommitVoteAction;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{NodeGroup, NodeGroupRouter};
use crate::coordinator::NoQuorum;

/// The interval between checks of a migration's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between checks of a migration's progress in a phase that should take only a few
/// round trips.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The timers for the current phase of a migration. They restart when the routing table changes.
struct PhaseTimers {
    table: Arc<RoutingTable>,
    /// When this proxy first saw that the node groups were ready for the current phase.
    ///
    /// They are ready once every group that the phase needs stores the routing table `table`.
    ready_since: Option<Instant>,
    /// How long the migration has been stalled.
    ///
    /// Only time during which the source group was ready counts. At `ABORT_TIMEOUT`, the proxy
    /// votes to abort. The value is a sum of poll intervals, not elapsed time, so that a pause of
    /// this process does not abort a migration.
    blocked_for: Duration,
}

impl PhaseTimers {
    fn new(table: Arc<RoutingTable>) -> Self {
        Self { table, ready_since: None, blocked_for: Duration::ZERO }
    }
}

impl NodeGroup {
    /// Returns whether a quorum can vote and a quorum stores `routes`.
    fn is_ready_for(&self, routes: &RoutingTable) -> bool {
        // Nodes without this table may still grant locks under the previous one.
        self.quorum().reached(self.nodes_with_table(routes).min(self.voting()))
    }
}

impl NodeGroupRouter {
    /// Advances prefix migrations. Never returns.
    pub(super) async fn run_migrations(&self) {
        let mut timers = PhaseTimers::new(self.routes());
        let mut restores_table = false;
        loop {
            // The age of a table counts from the first call that observes it.
            self.table_age();
            let routes = self.routes();
            if timers.table != routes {
                timers = PhaseTimers::new(routes);
            }

            restores_table = self.prepare_table_restore(restores_table).await;
            let interval = self.poll_migration(&mut timers).await;

            let is_unchanged = self.routes() == timers.table;
            let delay = if is_unchanged { interval } else { PAUSED_POLL_INTERVAL };
            self.env().sleep_until(self.now() + delay).await;
        }
    }

    /// Updates the timers and advances the migration. Returns the time until the next poll.
    async fn poll_migration(&self, timers: &mut PhaseTimers) -> Duration {
        let Some((prefix, _, state)) = self.observe_migration(&timers.table) else {
            return POLL_INTERVAL;
        };
        let is_paused = matches!(state.phase, MigrationPhase::Frozen | MigrationPhase::Paused);
        let interval = if is_paused && timers.blocked_for < ABORT_TIMEOUT {
            PAUSED_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };

        let is_ready = state.destination_is_ready
            && (state.source_is_ready || state.phase == MigrationPhase::Forced);
        if is_ready && timers.ready_since.is_none() && state.phase == MigrationPhase::Copying {
            // Holds from an earlier migration can block grants in the destination. A failure is
            // harmless, because the copy is repeated before the phase ends.
            let _ = self.migrate_holds(&timers.table).await;
        }
        if is_ready {
            timers.ready_since.get_or_insert(self.now());
        }

        // Without the automatic abort, a failed destination would leave the prefix unavailable.
        let is_blocked = state.source_is_ready && (is_paused || !state.destination_is_ready);
        let was_blocked_for = timers.blocked_for;
        timers.blocked_for = if is_blocked { was_blocked_for + interval } else { Duration::ZERO };
        let wants_abort = timers.blocked_for >= ABORT_TIMEOUT;
        if wants_abort && was_blocked_for < ABORT_TIMEOUT {
            warn!(%prefix, "the migration of a lock prefix is stalled because this proxy cannot \
                use the destination group");
        }

        let phase_age = timers.ready_since.map(|since| self.now() - since).unwrap_or_default();
        self.advance_migration(&timers.table, phase_age, wants_abort).await;
        interval
    }

    /// Returns the running migration in `routes`, or `None` if there is none.
    ///
    /// The result has the prefix, its source and destination groups, and the migration's state as
    /// this proxy sees it.
    fn observe_migration<'a>(
        &self,
        routes: &'a RoutingTable,
    ) -> Option<(&'a Arc<str>, &'a PrefixPlacement, MigrationState)> {
        let (prefix, place) = routes.moving()?;
        let from = self.group_named(place.group()).ok();
        let to = self.group_named(place.destination()).ok();

        let state = MigrationState {
            phase: routes.phase(prefix)?,
            source_is_ready: from.is_some_and(|from| from.is_ready_for(routes)),
            destination_is_ready: to
                .is_some_and(|to| to.is_ready_for(routes) && to.first().counter_can_serve()),
            phase_age: Duration::ZERO,
            longest_lease: from.into_iter().chain(to).map(NodeGroup::longest_lease).max()?,
            wants_abort: false,
            ballot: None,
            counter_is_raised: false,
        };
        Some((prefix, place, state))
    }

    /// Copies the long holds of the migrating prefix, and returns whether that succeeded. Logs an
    /// error unless it repeats the previous one.
    async fn copy_holds_or_warn(&self, routes: &RoutingTable) -> bool {
        let error = self.migrate_holds(routes).await.err();
        let previous = std::mem::replace(&mut *self.last_hold_error.lock(), error.clone());
        if error != previous
            && let Some(why) = &error
        {
            warn!(%why, "the migration of a lock prefix cannot copy its long holds; retrying");
        }
        error.is_none()
    }

    /// Advances the migration in `routes` as far as is currently possible.
    pub(super) async fn advance_migration(
        &self,
        routes: &RoutingTable,
        phase_age: Duration,
        wants_abort: bool,
    ) {
        let Some((prefix, place, state)) = self.observe_migration(routes) else { return };
        let mut state = MigrationState { phase_age, wants_abort, ..state };

        loop {
            match next_step(&state) {
                MigrationStep::Wait => return,
                MigrationStep::Exchange(ballot) => {
                    state.ballot = Some(self.ballot(routes, CommitVoteAction::Merge, ballot).await)
                }
                MigrationStep::RaiseCounter => {
                    if self.raise_destination(place, state.phase).await.is_err() {
                        return;
                    }
                    state.counter_is_raised = true;
                }
                MigrationStep::Publish(transition) => {
                    // Leases reach the destination through their renewals, but nothing renews a
                    // hold.
                    let needs_holds = matches!(transition, MigrationTransition::Advance)
                        && matches!(
                            state.phase,
                            MigrationPhase::Copying | MigrationPhase::DualWrite
                        );
                    if needs_holds && !self.copy_holds_or_warn(routes).await {
                        return;
                    }
                    return self.publish(routes, prefix, transition);
                }
            }
        }
    }

    async fn raise_destination(
        &self,
        place: &PrefixPlacement,
        phase: MigrationPhase,
    ) -> Result<(), NoQuorum> {
        let to = self.group_named(place.destination())?.first();
        if phase == MigrationPhase::Forced {
            // The source group is lost, so its counter cannot be read.
            return to.raise_tokens_above_clock().await;
        }

        let from = self.group_named(place.group())?.first();
        let upper_bound = from.token_upper_bound().await?;
        to.raise_all_tokens(upper_bound).await
    }

    fn publish(&self, routes: &RoutingTable, prefix: &str, transition: MigrationTransition) {
        let Some(next) = routes.after(prefix, transition) else { return };
        let group = next.placement_of_prefix(prefix).group().clone();
        match (transition, next.phase(prefix)) {
            (MigrationTransition::Abort, _) => {
                warn!(prefix, %group, "the migration of a lock prefix was aborted")
            }
            (_, Some(phase)) => {
                info!(prefix, ?phase, "the migration of a lock prefix advanced to its next phase")
            }
            (_, None) => info!(prefix, %group, "the migration of a lock prefix is complete"),
        }

        self.routing.learn(&Arc::new(next));
    }

    /// Reads or updates the migration's ballot, which the source group's nodes store. The ballot
    /// decides whether the migration commits or aborts.
    async fn ballot(
        &self,
        routes: &RoutingTable,
        action: CommitVoteAction<'_>,
        ballot: CommitVoteCounters,
    ) -> CommitVoteReading {
        if let Some((prefix, place)) = routes.moving()
            && let Some(number) = routes.ballot_number(prefix)
            && let Ok(source) = self.group_named(place.group())
        {
            source.first().exchange_ballot(action, number, ballot).await.reading()
        } else {
            CommitVoteReading::Unavailable
        }
    }

    /// Returns the minimum number of milliseconds until the running migration can commit, or 0 if
    /// that is unknown.
    ///
    /// A commit requires a quorum of nodes that have been in the `Copying` phase for the longest
    /// lease duration.
    pub(super) async fn earliest_commit_ms(&self) -> u64 {
        let routes = self.routes();
        let Some((prefix, place)) = routes.moving() else { return 0 };
        if routes.phase(prefix) != Some(MigrationPhase::Copying) {
            return 0;
        }
        let Some(source) = self.group_named(place.group()).ok().map(NodeGroup::membership) else {
            return 0;
        };

        match self.ballot(&routes, CommitVoteAction::Read, CommitVoteCounters::default()).await {
            CommitVoteReading::Read { longest_age, .. } => {
                let left = source.stored_max_ttl().saturating_sub(longest_age);
                u64::try_from(left.as_millis()).unwrap_or_default()
            }
            CommitVoteReading::Lost | CommitVoteReading::Unavailable => 0,
        }
    }
}
