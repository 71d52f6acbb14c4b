//! The steps that concern only long holds: the repair, a migration back, and the check that all
//! copies converge.

use std::time::Duration;

use redlockd_engine::keyspace::routing_table::DEFAULT_GROUP;

use super::{Run, STEP_MS};
use crate::oracle::Violation;
use crate::sweep::case::{CaseOperation, Event, MigrationEnd, NodeSet};
use crate::sweep::cluster::Vacuous;

/// The largest difference between the ends of equal copies. A repair tolerates one second.
const END_TOLERANCE: Duration = Duration::from_millis(1_500);

/// The time within which the copies must converge. A rival's leftover key has to expire first.
const CONVERGENCE_STEPS: usize = 12;

impl Run<'_> {
    /// Moves the prefix back to the default group, as soon as the proxy allows that.
    pub(super) async fn migrate_back(&mut self) -> Result<(), Vacuous> {
        let groups = self.current.proxy.router.clone();
        let name = self.case.kind.holder_request(self.ttl).name;
        self.cluster
            .world
            .shared
            .sleep(self.ttl.as_duration() + Duration::from_millis(STEP_MS))
            .await;
        groups
            .start_migration(self.case.kind.prefix(), DEFAULT_GROUP)
            .await
            .map_err(|_| "the migration back does not start")?;
        self.current.nodes = (0..self.case.nodes).collect();
        self.cluster
            .wait_for("the migration back does not end", || groups.group_of(&name) == DEFAULT_GROUP)
            .await
    }

    /// Checks that every node of the serving group stores the same hold or none, and that the other
    /// group stores none.
    pub(super) async fn check_convergence(&mut self) {
        let other_group: NodeSet = match self.case.event {
            Event::Migration { end: MigrationEnd::Running, .. } => return,
            Event::Migration { end: MigrationEnd::Commit, .. } => {
                (0..self.case.nodes).chain(self.cluster.spare_sites()).collect()
            }
            _ => NodeSet::EMPTY,
        };

        // A node that has executed a failed release refuses a copy (see `docs/lock-types.md`).
        let released = if self.case.operation == CaseOperation::Release {
            self.case.reached
        } else {
            NodeSet::EMPTY
        };

        let mut difference = None;
        for _ in 0..CONVERGENCE_STEPS {
            difference = self.find_difference(
                self.current.nodes.without(released),
                other_group.without(self.current.nodes),
            );
            if difference.is_none() {
                break;
            }
            self.cluster.sleep_ms(STEP_MS).await;
        }

        self.probes
            .report
            .violations
            .extend(difference.map(|what| Violation { invariant: "convergence", what }));
    }

    /// Describes a difference between the copies. No repair shortens a key that ends within the longest
    /// lease, so such keys count as missing.
    fn find_difference(&self, serving: NodeSet, other_group: NodeSet) -> Option<String> {
        let soon = self.cluster.now() + self.ttl.as_duration() + END_TOLERANCE;
        let copy = |site| self.cluster.locks(site).pop();
        let is_long = |site: &usize| copy(*site).is_some_and(|(_, ends)| ends > soon);
        if let Some(site) = other_group.iter().find(is_long) {
            return Some(format!("node {site} keeps a hold that has moved to another group"));
        }
        let first = serving.iter().find(is_long)?;
        let (value, ends) = copy(first)?;
        let differs = |site: &usize| {
            copy(*site)
                .is_none_or(|other| other.0 != value || other.1.abs_diff(ends) > END_TOLERANCE)
        };
        serving
            .iter()
            .find(differs)
            .map(|site| format!("the nodes {first} and {site} store different copies of a hold"))
    }
}
