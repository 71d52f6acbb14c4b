//! Routes operations on existing leases to the groups that store their keys.
//!
//! A multi-key lease starts in one group, but a prefix migration can split its keys. Each key is
//! therefore located separately.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::{LeaseId, LockName, Ttl};
use redlockd_engine::operations::lease_machine::{GroupRole, Outcome, ReleasedBy, Verdict};
use tokio::time::Instant;

use super::lock_routing::LockLocation;
use super::{NodeGroupRouter, REROUTE_TIMEOUT};
use crate::coordinator::inspect::holder_queries::StoredLease;
use crate::coordinator::inspect::metadata_cleanup::CLEANUP_INTERVAL;
use crate::coordinator::lease::revoke::{self, LeaseStore, RevokeMode, RevokeOutcome};
use crate::coordinator::lease::{
    KeyNodeGroups, LeaseAdoption, LeaseRequest, LeaseStatus, ReleaseOutcome, RunningLeaseRequest,
};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NoQuorum};

/// The maximum number of times that an inconclusive lease check is repeated.
///
/// A check is repeated if the lease was about to expire on one of the nodes that replied.
const MAX_CHECK_REPEATS: u32 = 4;

/// The maximum pause before a lease check is repeated.
///
/// The pause lets a nearly expired copy of the lease expire, so that the other nodes decide.
const MAX_CHECK_PAUSE: Duration = Duration::from_millis(10);

impl NodeGroupRouter {
    /// Checks whether a quorum still holds a lease, and for how long.
    pub async fn check(&self, id: &LockId, received: Instant) -> Result<LeaseStatus, NoQuorum> {
        let mut repeats = 0;
        loop {
            let (run, verdict) = self.run_in_either_list(id, LeaseRequest::Check).await?;
            let status = run.status(verdict, received)?;
            if status.held || verdict.outcome != Outcome::Held {
                return Ok(status);
            }
            if repeats == MAX_CHECK_REPEATS {
                return Err(run.no_time_confirmed());
            }

            // A copy in the first quorum is about to expire, but other nodes may store the lease
            // for longer. Once that copy is gone, they decide.
            let left = Duration::from_millis(verdict.left_ms.unwrap_or_default() + 1);
            self.env().sleep_until(self.now() + left.min(MAX_CHECK_PAUSE)).await;
            repeats += 1;
        }
    }

    /// Renews a lease so that it lasts for `ttl` from now.
    pub async fn renew(
        &self,
        id: &LockId,
        ttl: Ttl,
        received: Instant,
    ) -> Result<LeaseStatus, NoQuorum> {
        let (run, verdict) = self.run_in_either_list(id, LeaseRequest::Renew(ttl)).await?;
        run.status(verdict, received)
    }

    /// Downgrades an exclusive lease to shared, keeping its fencing token.
    ///
    /// The change is atomic on each node, so no writer can acquire the lock in between. A partly
    /// applied downgrade can be retried.
    pub async fn downgrade(
        &self,
        id: &LockId,
        ttl: Ttl,
        received: Instant,
    ) -> Result<LeaseStatus, NoQuorum> {
        let (run, verdict) = self.run(id, LeaseRequest::Downgrade(ttl)).await?;
        run.status(verdict, received)
    }

    /// Generates the new lock ID for [`Self::adopt`], which takes over the lease `old`. A retry
    /// must use a higher `attempt`.
    pub fn adoption(&self, old: LockId, ttl: Ttl, attempt: u32) -> LeaseAdoption {
        self.default_group().first().adoption(old, ttl, attempt)
    }

    /// Moves a lease to a new lock ID, after which the old ID has no effect.
    ///
    /// A failure deletes nothing, so the holder keeps its previous validity.
    pub async fn adopt(
        &self,
        adoption: &mut LeaseAdoption,
        received: Instant,
    ) -> Result<LeaseStatus, NoQuorum> {
        let (run, verdict) = self.run(&adoption.old, LeaseRequest::Adopt(adoption)).await?;
        adoption.update_mode(&run);
        run.status(verdict, received)
    }

    /// Releases a lease but keeps the lock unavailable to other callers for `keep_for`.
    pub async fn release_and_keep(
        &self,
        id: &LockId,
        keep_for: Duration,
    ) -> Result<ReleaseOutcome, NoQuorum> {
        let (run, verdict) =
            self.run(id, LeaseRequest::Release(ReleasedBy::Holder, keep_for)).await?;
        run.release_outcome(verdict)
    }

    /// Releases a lease when its session ends, but lets a revoked lease expire.
    ///
    /// The client might have moved to another session. If the lease was revoked before it could be
    /// adopted there, the client might still rely on it.
    pub async fn release_unless_revoked(&self, id: &LockId) -> Result<ReleaseOutcome, NoQuorum> {
        let (run, verdict) =
            self.run(id, LeaseRequest::Release(ReleasedBy::Session, Duration::ZERO)).await?;
        run.release_outcome(verdict)
    }

    /// Deletes the metadata of released leases periodically. Never returns.
    pub(super) async fn run_metadata_cleanup(&self) {
        loop {
            self.env().sleep_until(self.now() + CLEANUP_INTERVAL).await;
            for versions in self.all.iter() {
                versions.current().coordinators().for_each(|shard| shard.clean_up_metadata());
            }
        }
    }

    /// Revokes the lease on the lock `name`. If `only` is given, revokes nothing but the lease with
    /// that ID.
    pub async fn revoke(
        &self,
        name: &LockName,
        only: Option<LeaseId>,
        revoke_mode: RevokeMode,
    ) -> Result<RevokeOutcome, NoQuorum> {
        let outcome = revoke::revoke(self, name, only, revoke_mode).await?;
        if let RevokeOutcome::Deleted(deleted) = &outcome
            && let Ok(group) = self.coordinator_for(name)
            && deleted.left > group.longest_lease()
        {
            group.on_hold_deleted(deleted.lease);
        }
        Ok(outcome)
    }

    /// Runs a lease check or renewal, and falls back to the previous node list if necessary.
    ///
    /// The fallback applies if the result is undecided and the node list has recently changed. A
    /// lease from before the change might have a quorum only in the previous list. Renewing it
    /// there also copies it to the nodes that lack it, which gives it a quorum in the current list.
    async fn run_in_either_list(
        &self,
        id: &LockId,
        request: LeaseRequest<'_>,
    ) -> Result<(RunningLeaseRequest, Verdict), NoQuorum> {
        let (run, verdict) = self.run(id, request).await?;
        if verdict.outcome != Outcome::Undecided(GroupRole::Serving) {
            return Ok((run, verdict));
        }

        let changes = self.routing.changes();
        let groups = id.key_names().map(|key| self.groups_of(id, key, request, None));
        let groups = groups.collect::<Result<Vec<_>, _>>()?;
        let has_other_list = groups.iter().any(|key| {
            key.serving.previous_quorum().is_some_and(|previous| previous != key.serving.quorum())
        });
        if !has_other_list || groups.iter().any(|key| key.is_migrating) {
            return Ok((run, verdict));
        }

        let second_run = RunningLeaseRequest::start(id, request, |index| KeyNodeGroups {
            uses_previous_list: true,
            ..groups[index]
        });
        let second = second_run.verdict().await;
        if second.outcome == Outcome::Held && self.routing.changes() == changes {
            return Ok((second_run, second));
        }
        Ok((run, verdict))
    }

    async fn run(
        &self,
        id: &LockId,
        request: LeaseRequest<'_>,
    ) -> Result<(RunningLeaseRequest, Verdict), NoQuorum> {
        let mut first = None;
        if self.routing.changes() == 0 {
            let run = self.default_group().shard_for(&id.name).start(id, request, false);
            let verdict = run.verdict().await;
            if self.routing.changes() == 0 {
                return Ok((run, verdict));
            }
            first = Some((run, verdict));
        }

        // Boxed, so that a proxy with one group does not pay for the size of this future.
        Box::pin(self.run_with_rerouting(id, request, first)).await
    }

    /// Runs a request, and repeats it if the replies show that it used an outdated routing table.
    ///
    /// `outdated` is an earlier run of the request that used an outdated table, if there was one.
    async fn run_with_rerouting(
        &self,
        id: &LockId,
        request: LeaseRequest<'_>,
        mut outdated: Option<(RunningLeaseRequest, Verdict)>,
    ) -> Result<(RunningLeaseRequest, Verdict), NoQuorum> {
        let until = self.now() + REROUTE_TIMEOUT;
        // For a request that ends the lease: where each key has been ended so far, and the first
        // run that may have ended the lease without finding out.
        let mut ended_in = vec![None; id.key_names().count()];
        let mut doubtful = None;

        loop {
            if let Some((run, verdict)) = outdated.take()
                && request.ends_lease()
            {
                for (known, group) in ended_in.iter_mut().zip(run.applied_in()) {
                    if group.is_some() {
                        *known = group;
                    }
                }
                if doubtful.is_none() && matches!(verdict.outcome, Outcome::Undecided(_)) {
                    doubtful = Some((run, verdict));
                }
            }

            let changes = self.routing.changes();
            let disturbances = self.routing.disturbances();
            let groups = id
                .key_names()
                .zip(&ended_in)
                .map(|(key, ended_in)| self.groups_of(id, key, request, ended_in.as_ref()));
            let groups = groups.collect::<Result<Vec<_>, _>>()?;
            let run = RunningLeaseRequest::start(id, request, |index| groups[index]);
            let mut verdict = run.verdict().await;

            // The nodes themselves reject an extension that their table does not allow.
            let is_extended = verdict.outcome == Outcome::Held
                && !request.ends_lease()
                && !matches!(request, LeaseRequest::Check);
            if verdict.depends_on_commit() {
                // An extension has just set both copies to the full TTL, so the ballot adds
                // nothing.
                let commit_in_ms = if is_extended { 0 } else { self.earliest_commit_ms().await };
                verdict = verdict.with_commit_in(commit_in_ms);
            }

            let is_outdated = self.routing.changes() != changes && !is_extended;
            let is_rejected = self.routing.disturbances() != disturbances
                && matches!(verdict.outcome, Outcome::Undecided(_));
            if is_outdated || (is_rejected && self.now() < until) {
                outdated = Some((run, verdict));
                self.wait_for_routing_change(changes, until).await;
                continue;
            }

            if !matches!(verdict.outcome, Outcome::NotHeld(_)) {
                return Ok((run, verdict));
            }

            // A repeated release or revocation finds no lease if an earlier run has removed it.
            if ended_in.iter().all(Option::is_some) {
                return Ok((run, Verdict { outcome: Outcome::Held, ..verdict }));
            }
            return Ok(doubtful.unwrap_or((run, verdict)));
        }
    }

    /// Returns the node groups that store `key`, one of the lease's lock names.
    ///
    /// If an earlier run of `request` has already ended the lease in some group, `ended_in` is that
    /// group.
    fn groups_of(
        &self,
        id: &LockId,
        key: &LockName,
        request: LeaseRequest<'_>,
        ended_in: Option<&Arc<Coordinator>>,
    ) -> Result<KeyNodeGroups<'_>, NoQuorum> {
        // All keys use the connections that acquired them, which keeps their requests in order.
        let mut groups = match self.locate(key, &id.name)? {
            LockLocation::In(serving) => KeyNodeGroups {
                may_receive_copies: request.ends_lease() && self.has_lagging_nodes(key),
                ..KeyNodeGroups::only(serving)
            },
            LockLocation::Moving { from, to, .. } => KeyNodeGroups {
                destination: Some(to),
                is_migrating: true,
                ..KeyNodeGroups::only(from)
            },
        };
        groups.is_applied = ended_in.is_some_and(|group| Arc::ptr_eq(group, groups.serving));
        Ok(groups)
    }

    /// Returns whether the group that serves `key` has nodes without the current routing table.
    ///
    /// If so, `key` might have just migrated. Always `false` if the table does not list its prefix.
    fn has_lagging_nodes(&self, key: &LockName) -> bool {
        let routes = self.routing.current();
        routes.entry(key.as_str()).is_some()
            && self
                .group_for(key)
                .is_ok_and(|group| group.nodes_with_table(&routes) < group.quorum().listed())
    }
}

impl LeaseStore for NodeGroupRouter {
    async fn read_leases(&self, name: &LockName) -> Result<Vec<StoredLease>, NoQuorum> {
        self.read(name, |group| group.leases_with_values(name)).await
    }

    fn longest_lease_on(&self, name: &LockName) -> Result<Duration, NoQuorum> {
        Ok(self.coordinator_for(name)?.longest_lease())
    }

    async fn end_lease(&self, id: &LockId, request: LeaseRequest<'_>) -> Result<bool, NoQuorum> {
        let (run, verdict) = self.run(id, request).await?;
        run.is_held(verdict)
    }
}
