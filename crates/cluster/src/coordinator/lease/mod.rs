//! Operations on a granted lease in one group of nodes.
//!
//! `redlockd_engine::operations::lease_machine` makes every decision. `key_operation_driver`
//! performs the I/O for one key, and `request_execution` starts a driver for each key of a lease.
//! The `groups` module also uses both for leases that span several groups.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::lease::tombstone::TombstoneKind;
use redlockd_engine::lease::validity::{Validity, ceil_millis};
use redlockd_engine::lease::{AcquireAttemptId, LockValue, Ttl};
use redlockd_engine::operations::lease_machine::ReleasedBy;
use redlockd_redis::metrics::LossReason;
use redlockd_redis::node::operation::pack;
use redlockd_redis::node::{Key, Operation};

use super::inspect::history::LeaseEvent;
use crate::coordinator::acquire::request::{LeaseRequestContext, digest};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::{Coordinator, NoQuorum};

mod in_flight_renewals;
mod key_operation_driver;
mod request_execution;
pub mod revoke;
mod shared_timer;

pub(super) use in_flight_renewals::InFlightRenewals;
pub(crate) use key_operation_driver::KeyNodeGroups;
pub(crate) use request_execution::{LeaseRequest, RunningLeaseRequest};
pub(super) use shared_timer::SharedTimer;

/// The exclusive upper bound of the random number in an adopted lease's lock value.
///
/// Adoption moves a lease to a new lock ID and value. The value has room for 16 digits.
const ADOPTION_TRY_LIMIT: u128 = 10_u128.pow(16);

/// The result of releasing a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseOutcome {
    /// A quorum deleted the lease.
    Released,
    /// A quorum of nodes no longer held the lease.
    NotHeld,
}

impl ReleaseOutcome {
    /// Returns the history event that corresponds to this result.
    pub fn to_event(self) -> LeaseEvent<'static> {
        match self {
            Self::Released => LeaseEvent::Released,
            Self::NotHeld => LeaseEvent::ReleasedTooLate,
        }
    }
}

/// The state of a lease after a renewal or a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// Whether a quorum holds the lease.
    pub held: bool,
    /// Whether the nodes' replies showed that the lease was revoked.
    pub revoked: bool,
    /// The remaining validity at the time of the response, or `None` if there is none.
    pub validity: Option<Validity>,
    /// The time from receiving the request to computing `validity`.
    pub served_for: Duration,
}

impl LeaseStatus {
    /// Returns the history event for a renewal that had this result.
    pub fn to_event(&self) -> LeaseEvent<'static> {
        match self {
            Self { held: true, .. } => LeaseEvent::Renewed,
            Self { revoked: true, .. } => LeaseEvent::Lost(LossReason::Revoked.as_str()),
            Self { .. } => LeaseEvent::Lost(LossReason::NotHeldByQuorum.as_str()),
        }
    }
}

/// A transfer of a lease to a new lock ID, which invalidates the old ID.
pub struct LeaseAdoption {
    /// The lock ID that the lease has before the transfer.
    pub old: LockId,
    /// The lock ID that the lease has after the transfer. It has the same name and fencing token.
    pub new: LockId,
    /// The lease's TTL, counted from the time of the transfer to the new lock ID.
    pub ttl: Ttl,
}

impl LeaseAdoption {
    /// Changes both lock IDs to shared mode if the nodes have reported that the lease was
    /// downgraded.
    pub(crate) fn update_mode(&mut self, run: &RunningLeaseRequest) {
        if run.is_downgraded() {
            self.old = self.old.shared();
            self.new = self.new.shared();
        }
    }
}

impl Coordinator {
    /// Renews a lease so that it lasts for `ttl` from now.
    pub async fn renew(
        self: &Arc<Self>,
        id: &LockId,
        ttl: Ttl,
        context: impl Into<LeaseRequestContext>,
    ) -> Result<LeaseStatus, NoQuorum> {
        let context = context.into();
        let run = self.start(id, LeaseRequest::Renew(ttl), context.is_migrating);
        run.status(run.verdict().await, context.received)
    }

    /// Generates the new lock ID that the lease `old` will be moved to. A retry must use a higher
    /// `attempt`.
    pub fn adoption(&self, old: LockId, ttl: Ttl, attempt: u32) -> LeaseAdoption {
        let new = match old.parts() {
            None => self.adopted_key(&old, attempt),
            Some(keys) => {
                old.with_parts(keys.iter().map(|key| self.adopted_key(key, attempt)).collect())
            }
        };
        LeaseAdoption { old, new, ttl }
    }

    /// Generates the lock ID that one key has after an adoption.
    fn adopted_key(&self, key: &LockId, attempt: u32) -> LockId {
        // The cast is lossless, because the limit is below 2^64.
        let try_number = (self.env.secret() % ADOPTION_TRY_LIMIT) as u64;
        let value = key.value.adopted(AcquireAttemptId {
            request: adoption_request_hash(&key.value),
            attempt,
            try_number,
        });

        LockId { value, ..key.clone() }
    }

    /// Releases a lease on behalf of its holder, even if the lease was revoked or downgraded.
    pub async fn release(self: &Arc<Self>, id: &LockId) -> Result<ReleaseOutcome, NoQuorum> {
        self.release_and_keep(id, Duration::ZERO).await
    }

    /// Releases a lease but keeps the lock unavailable to other callers for `keep_for`. The lock
    /// never stays unavailable past the lease's original expiry.
    pub async fn release_and_keep(
        self: &Arc<Self>,
        id: &LockId,
        keep_for: Duration,
    ) -> Result<ReleaseOutcome, NoQuorum> {
        let run = self.start(id, LeaseRequest::Release(ReleasedBy::Holder, keep_for), false);
        run.release_outcome(run.verdict().await)
    }

    /// Releases a lease that was never delivered to a client, without waiting for replies. Keys
    /// that cannot be deleted expire with their TTL.
    pub(crate) fn release_undelivered(self: &Arc<Self>, id: &LockId) {
        self.start(id, LeaseRequest::Release(ReleasedBy::Proxy, Duration::ZERO), false);
    }

    /// Starts a request on a lease whose keys are all stored in this group of nodes.
    pub(crate) fn start(
        self: &Arc<Self>,
        id: &LockId,
        request: LeaseRequest<'_>,
        is_migrating: bool,
    ) -> RunningLeaseRequest {
        RunningLeaseRequest::start(id, request, |_| KeyNodeGroups {
            is_migrating,
            ..KeyNodeGroups::only(self)
        })
    }

    /// Returns a random substitute for the number of consecutive handovers of an uncached lease.
    ///
    /// A handover passes a lock directly to a waiter. The result is `handover_limit` once in
    /// `handover_limit + 1` calls on average, and otherwise 0. Other proxies then get the lock as
    /// often as they would with an exact count.
    fn random_handover_count(&self) -> u32 {
        let limit = self.settings.handover_limit;
        if self.env.random().is_multiple_of(u64::from(limit) + 1) { limit } else { 0 }
    }

    /// Returns the cluster's `max_ttl` setting, as stored on the nodes, in milliseconds.
    fn max_ttl_ms(&self) -> u64 {
        self.links
            .first()
            .and_then(|link| link.stored_max_ttl())
            .map_or(Ttl::LONGEST.as_millis(), ceil_millis)
    }

    /// Builds the operation that stores a tombstone for the lease `value` on `key`.
    ///
    /// A tombstone records that a lease has ended.
    ///
    /// The tombstone lasts twice as long as the longest lease, because an in-flight renewal can
    /// extend a leftover copy of the lease once.
    pub(crate) fn tombstone(&self, kind: TombstoneKind, key: Key, value: &LockValue) -> Operation {
        let mut members = kind.member(&key, value);
        let mut keys = pack([&key]);
        if let Some(second) = kind.released_value_member(&key, value) {
            members = format!("{members} {second}");
            keys = pack([&key, &key]);
        }
        Operation::add_tombstones(members.into(), 2 * ceil_millis(self.longest_lease()), keys)
    }
}

/// Returns the hash that identifies a request to move this lease to a new lock ID.
///
/// The hash depends only on the lease's `value`, so every attempt has the same one.
fn adoption_request_hash(value: &LockValue) -> u128 {
    digest([b"adopt", value.as_str().as_bytes()])
}
