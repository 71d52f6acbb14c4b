//! Routes acquires and reads of a lock to the group of nodes that serves it.
//!
//! An acquire can request a long hold, which keeps the lock unavailable after its lease has ended.

use std::sync::Arc;

use redlockd_engine::keyspace::routing_table::{DEFAULT_GROUP, MigrationPhase, PrefixPlacement};
use redlockd_engine::lease::{LeaseId, LockName};
use redlockd_engine::waiting::backoff::RETRY;
use tokio::sync::oneshot;

use super::{NodeGroupRouter, REROUTE_TIMEOUT, dual_write, routing_error};
use crate::coordinator::acquire::grant::Grant;
use crate::coordinator::acquire::request::{AcquireError, AcquireRequest};
use crate::coordinator::holds;
use crate::coordinator::inspect::hierarchical_locks::RelatedPathLocks;
use crate::coordinator::inspect::holder_queries::{HolderInfo, LockStatus};
use crate::coordinator::{Coordinator, NoQuorum, acquire};

/// The node group that serves a lock name, or both groups during a migration. Each group is
/// represented by its coordinator.
#[derive(Clone, Copy)]
pub(super) enum LockLocation<'a> {
    /// The lock is in a single group.
    In(&'a Arc<Coordinator>),
    /// The lock is migrating between groups.
    Moving { from: &'a Arc<Coordinator>, to: &'a Arc<Coordinator>, phase: MigrationPhase },
}

impl LockLocation<'_> {
    /// Returns the serving group, followed by the destination group of a migration.
    fn groups(self) -> Vec<Arc<Coordinator>> {
        match self {
            Self::In(group) => vec![group.latest().clone()],
            Self::Moving { from, to, .. } => vec![from.latest().clone(), to.latest().clone()],
        }
    }

    /// Acquires the lock in the node group that serves it, or in both groups during a migration.
    /// Fails while a migration has paused grants.
    async fn acquire(self, spec: &AcquireRequest) -> Result<Grant, AcquireError> {
        match self {
            Self::In(coordinator) => coordinator.acquire(spec.clone()).await,
            Self::Moving {
                from,
                to,
                phase: phase @ (MigrationPhase::Copying | MigrationPhase::DualWrite),
            } => dual_write::acquire(from, to, phase, spec).await,
            Self::Moving { .. } => Err(migration_in_progress()),
        }
    }
}

impl NodeGroupRouter {
    /// Returns the node groups that serve the lock `key`.
    ///
    /// `name` is the lease's first lock name. It selects the worker thread in each group, so that
    /// all keys of a multi-key lease use the same connections.
    pub(super) fn locate(
        &self,
        key: &LockName,
        name: &LockName,
    ) -> Result<LockLocation<'_>, NoQuorum> {
        let routes = self.routing.current();
        let Some((prefix, place)) = routes.entry(key.as_str()) else {
            return Ok(LockLocation::In(self.default_group().shard_for(name)));
        };

        match routes.phase(prefix) {
            None => Ok(LockLocation::In(self.group_named(place.group())?.shard_for(name))),
            Some(MigrationPhase::Forced) => Err(routing_error(format!(
                "this lock's prefix is being moved from the lost group {}, and is unavailable \
                 until that group's leases have expired",
                place.group()
            ))),
            Some(phase) => Ok(LockLocation::Moving {
                from: self.group_named(place.group())?.shard_for(name),
                to: self.group_named(place.destination())?.shard_for(name),
                phase,
            }),
        }
    }

    /// Returns two lock names that are not served by the same groups of nodes, if `names` contains
    /// such a pair.
    pub fn find_split_names<'a>(
        &self,
        mut names: impl Iterator<Item = &'a LockName>,
    ) -> Option<(&'a LockName, &'a LockName)> {
        let routes = self.routing.current();
        let first = names.next()?;
        names
            .find(|name| routes.place(name.as_str()) != routes.place(first.as_str()))
            .map(|other| (first, other))
    }

    /// Returns whether the default group is the only one and serves every name.
    fn is_single_group(&self) -> bool {
        self.all.len() == 1 && self.routing.changes() == 0
    }

    /// Acquires a lock in the group that serves it. See [`Coordinator::acquire`].
    pub async fn acquire(&self, spec: AcquireRequest) -> Result<Grant, AcquireError> {
        if self.is_single_group() && spec.options.hold_for.is_none() {
            return self.default_group().shard_for(&spec.name).acquire(spec).await;
        }

        // Box rarely used paths: they would otherwise enlarge every request's future, which is
        // copied.
        Box::pin(self.acquire_routed(spec)).await
    }

    /// Acquires a lock and sends the result to `answer`. The future must be polled to completion.
    /// To cancel the attempt, drop the receiver of `answer`.
    pub async fn acquire_with_reply(
        &self,
        spec: AcquireRequest,
        mut answer: oneshot::Sender<Result<Grant, AcquireError>>,
    ) {
        if self.is_single_group() && spec.options.hold_for.is_none() {
            return acquire::run(self.default_group().shard_for(&spec.name).clone(), spec, answer)
                .await;
        }

        tokio::select! {
            biased;
            () = answer.closed() => {}
            // The acquire future cleans up when dropped. If the caller is gone, `send` returns the
            // grant, and dropping it releases the lock.
            outcome = Box::pin(self.acquire_routed(spec)) => drop(answer.send(outcome)),
        }
    }

    /// Acquires a lock in the groups that the routing table assigns it to.
    ///
    /// Retries if the table changes meanwhile.
    async fn acquire_routed(&self, spec: AcquireRequest) -> Result<Grant, AcquireError> {
        if let Some(why) = spec
            .names()
            .find_map(|name| self.routing_mismatch(self.configured.entry(name.as_str())?))
        {
            return Err(AcquireError::NoQuorum(routing_error(why)));
        }

        let hold_for = spec.options.hold_for;
        let wait_ends = spec.wait_ends(self.drift());
        let until = (self.now() + REROUTE_TIMEOUT).max(wait_ends);
        let mut failures = 0;
        loop {
            let changes = self.routing.changes();
            let disturbances = self.routing.disturbances();
            let place = self.placement(&spec.name);
            if spec.keys.is_some() && self.find_split_names(spec.names()).is_some() {
                return Err(AcquireError::NoQuorum(routing_error(
                    "the requested names span more than one group because some of them are \
                     migrating"
                        .to_owned(),
                )));
            }

            let location = self.locate(&spec.name, &spec.name);
            let is_migrating = matches!(
                place,
                Some(PrefixPlacement::Both { .. } | PrefixPlacement::Leaving { .. })
            );
            let mut outcome = match location.clone() {
                Ok(location) => location.acquire(&spec).await,
                Err(unknown) => Err(AcquireError::NoQuorum(unknown)),
            };
            let is_extending = outcome.is_ok() && hold_for.is_some();
            if let Some(hold_for) = hold_for
                && let Ok(location) = location
            {
                outcome = async {
                    holds::creation::extend(outcome?, location.groups(), hold_for, &spec).await
                }
                .await;
            }

            // If the phase changed, the token may be one that the destination's counter was not
            // raised above. Dropping the grant releases it.
            let has_stayed = if is_migrating {
                self.routing.changes() == changes
            } else {
                self.placement(&spec.name) == place
            };
            let failure = match outcome {
                Ok(grant) if has_stayed => return Ok(grant),
                Ok(_) => migration_in_progress(),
                Err(failure) => failure,
            };

            let retry_until = match failure {
                AcquireError::NoQuorum(_)
                    if is_migrating || self.routing.disturbances() != disturbances =>
                {
                    until
                }
                _ if is_extending => wait_ends,
                // The source group has already waited, but the copy can fail too.
                AcquireError::TooLate { .. } | AcquireError::NoToken(_) if is_migrating => {
                    wait_ends
                }
                _ => return Err(failure),
            };
            // An attempt under an outdated table can spend all its time on an unresponsive group.
            if self.now() >= retry_until && self.routing.changes() == changes {
                return Err(failure);
            }

            failures += 1;
            let retry_at = self.now() + RETRY.delay(failures, self.env().random());
            self.wait_for_routing_change(changes, retry_until.min(retry_at)).await;
            if spec.deadline.is_some_and(|deadline| self.now() >= deadline) {
                return Err(AcquireError::Deadline);
            }
        }
    }

    fn placement(&self, name: &LockName) -> Option<PrefixPlacement> {
        self.routing.current().place(name.as_str()).cloned()
    }

    /// Runs a read in the group that serves `name`.
    ///
    /// The replies can carry a newer routing table that assigns the name to another group. The read
    /// is then repeated there, because the previous group keeps stale keys.
    pub(super) async fn read<'a, T, F: Future<Output = Result<T, NoQuorum>>>(
        &'a self,
        name: &LockName,
        read: impl Fn(&'a Coordinator) -> F,
    ) -> Result<T, NoQuorum> {
        loop {
            let coordinator = self.coordinator_for(name)?;
            let outcome = read(coordinator).await;
            if Arc::ptr_eq(coordinator, self.coordinator_for(name)?) {
                return outcome;
            }
        }
    }

    /// Returns the holders of a lock and its state on each node.
    pub async fn get(&self, name: &LockName) -> Result<LockStatus, NoQuorum> {
        self.read(name, |group| group.get(name)).await
    }

    /// Returns the index and holder of each occupied slot of a semaphore.
    pub async fn holders(
        &self,
        semaphore: &LockName,
        slots: u32,
    ) -> Result<Vec<(u32, HolderInfo)>, NoQuorum> {
        self.read(semaphore, |group| group.holders(semaphore, slots)).await
    }

    /// Returns the locks held on the ancestors and descendants of a hierarchical lock name such as
    /// `//a/b`.
    pub async fn related_path_locks(&self, name: &LockName) -> Result<RelatedPathLocks, NoQuorum> {
        self.read(name, |group| group.related_path_locks(name)).await
    }

    /// Returns the number of callers waiting for `name` at this proxy.
    pub fn waiters(&self, name: &LockName) -> usize {
        self.coordinator_for(name).map_or(0, |coordinator| coordinator.waiters(name))
    }

    /// Returns the IDs of the leases on `name`, latest expiry first.
    pub async fn leases(&self, name: &LockName) -> Result<Vec<LeaseId>, NoQuorum> {
        self.read(name, |group| group.leases(name)).await
    }

    /// Returns the name of the group that serves `name`, or a description of both groups during a
    /// migration.
    pub fn group_of(&self, name: &LockName) -> String {
        self.routing
            .current()
            .place(name.as_str())
            .map_or_else(|| DEFAULT_GROUP.to_owned(), ToString::to_string)
    }
}

/// Returns the error for the brief pause in grants while locks move to another group of nodes.
///
/// The destination group's fencing counter is raised during this pause.
fn migration_in_progress() -> AcquireError {
    let message = "this lock's prefix is migrating to another group and grants are briefly paused; \
        retry shortly";
    AcquireError::NoQuorum(routing_error(message.to_owned()))
}
