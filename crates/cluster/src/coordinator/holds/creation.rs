//! Creates long holds.
//!
//! A long hold is a lock key that outlives its lease: the lock stays taken for a requested time
//! without renewals. This module also detects acquires that were refused because of one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::fencing::Token;
use redlockd_engine::lease::tombstone::TombstoneKind;
use redlockd_engine::lease::validity::{Validity, ceil_millis};
use redlockd_engine::lease::{LeaseId, LockName};
use redlockd_engine::operations::long_hold::{ACTIVE_METADATA_TTL, HoldRequestMetadata};
use redlockd_engine::quorum::node_incarnation::NodeSet;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use redlockd_engine::voting::round::{LeaseRound, LeaseVerdict};
use redlockd_redis::node::calls::{WriteOutcome, holds};
use redlockd_redis::node::link::operation_queue::DiscardReplyHandler;
use tokio::time::Instant;

use super::repair::HoldStore;
use crate::coordinator::acquire::grant::{Grant, GrantedLocks};
use crate::coordinator::acquire::request::{AcquireError, AcquireRequest, CallerInfo};
use crate::coordinator::fanout::{FanOut, post_to_all};
use crate::coordinator::inspect::history::{LeaseObserver, WithHold};
use crate::coordinator::lock_id::LockId;
use crate::coordinator::operation_log::{self, Votes};
use crate::coordinator::{Coordinator, NoQuorum, NoQuorumCause, named_call};

/// A newly granted lease with a long hold, which the client has not received yet.
struct UndeliveredLongHold {
    lease: Grant,
    /// The node groups that store the lock: the one that serves it, then the destination group if
    /// the lock is migrating.
    groups: Vec<Arc<Coordinator>>,
    hold_for: Duration,
    caller_info: Arc<CallerInfo>,
    is_delivered: AtomicBool,
}

impl Drop for UndeliveredLongHold {
    /// Records on the nodes that the lease has ended, if the client never received it.
    ///
    /// Without this tombstone, a node that misses the release would keep the key until the long
    /// hold expires. Nothing waits for the replies, because no client relies on the lease.
    fn drop(&mut self) {
        let LockId { name, value, .. } = self.lease.lock_id();
        if self.is_delivered.load(Ordering::Relaxed) {
            return;
        }

        for group in &self.groups {
            let tombstone = group.tombstone(TombstoneKind::Deleted, group.key(&name), &value);
            post_to_all(&group.links, &Arc::new(DiscardReplyHandler), group.now(), tombstone);
        }
    }
}

impl GrantedLocks for UndeliveredLongHold {
    fn answer(&self) -> Option<(Validity, Duration)> {
        self.lease.answer()
    }

    fn lock_id(&self, token: Option<Token>) -> LockId {
        LockId { token, ..self.lease.lock_id() }
    }

    fn started(&self) -> Instant {
        self.lease.started()
    }

    fn contention_error(&self) -> AcquireError {
        self.lease.contention_error()
    }

    fn delivered(&self, token: Option<Token>, observer: Option<&dyn LeaseObserver>) {
        self.is_delivered.store(true, Ordering::Relaxed);
        let observer = observer.map(|observer| WithHold(observer, self.hold_for));
        self.lease.mark_delivered(token, observer.as_ref().map(|it| it as &dyn LeaseObserver));

        let id = self.lock_id(token);
        let serving = &self.groups[0];
        if id.value.is_of_drop_in() {
            serving.lease_cache.extend_to_hold(&id, self.started() + self.hold_for);
        }
        let terms =
            serving.hold_terms(self.hold_for, &self.caller_info.peer, &self.caller_info.reason);
        serving.describe_last_event(&id.name, &id.value, terms);

        let metadata_ttl = self.hold_for.min(ACTIVE_METADATA_TTL);
        for group in &self.groups {
            group.write_metadata(&id, &self.caller_info, metadata_ttl, None);
            group.hold_hints.insert(&id.name);
        }
    }

    // The lease releases itself on drop.
    fn abandon(&self) {}
}

/// Extends the TTL of a granted lease's key to `hold_for`, on a quorum in each of `groups`. A
/// failure releases the lease.
pub(crate) async fn extend(
    lease: Grant,
    groups: Vec<Arc<Coordinator>>,
    hold_for: Duration,
    spec: &AcquireRequest,
) -> Result<Grant, AcquireError> {
    let id = lease.lock_id();
    let token = lease.token.clone();
    let hold = UndeliveredLongHold {
        lease,
        groups,
        hold_for,
        caller_info: spec.caller.clone(),
        is_delivered: false.into(),
    };

    for group in hold.groups.iter().take(2) {
        group.extend_key(&id, ceil_millis(hold_for)).await.map_err(AcquireError::NoQuorum)?;
    }

    match hold.answer() {
        Some(_) => Ok(Grant::new(Arc::new(hold), token)),
        None => Err(AcquireError::TooLate {
            elapsed: hold.groups[0].now() - hold.started(),
            ttl: spec.ttl,
        }),
    }
}

/// An approximate set of the locks recently seen to stay taken after their lease ended.
///
/// A lock stays taken because of a long hold, or after a release with `keep_for`.
///
/// A node's refusal contains only the holder's label. Reading the holder's reason costs two more
/// round trips, so the proxy does that only if such a hold is likely. Names can collide in the
/// cache, so both false positives and false negatives occur.
pub(in crate::coordinator) struct LongHoldHintCache([AtomicU32; 256]);

impl Default for LongHoldHintCache {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU32::new(0)))
    }
}

impl LongHoldHintCache {
    fn slot(&self, name: &LockName) -> (&AtomicU32, u32) {
        let hash = crc32fast::hash(name.as_str().as_bytes());
        (&self.0[hash as usize % self.0.len()], hash | 1)
    }

    pub(in crate::coordinator) fn insert(&self, name: &LockName) {
        let (slot, hash) = self.slot(name);
        slot.store(hash, Ordering::Relaxed);
    }

    fn contains(&self, name: &LockName) -> bool {
        let (slot, hash) = self.slot(name);
        slot.load(Ordering::Relaxed) == hash
    }
}

/// Returns the limit in the error that `lua/holds.lua` raises for a full hold index.
fn hold_limit(reply: &Reply) -> Option<u64> {
    let Reply::Unknown(NodeError { kind: NodeErrorKind::ServerError(error), .. }) = reply else {
        return None;
    };
    let (_, limit) = error.split_once("HOLDLIMIT ")?;
    limit.split(' ').next()?.parse().ok()
}

impl Coordinator {
    async fn extend_key(&self, id: &LockId, hold_ms: u64) -> Result<(), NoQuorum> {
        let ms = hold_ms + self.drift().drift_ms(hold_ms);

        let quorum = self.quorum();
        let fan_out = Arc::new(FanOut::new(LeaseRound::new(quorum)));
        self.broadcast(
            &fan_out,
            self.now(),
            holds::extend(self.key(&id.name), &id.value, ms).into(),
        );

        let verdict = fan_out.answer().await;
        // A refusal counts too, because a repair may make room in a full hold index.
        self.hold_changes.fetch_add(1, Ordering::Relaxed);
        if operation_log::is_enabled() {
            let replies = fan_out.with(|state| state.round.report());
            log_new_hold(id, verdict, &Votes { links: &self.links, quorum, replies });
        }

        match verdict {
            LeaseVerdict::Held => Ok(()),
            LeaseVerdict::NotHeld | LeaseVerdict::Unknown => {
                let mut error = self.no_quorum(fan_out.with(|state| state.round.report()));
                let limit = fan_out.with(|state| state.round.replies().find_map(hold_limit));
                error.cause = limit.map_or(error.cause, NoQuorumCause::HoldLimit);
                Err(error)
            }
        }
    }

    /// Formats the UTC expiry time of a long hold that starts now and lasts `hold_for`, plus the
    /// drift margin.
    pub(crate) fn hold_end(&self, hold_for: Duration) -> String {
        let margin = Duration::from_millis(self.drift().drift_ms(ceil_millis(hold_for)));
        humantime::format_rfc3339_seconds(self.env.wall_clock() + hold_for + margin).to_string()
    }

    /// Formats a long hold's expiry time, requester and reason for the lock history.
    ///
    /// The requester comes from the [`HoldRequestMetadata`] in `peer`, the stored client address.
    pub(crate) fn hold_terms(&self, hold_for: Duration, peer: &str, reason: &str) -> String {
        let identity =
            HoldRequestMetadata::split(peer).1.map(|origin| origin.identity).unwrap_or_default();
        let by = if identity.is_empty() { "" } else { " by " };
        let colon = if reason.is_empty() { "" } else { ": " };
        format!("hold until {}{by}{identity}{colon}{reason}", self.hold_end(hold_for))
    }

    /// Returns whether this group can store long holds, which requires a key prefix.
    ///
    /// Without a key prefix, locks are not copied back to a node that loses its data.
    pub(crate) fn supports_holds(&self) -> bool {
        !self.settings.key_prefix.is_empty()
    }

    /// Returns whether a long hold might be why an acquire of `name` was refused.
    ///
    /// A release with `keep_for` counts too, because its key also outlives the lease. `retry_after`
    /// comes from the refusal.
    pub(crate) fn may_be_hold(&self, name: &LockName, retry_after: Duration) -> bool {
        self.hold_hints.contains(name) || retry_after > self.longest_lease()
    }

    /// Returns whether this coordinator has granted or seen a long hold that might still be active.
    pub(crate) fn has_seen_holds(&self) -> bool {
        self.hold_hints.0.iter().any(|slot| slot.load(Ordering::Relaxed) != 0)
    }

    /// Removes `name` from the cache of lock names with a long hold.
    pub(crate) fn forget_hold(&self, name: &LockName) {
        let (slot, hash) = self.hold_hints.slot(name);
        // Another name may have taken the slot.
        let _ = slot.compare_exchange(hash, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Deletes the placeholders that block the lock `name` for longer than any lease can last.
    ///
    /// Node recovery writes these placeholder values, called guards. Returns whether any node had
    /// one.
    pub(crate) async fn delete_hold_guards(&self, name: &LockName) -> bool {
        let call = holds::delete_guard(self.key(name), ceil_millis(self.longest_lease()));
        let sends = self.links.iter().map(|link| named_call::send(link, call.clone(), &*self.env));
        join_all(sends).await.iter().flatten().any(|(outcome, _)| *outcome == WriteOutcome::Applied)
    }

    /// Cleans up after an operator has deleted a long hold.
    ///
    /// Deletes the hold's metadata and triggers a background repair. The repair removes the hold
    /// from each node's index of long holds.
    pub(crate) fn on_hold_deleted(&self, lease: LeaseId) {
        self.delete_metadata(lease);
        self.hold_changes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a counter that changes when a long hold is granted or deleted, or when a voting node
    /// might have missed a write. It also changes when a node starts to mark ended holds, because a
    /// recovery relies on those marks only after a repair.
    pub(crate) fn hold_activity(&self) -> u32 {
        self.voters()
            .iter()
            .map(|node| &self.links[node])
            .map(|link| link.failed_calls().wrapping_add(link.marks_holds().into()))
            .fold(self.hold_changes.load(Ordering::Relaxed), u32::wrapping_add)
    }

    /// Returns the interval between health checks of an idle node.
    pub(crate) fn probe_interval(&self) -> Duration {
        self.links.first().map_or(Duration::ZERO, |link| link.probe_interval())
    }

    /// Returns the cluster's nodes that can currently vote.
    pub(crate) fn voters(&self) -> NodeSet {
        self.quorum()
            .members()
            .filter(|node| self.links[*node].can_serve())
            .fold(NodeSet::default(), NodeSet::with)
    }

    /// Reads the index of long holds from each voting node. Fails unless a quorum replies.
    pub(crate) async fn hold_store<'a>(
        &'a self,
        key_prefix: &'a str,
    ) -> Result<HoldStore<'a>, NodeErrorKind> {
        let quorum = self.quorum();
        let (store, error) =
            HoldStore::open_available(&self.links, &*self.env, key_prefix, (quorum, self.voters()))
                .await;

        if !quorum.reached(store.nodes().count()) {
            return Err(error
                .unwrap_or_else(|| NodeErrorKind::ServerError("too few nodes can vote".into())));
        }
        Ok(store)
    }

    pub(crate) fn key_prefix(&self) -> &str {
        &self.settings.key_prefix
    }
}

#[cold]
fn log_new_hold(id: &LockId, verdict: LeaseVerdict, votes: &Votes<'_>) {
    let outcome = match verdict {
        LeaseVerdict::Held => "confirmed by a quorum",
        LeaseVerdict::NotHeld => "refused: a quorum no longer holds the lease",
        LeaseVerdict::Unknown => "refused: too few votes agree",
    };
    operation_log::log_votes("create a hold", id.name.as_str(), Some(&id.value), outcome, votes);
}
