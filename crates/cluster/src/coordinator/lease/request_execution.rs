//! Runs a request on all keys of a lease, and converts the combined result to a response.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::format_exact_duration;
use redlockd_engine::lease::validity::{self, RequestTimeSpent, Validity, ceil_millis};
use redlockd_engine::lease::{HoldMode, Ttl};
use redlockd_engine::operations::lease_machine::{
    KeyStateMachine, LeaseOperation, Loss, Outcome, ReleasedBy, Verdict,
};
use redlockd_redis::metrics::{LossReason, RenewalOutcome};
use redlockd_redis::node::link::NodeLink;
use tokio::time::Instant;

use super::key_operation_driver::{KeyNodeGroups, KeyOperationDriver};
use super::{LeaseAdoption, LeaseStatus, ReleaseOutcome};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NoQuorum, operation_log};

/// The minimum time that a release is assumed to need to reach a quorum.
///
/// A release waits for slow nodes until twice that time has passed, because it needs no tombstone
/// if it reaches every node.
const MIN_QUORUM_TIME: Duration = Duration::from_millis(5);

/// A request that applies to every key of a lease.
#[derive(Clone, Copy)]
pub(crate) enum LeaseRequest<'a> {
    Check,
    Renew(Ttl),
    Downgrade(Ttl),
    Adopt(&'a LeaseAdoption),
    Revoke,
    Delete,
    /// A release. The duration is how long the lock stays unavailable afterwards, and may be zero.
    Release(ReleasedBy, Duration),
}

impl LeaseRequest<'_> {
    pub(crate) fn ends_lease(self) -> bool {
        matches!(self, Self::Revoke | Self::Delete | Self::Release(..))
    }

    /// Starts this request on `key`, which has the position `index` in `lease`.
    fn start_key(
        self,
        lease: &LockId,
        index: usize,
        key: LockId,
        groups: KeyNodeGroups<'_>,
    ) -> Arc<KeyOperationDriver> {
        let operation = self.operation(lease, index, &key, groups.serving);
        KeyOperationDriver::start(key, operation, groups)
    }

    /// Returns the operation that this request performs on one key of `lease`.
    ///
    /// `key` is a lock ID for that key alone, and `index` is the key's position in the lease.
    fn operation(
        self,
        lease: &LockId,
        index: usize,
        key: &LockId,
        group: &Coordinator,
    ) -> LeaseOperation {
        match self {
            Self::Check => LeaseOperation::Check,
            Self::Renew(ttl) => LeaseOperation::Renew(ttl),
            Self::Downgrade(ttl) => LeaseOperation::Downgrade(ttl),
            Self::Adopt(LeaseAdoption { new, ttl, .. }) => {
                let key = new.keys.as_ref().and_then(|keys| keys.0.get(index));
                LeaseOperation::Adopt(*ttl, key.map_or(&new.value, |key| &key.value).clone())
            }
            Self::Revoke => LeaseOperation::Revoke,
            Self::Delete => LeaseOperation::Delete,
            // Only the requested name gets the minimum hold. Its ancestors are released.
            Self::Release(_, hold)
                if !hold.is_zero() && key.mode == HoldMode::Exclusive && key.name == lease.name =>
            {
                let ms = ceil_millis(hold);
                LeaseOperation::MinimumHold(ms + group.drift().drift_ms(ms))
            }
            Self::Release(by, _) => LeaseOperation::Release(by),
        }
    }
}

/// A request that is running on all keys of a lease. Dropping it does not cancel the request.
pub(crate) struct RunningLeaseRequest {
    first: Arc<KeyOperationDriver>,
    /// The other keys. Most leases have none, and then need no allocation.
    rest: Vec<Arc<KeyOperationDriver>>,
    started: Instant,
    suspend_count: u32,
}

impl RunningLeaseRequest {
    /// Starts `request`. `groups_of` returns the groups that store the key with a given index.
    pub(crate) fn start<'a>(
        lease: &LockId,
        request: LeaseRequest<'_>,
        groups_of: impl Fn(usize) -> KeyNodeGroups<'a>,
    ) -> Self {
        let serving = groups_of(0).serving;
        let started = serving.now();
        let suspend_count = serving.suspend_count();

        let mut keys = lease.parts().unwrap_or_default().into_iter().enumerate();
        let first_key = match keys.next() {
            Some((_, key)) => key,
            None => lease.clone(),
        };
        let first = request.start_key(lease, 0, first_key, groups_of(0));
        let rest = keys
            .map(|(index, key)| request.start_key(lease, index, key, groups_of(index)))
            .collect();
        Self { first, rest, started, suspend_count }
    }

    fn keys(&self) -> impl Iterator<Item = &Arc<KeyOperationDriver>> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    /// Waits for every key, and returns the result for the whole lease. Call this only once.
    pub(crate) async fn verdict(&self) -> Verdict {
        tokio::select! {
            biased;
            verdict = self.combined_verdict() => verdict,
            never = self.skip_slow_nodes(), if ends_lease(&self.first) => never,
        }
    }

    /// Stops waiting for slow nodes after twice the time that all keys took to reach a quorum, or
    /// at the quorum if a node's last call took longer than that.
    async fn skip_slow_nodes(&self) -> ! {
        let serving = &*self.first.serving;
        let env = &*serving.env;
        // Most releases finish during this sleep, which saves them the wake-up at the quorum.
        if slowest_round_trip(serving.links.iter()) <= 2 * MIN_QUORUM_TIME {
            serving.release_timer.sleep_until(env, self.started + MIN_QUORUM_TIME).await;
        }
        for key in self.keys() {
            key.applied().await;
        }

        let timeout = 2 * MIN_QUORUM_TIME.max(env.now() - self.started);
        let members = serving.quorum().members().map(|node| &serving.links[node]);
        if slowest_round_trip(members) <= timeout {
            env.sleep_until(self.started + timeout).await;
        }
        for key in self.keys() {
            key.skip_slow_nodes();
        }
        pending().await
    }

    async fn combined_verdict(&self) -> Verdict {
        let mut verdict = self.first.verdict().await;
        for key in &self.rest {
            verdict = verdict.and(key.verdict().await, ends_lease(key));
        }
        verdict
    }

    /// Returns the node group that has applied the request to each key, or `None` for a key if no
    /// group has.
    pub(crate) fn applied_in(&self) -> impl Iterator<Item = Option<Arc<Coordinator>>> {
        self.keys().map(|key| key.applied_in())
    }

    /// Returns whether a quorum held the lease, or `Err` if too few nodes replied to decide.
    pub(crate) fn is_held(&self, verdict: Verdict) -> Result<bool, NoQuorum> {
        let Outcome::Undecided(role) = verdict.outcome else {
            return Ok(verdict.outcome == Outcome::Held);
        };

        let cause = self.keys().find(|key| {
            key.inspect(KeyStateMachine::verdict).is_some_and(|own| own.outcome == verdict.outcome)
        });
        Err(cause.unwrap_or(&self.first).no_quorum(role))
    }

    /// Returns the response to a release, and records in the metrics how long the lock was held.
    pub(crate) fn release_outcome(&self, verdict: Verdict) -> Result<ReleaseOutcome, NoQuorum> {
        if !self.is_held(verdict)? {
            return Ok(ReleaseOutcome::NotHeld);
        }

        let KeyOperationDriver { serving, id, .. } = &*self.first;
        let held = serving.env.wall_clock().duration_since(id.granted_at).ok();
        if let Some(held) = held {
            serving.metrics.released(held);
        }
        for key in self.keys() {
            schedule_metadata_deletion(key, held.unwrap_or_default());
        }
        Ok(ReleaseOutcome::Released)
    }

    /// Returns the response to a check, renewal, downgrade or adoption that arrived at `received`.
    pub(crate) fn status(
        &self,
        verdict: Verdict,
        received: Instant,
    ) -> Result<LeaseStatus, NoQuorum> {
        let coordinator = &self.first.serving;
        let ttl = self.first.inspect(|machine| machine.operation().ttl());
        let now = coordinator.now();
        let spent = RequestTimeSpent::between(received, self.started, now);
        let served_for = now - received;

        let is_held = if coordinator.suspend_count() == self.suspend_count {
            self.is_held(verdict)
        } else {
            Err(self.discard_votes(
                "the reply was discarded because the proxy's host was suspended during the request",
            ))
        };

        // Only a check has no TTL.
        let Some(ttl) = ttl else {
            let validity = self.remaining_validity(verdict, spent);
            let is_held = is_held?;
            if is_held && validity.is_none() && verdict.destination_ms == Some(0) {
                return Err(self.discard_votes(
                    "the lock is migrating to another node group, and that group does not \
                     confirm the lease",
                ));
            }
            return Ok(LeaseStatus {
                held: validity.is_some(),
                revoked: false,
                validity,
                served_for,
            });
        };

        if let Err(no_quorum) = is_held {
            coordinator.metrics.renewal(RenewalOutcome::NoQuorum);
            return Err(no_quorum);
        }
        if let Outcome::NotHeld(loss) = verdict.outcome {
            self.on_lost(loss);
            let revoked = loss == Loss::Revoked;
            let validity = self.remaining_validity(verdict, spent);
            return Ok(LeaseStatus { held: false, revoked, validity, served_for });
        }

        let validity = validity::validity(ttl, spent, coordinator.drift());
        if validity.is_none() {
            let has_time_left = self.remaining_validity(verdict, spent).is_some();
            return Err(self.on_too_late(ttl, spent, has_time_left));
        }

        for key in self.keys() {
            self.on_extended(key, ttl);
        }
        coordinator.metrics.renewal(RenewalOutcome::Renewed);
        Ok(LeaseStatus { held: true, revoked: false, validity, served_for })
    }

    /// Returns the validity that follows from the remaining time that the nodes have reported.
    fn remaining_validity(&self, verdict: Verdict, spent: RequestTimeSpent) -> Option<Validity> {
        let coordinator = &self.first.serving;

        // The key of a long hold outlasts the quarantine, which protects only leases.
        let longest_ms = coordinator.max_ttl_ms();
        validity::remaining(verdict.left_ms?.min(longest_ms), spent, coordinator.drift())
    }

    /// Returns the error for a check that found the lease but no remaining validity.
    pub(crate) fn no_time_confirmed(&self) -> NoQuorum {
        self.discard_votes(
            "a quorum stores the lease, but for less time than the check took; retry",
        )
    }

    /// Returns whether the lease was downgraded from exclusive to shared.
    ///
    /// That is the case if the nodes report a key as shared that the lock ID lists as exclusive.
    pub(crate) fn is_downgraded(&self) -> bool {
        self.keys().any(|key| key.id.mode == HoldMode::Exclusive && is_shared(key))
    }

    fn on_extended(&self, key: &KeyOperationDriver, ttl: Ttl) {
        let coordinator = &key.serving;
        let id = LockId { value: key.new_value(), ..key.id.clone() };
        let left_ms = key
            .inspect(KeyStateMachine::verdict)
            .and_then(|verdict| verdict.left_ms)
            .unwrap_or_default();

        if !is_shared(key) {
            let handovers = coordinator
                .lease_cache
                .handovers(&key.id)
                .unwrap_or_else(|| coordinator.random_handover_count());
            let mut ends = self.started + ttl.as_duration();
            if left_ms > ttl.as_millis() && id.value.is_of_drop_in() {
                // A drop-in holds its lock until the key expires, and a renewal never shortens that.
                ends = self.started.checked_add(Duration::from_millis(left_ms)).unwrap_or(ends);
            }
            // Do not cache a released lease, or other callers would be refused.
            coordinator.renewals.unless_released(&id.value, || {
                coordinator.cache_lease(&id, self.started, ends, handovers, None)
            });
        } else if key.inspect(|machine| matches!(machine.operation(), LeaseOperation::Downgrade(_)))
        {
            coordinator.wait_queues.on_freed(&id.name);
        }

        let before = if key.id.value == id.value { None } else { Some(&key.id.value) };
        coordinator.refresh_metadata(&id, (ttl, Duration::from_millis(left_ms)), before);
    }

    /// Returns the error for a request that fails for the reason `why`, whatever the votes were.
    fn discard_votes(&self, why: &str) -> NoQuorum {
        if operation_log::is_enabled() {
            operation_log::log_decision("votes discarded", self.first.id.name.as_str(), why);
        }
        self.first.serving.no_quorum_for(why)
    }

    fn uncache(&self) {
        for key in self.keys() {
            key.serving.lease_cache.remove(&key.id);
        }
    }

    /// Returns the error for a renewal that a quorum applied too slowly to leave any validity.
    ///
    /// The nodes have not denied the lease, so the holder keeps its earlier validity and may retry.
    fn on_too_late(&self, ttl: Ttl, spent: RequestTimeSpent, has_time_left: bool) -> NoQuorum {
        self.uncache();
        let coordinator = &self.first.serving;
        coordinator.metrics.renewal(RenewalOutcome::NoQuorum);
        if !has_time_left {
            coordinator.metrics.lease_lost(LossReason::TooLate);
        }

        let took = format_exact_duration(Duration::from_millis(ceil_millis(spent.elapsed)));
        let ttl = format_exact_duration(ttl.as_duration());
        self.discard_votes(&format!(
            "the renewal took {took}, so no usable time is left of its {ttl} TTL; \
             retry, or use a longer TTL"
        ))
    }

    /// Returns whether this is a renewal or downgrade of a lease that its holder has released.
    ///
    /// An adoption does not count. Its client still needs the lease that a session's end released.
    fn is_overtaken_by_release(&self) -> bool {
        let is_adoption =
            self.first.inspect(|machine| matches!(machine.operation(), LeaseOperation::Adopt(..)));
        !is_adoption && self.keys().any(|key| key.serving.is_released(&key.id))
    }

    fn on_lost(&self, loss: Loss) {
        self.uncache();
        if self.is_overtaken_by_release() {
            return;
        }

        let metrics = &self.first.serving.metrics;
        metrics.renewal(RenewalOutcome::Lost);
        metrics.lease_lost(match loss {
            Loss::Revoked => LossReason::Revoked,
            Loss::Adopted => LossReason::Adopted,
            Loss::Missing => LossReason::NotHeldByQuorum,
        });
    }
}

fn schedule_metadata_deletion(key: &KeyOperationDriver, age: Duration) {
    // A minimum hold still shows its holder and reason.
    if key.inspect(|machine| matches!(machine.operation(), LeaseOperation::MinimumHold(_))) {
        return;
    }

    for group in std::iter::once(&key.serving).chain(&key.destination) {
        group.metadata_cleanup.on_released(&key.id.value, age, key.was_cached);
    }
}

fn slowest_round_trip<'a>(links: impl Iterator<Item = &'a Arc<NodeLink>>) -> Duration {
    let micros = links.map(|link| link.last_round_trip_us()).max();
    Duration::from_micros(micros.unwrap_or_default().into())
}

fn ends_lease(key: &KeyOperationDriver) -> bool {
    key.inspect(|machine| machine.operation().ends_lease())
}

fn is_shared(key: &KeyOperationDriver) -> bool {
    key.inspect(KeyStateMachine::verdict).is_some_and(|verdict| verdict.is_shared)
}
