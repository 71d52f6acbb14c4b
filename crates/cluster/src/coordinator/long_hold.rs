//! Turns a granted lease into a long hold (protocol section 7), and recognizes refusals that a
//! hold has caused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use redlockd_engine::fencing::Token;
use redlockd_engine::lease::{LeaseId, LockName};
use redlockd_engine::long_hold::{ACTIVE_METADATA_TTL, HoldOrigin};
use redlockd_engine::mutant;
use redlockd_engine::node_incarnation::NodeSet;
use redlockd_engine::reply::{NodeErrorKind, Reply};
use redlockd_engine::round::{LeaseRound, LeaseVerdict};
use redlockd_engine::tombstone::TombstoneKind;
use redlockd_engine::validity::{Validity, ceil_millis};
use tokio::time::Instant;

use super::acquire::grant::{Grant, GrantedLocks};
use super::acquire::request::{AcquireFailure, CallerInfo, KeyRequest};
use super::fanout::{FanOut, ask, post_to_all};
use super::history::LeaseObserver;
use super::hold_repair::HoldStore;
use super::lock_id::LockId;
use super::{Coordinator, NoQuorum};
use crate::node::Op;
use crate::node::operation_queue::DiscardReplyHandler;

/// A granted lease whose key has been extended, and which the client has not received yet.
struct HoldGrant {
    lease: Grant,
    /// The group that serves the lock, followed by the destination group of a migration.
    groups: Vec<Arc<Coordinator>>,
    hold_for: Duration,
    caller_info: Arc<CallerInfo>,
    is_delivered: AtomicBool,
}

impl Drop for HoldGrant {
    /// Stores a tombstone, because a node that misses the lease's release keeps the key for the
    /// whole hold. No client has the lease, so the tombstone need not wait for a quorum.
    fn drop(&mut self) {
        let LockId { name, value, .. } = self.lease.lock_id();
        for group in self.groups.iter().filter(|_| !self.is_delivered.load(Ordering::Relaxed)) {
            let tombstone = group.tombstone(TombstoneKind::Deleted, group.key(&name), &value);
            post_to_all(&group.links, &Arc::new(DiscardReplyHandler), group.now(), tombstone);
        }
    }
}

impl GrantedLocks for HoldGrant {
    fn answer(&self) -> Option<(Validity, Duration)> {
        self.lease.answer()
    }

    fn lock_id(&self, token: Option<Token>) -> LockId {
        LockId { token, ..self.lease.lock_id() }
    }

    fn started(&self) -> Instant {
        self.lease.started()
    }

    fn contention_error(&self) -> AcquireFailure {
        self.lease.contention_error()
    }

    fn delivered(&self, token: Option<Token>, observer: Option<&dyn LeaseObserver>) {
        self.is_delivered.store(true, Ordering::Relaxed);
        self.lease.mark_delivered(token, observer);
        let (id, serving) = (self.lock_id(token), &self.groups[0]);
        serving.describe_last_event(
            &id.name,
            &id.value,
            serving.hold_terms(self.hold_for, &self.caller_info.peer, &self.caller_info.reason),
        );
        for group in &self.groups {
            group.write_metadata(
                &id,
                &self.caller_info,
                self.hold_for.min(ACTIVE_METADATA_TTL),
                None,
            );
            group.hold_hints.insert(&id.name);
            group.hold_changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    // The lease releases itself on drop.
    fn abandon(&self) {}
}

/// Extends the key of a granted lease to `hold_for` on a quorum of each of `groups`. A failure
/// releases the lease.
pub(crate) async fn extend(
    lease: Grant,
    groups: Vec<Arc<Coordinator>>,
    hold_for: Duration,
    spec: &KeyRequest,
) -> Result<Grant, AcquireFailure> {
    let (id, token) = (lease.lock_id(), lease.token.clone());
    let hold = HoldGrant {
        lease,
        groups,
        hold_for,
        caller_info: spec.caller.clone(),
        is_delivered: false.into(),
    };
    for group in hold.groups.iter().take(if mutant!("hold-skips-the-destination") { 1 } else { 2 })
    {
        group.extend_key(&id, ceil_millis(hold_for)).await.map_err(AcquireFailure::NoQuorum)?;
    }
    match hold.answer() {
        Some(_) => Ok(Grant::new(Arc::new(hold), token)),
        None => Err(AcquireFailure::TooLate {
            elapsed: hold.groups[0].now() - hold.started(),
            ttl: spec.ttl,
        }),
    }
}

/// The lock names on which this coordinator has recently seen a hold.
///
/// A refusal names only the holder's label. Reading the reason costs two more round trips, which
/// the hint limits to holds. Names can displace each other, so the hint can be wrong either way.
pub(super) struct HoldHints([AtomicU32; 256]);

impl Default for HoldHints {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU32::new(0)))
    }
}

impl HoldHints {
    fn slot(&self, name: &LockName) -> (&AtomicU32, u32) {
        let hash = crc32fast::hash(name.as_str().as_bytes());
        (&self.0[hash as usize % self.0.len()], hash | 1)
    }

    pub(super) fn insert(&self, name: &LockName) {
        let (slot, hash) = self.slot(name);
        slot.store(hash, Ordering::Relaxed);
    }

    fn contains(&self, name: &LockName) -> bool {
        let (slot, hash) = self.slot(name);
        slot.load(Ordering::Relaxed) == hash
    }
}

impl Coordinator {
    async fn extend_key(&self, id: &LockId, ms: u64) -> Result<(), NoQuorum> {
        let ms = ms + if mutant!("hold-without-drift") { 0 } else { self.drift().drift_ms(ms) };
        let fan_out = Arc::new(FanOut::new(LeaseRound::new(self.quorum())));
        self.broadcast(&fan_out, self.now(), Op::extend_hold(self.key(&id.name), &id.value, ms));
        match fan_out.answer().await {
            LeaseVerdict::Held => Ok(()),
            LeaseVerdict::NotHeld | LeaseVerdict::Unknown => {
                Err(self.no_quorum(fan_out.with(|state| state.round.report())))
            }
        }
    }

    /// Formats the UTC time at which the nodes end a hold of `hold_for` that starts now.
    pub(crate) fn hold_end(&self, hold_for: Duration) -> String {
        let margin = Duration::from_millis(self.drift().drift_ms(ceil_millis(hold_for)));
        humantime::format_rfc3339_seconds(self.env.wall_clock() + hold_for + margin).to_string()
    }

    /// Describes a hold for the history. `peer` is the stored client address with its
    /// [`HoldOrigin`].
    pub(crate) fn hold_terms(&self, hold_for: Duration, peer: &str, reason: &str) -> String {
        let identity = HoldOrigin::split(peer).1.map(|origin| origin.identity).unwrap_or_default();
        let (by, colon) = (
            if identity.is_empty() { "" } else { " by " },
            if reason.is_empty() { "" } else { ": " },
        );
        format!("hold until {}{by}{identity}{colon}{reason}", self.hold_end(hold_for))
    }

    /// Returns whether this group can store long holds. Without a key prefix, a node that loses its
    /// data is not resynced.
    pub(crate) fn supports_holds(&self) -> bool {
        !self.settings.key_prefix.is_empty()
    }

    /// Returns whether a refusal with the given retry time may have been caused by a hold.
    pub(crate) fn may_be_hold(&self, name: &LockName, retry_after: Duration) -> bool {
        self.hold_hints.contains(name) || retry_after > self.longest_lease()
    }

    /// Returns whether this coordinator has granted a hold that may still be in force.
    pub(crate) fn has_seen_holds(&self) -> bool {
        self.hold_hints.0.iter().any(|slot| slot.load(Ordering::Relaxed) != 0)
    }

    /// Removes the hint that `name` has a hold.
    pub(crate) fn forget_hold(&self, name: &LockName) {
        let (slot, hash) = self.hold_hints.slot(name);
        // Another name may have taken the slot.
        let _ = slot.compare_exchange(hash, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Deletes the guards under `name` that outlast every lease. Returns whether any node had one.
    pub(crate) async fn delete_hold_guards(&self, name: &LockName) -> bool {
        let op = Op::drop_hold(self.key(name), "".into(), ceil_millis(self.longest_lease()));
        join_all(self.links.iter().map(|link| ask(link, op.clone(), &*self.env)))
            .await
            .iter()
            .any(|(reply, _)| *reply == Reply::Yes)
    }

    /// Deletes the metadata of a hold that an operator has deleted, and requests a repair, which
    /// deletes its index entry.
    pub(crate) fn on_hold_deleted(&self, lease: LeaseId) {
        self.delete_metadata(lease);
        self.hold_changes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that changes when a hold is granted or deleted, or when a node may have
    /// missed a write.
    pub(crate) fn hold_activity(&self) -> u32 {
        self.links
            .iter()
            .map(|link| link.failed_calls())
            .fold(self.hold_changes.load(Ordering::Relaxed), u32::wrapping_add)
    }

    /// Returns the interval between probes of an idle node.
    pub(crate) fn probe_interval(&self) -> Duration {
        self.links.first().map_or(Duration::ZERO, |link| link.probe_interval())
    }

    /// Returns the listed nodes that can vote now.
    pub(crate) fn voters(&self) -> NodeSet {
        self.quorum()
            .members()
            .filter(|node| self.links[*node].can_serve())
            .fold(NodeSet::default(), NodeSet::with)
    }

    /// Reads the hold indexes of the voting nodes. Fails unless a quorum replies.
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
