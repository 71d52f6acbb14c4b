//! A bounded in-memory history of lock events at this proxy, served by `OperatorService.History`.
//!
//! Names with a notable event, such as a wait or a lost lease, have their own LRU cache. The many
//! locks that are acquired and released quickly therefore never evict them.

use std::hash::BuildHasher as _;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::admission::permissions::{Permission, PermissionSet};
use redlockd_engine::fencing::Token;
use redlockd_engine::inspection::expiry_evidence::ExpiryEvidence;
use redlockd_engine::inspection::lock_history::{
    LockActivity, LockActivityKind, LockEventSubject, RecentLockEvents,
};
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::lease::renewal_schedule::CompactInstant;
use redlockd_engine::lease::{HoldMode, LeaseId, LockName, LockSelector, LockValue, OwnerLabel};
use redlockd_engine::operations::semaphore::slot_of;
use rustc_hash::FxBuildHasher;
use tokio::time::Instant;

use super::started_releases::StartedReleases;
use crate::coordinator::Coordinator;
use crate::coordinator::caller_info::CallerInfo;
use crate::coordinator::lease_cache::EndedLease;
use crate::coordinator::lock_id::LockId;

mod event;
mod expiry_reads;

pub(crate) use event::WithHold;
pub use event::{LeaseEvent, LeaseObserver, LeaseRecord, LeaseRef, RevocationDetails};

/// The number of shards of the lock history. Each has its own mutex, so a query does not stall
/// callers.
const SHARD_COUNT: usize = 32;

/// The maximum number of lock names in one LRU cache of the lock history.
///
/// Each shard has two caches, which makes 4,096 names over all shards. With the maximum number of
/// events per name, the history uses about 10 MB.
const MAX_NAMES_PER_CACHE: NonZeroUsize = NonZeroUsize::new(64).expect("the capacity is non-zero");

type HistoryCache = LruCache<LockName, RecentLockEvents, FxBuildHasher>;

struct HistoryShard {
    notable: HistoryCache,
    routine: HistoryCache,
    /// The time of the newest event that was evicted from this shard of the history.
    evicted_until: CompactInstant,
}

fn empty_cache() -> HistoryCache {
    // A cache created with a bound would allocate its full capacity up front.
    let mut cache = HistoryCache::unbounded_with_hasher(FxBuildHasher);
    cache.resize(MAX_NAMES_PER_CACHE);
    cache
}

impl Default for HistoryShard {
    fn default() -> Self {
        Self {
            notable: empty_cache(),
            routine: empty_cache(),
            evicted_until: CompactInstant::at(Duration::ZERO),
        }
    }
}

impl HistoryShard {
    fn add(&mut self, name: &LockName, event: LockActivity) {
        if let Some(past) = self.notable.get_mut(name) {
            return past.add(event);
        }

        let is_notable = event.is_notable();
        if let Some(past) = self.routine.get_mut(name)
            && !is_notable
        {
            return past.add(event);
        }

        let mut past =
            self.routine.pop(name).unwrap_or_else(|| RecentLockEvents::since(self.evicted_until));
        past.add(event);

        let names = if is_notable { &mut self.notable } else { &mut self.routine };
        if let Some((_, gone)) = names.push(name.clone(), past) {
            self.evicted_until = self.evicted_until.max(gone.newest());
        }
    }

    /// Sets the detail text of a lease's latest event.
    ///
    /// Also moves the lock's events to the `notable` cache, where the events of routine locks
    /// cannot evict them. The long holds of drop-ins are routine locks themselves.
    fn describe_last(&mut self, name: &LockName, lease: &LockValue, detail: Arc<str>) {
        if lease.is_of_drop_in()
            && let Some(past) = self.routine.peek_mut(name)
        {
            return past.describe_last(lease, detail);
        }

        let Some(mut past) = self.notable.pop(name).or_else(|| self.routine.pop(name)) else {
            return;
        };
        past.describe_last(lease, detail);
        if let Some((_, gone)) = self.notable.push(name.clone(), past) {
            self.evicted_until = self.evicted_until.max(gone.newest());
        }
    }

    /// Returns the lease's first event of one of these `kinds`, if the history has one.
    fn find(
        &self,
        name: &LockName,
        lease: &LockValue,
        kinds: &[LockActivityKind],
    ) -> Option<&LockActivity> {
        let past = self.notable.peek(name).or_else(|| self.routine.peek(name))?;
        past.events().find(|event| {
            kinds.contains(&event.kind)
                && matches!(&event.subject, LockEventSubject::Lease(value) if value == lease)
        })
    }

    fn names(&self) -> impl Iterator<Item = (&LockName, &RecentLockEvents)> {
        self.notable.iter().chain(&self.routine)
    }
}

/// The recent events of each lock, sharded by name.
pub(in crate::coordinator) struct LockHistory {
    began: Instant,
    shards: Vec<Mutex<HistoryShard>>,
    started_releases: StartedReleases,
}

impl LockHistory {
    pub(in crate::coordinator) fn new(began: Instant) -> Self {
        let shards = std::iter::repeat_with(Mutex::default).take(SHARD_COUNT).collect();
        Self { began, shards, started_releases: StartedReleases::new() }
    }

    /// Records that the holder of the lease with this value has asked to release it.
    pub(in crate::coordinator) fn on_release_started(&self, lease: &LockValue) {
        self.started_releases.insert(lease);
    }

    fn is_released(&self, name: &LockName, lease: &LockValue) -> bool {
        self.started_releases.contains(lease)
            || self.shard(name).find(name, lease, &[LockActivityKind::Released]).is_some()
    }

    /// Returns the token of a lease and the time since its grant, if the history has the grant.
    fn grant_of(
        &self,
        name: &LockName,
        lease: &LockValue,
        now: Instant,
    ) -> Option<(Option<Token>, Duration)> {
        let kinds = [LockActivityKind::Granted, LockActivityKind::HandedOver];
        let shard = self.shard(name);
        shard.find(name, lease, &kinds).map(|grant| (grant.token, self.age(grant.at, now)))
    }

    fn moment(&self, at: Instant) -> CompactInstant {
        CompactInstant::at(at.saturating_duration_since(self.began))
    }

    fn age(&self, at: CompactInstant, now: Instant) -> Duration {
        now.saturating_duration_since(self.began + at.since_beginning())
    }

    fn shard(&self, name: &LockName) -> MutexGuard<'_, HistoryShard> {
        // Use the middle bits: the shard's hash map uses the lowest and the highest ones.
        let index = (FxBuildHasher.hash_one(name) >> 32) as usize % SHARD_COUNT;
        self.shards[index].lock()
    }

    fn add(&self, name: &LockName, event: LockActivity) {
        self.shard(name).add(name, event);
    }
}

/// Returns whether `name` is a slot of the semaphore that `scope` names.
fn is_slot_in(scope: &LockSelector, name: &LockName) -> bool {
    let LockSelector::Name(wanted) = scope else { return false };
    slot_of(name.as_str()).is_some_and(|(semaphore, _)| semaphore == wanted.as_str())
}

/// A history event without secrets, safe to return to any caller who may see the lock.
#[derive(Clone, Debug)]
pub struct HistoryEntry {
    /// The type of event.
    pub kind: LockActivityKind,
    /// The name of the lock.
    pub name: LockName,
    /// The time elapsed since the event.
    pub ago: Duration,
    /// The owner label of the holder, or of the caller who was refused.
    pub owner: Option<OwnerLabel>,
    /// The public ID of the lease, or `None` for a refused caller.
    pub lease: Option<LeaseId>,
    /// The lease's fencing token, if known.
    pub token: Option<Token>,
    /// The wait time, hold time or remaining validity, depending on the type of event.
    ///
    /// It is the wait time for a grant or refusal, and the remaining validity for a revocation. For
    /// other events, it is how long the lease had been held.
    pub lasted: Duration,
    /// The reason for the event. If the lease was moved to a new ID, this is the previous lease ID
    /// instead.
    pub detail: Option<Arc<str>>,
    /// The number of consecutive occurrences merged into this entry.
    pub count: u32,
}

/// The events that match a history query, and the period for which they are complete.
#[derive(Clone, Debug)]
pub struct HistoryQueryResult {
    /// The most recent matching events, oldest first.
    pub events: Vec<HistoryEntry>,
    /// How far back from now the history has every matching event.
    pub reaches_back: Duration,
}

impl Coordinator {
    /// Returns whether this proxy is releasing the lease for its holder, or has recently done so.
    ///
    /// A renewal that does not find such a lease was overtaken by the release, and is not a loss.
    pub(crate) fn is_released(&self, id: &LockId) -> bool {
        id.requested_keys().any(|(name, value)| self.history.is_released(name, value))
    }

    /// Passes the event of a delivered grant to `observer` and the history.
    pub(crate) fn record_event(
        &self,
        id: &LockId,
        event: LeaseEvent<'_>,
        at: Instant,
        observer: &dyn LeaseObserver,
    ) {
        let record = LeaseRecord::new(LeaseRef::Id(id), event, at);
        observer.on_event(&record);
        self.add_to_history(&record);
    }

    /// Adds a lease event to the history of each of the lease's lock names.
    pub(crate) fn add_to_history(&self, record: &LeaseRecord<'_>) {
        let Some(kind) = activity_kind(record) else { return };
        let at = self.history.moment(record.at);
        let (token, lasted) = self.token_and_duration(record);

        let add = |(name, value): (&LockName, &LockValue)| {
            let subject = LockEventSubject::Lease(value.clone());
            let detail = event_detail(record.event, name);
            self.history
                .add(name, LockActivity { kind, at, subject, token, lasted, detail, count: 1 });

            if let Some(hold) = self.describe_hold(record) {
                self.describe_last_event(name, value, hold);
            }
        };
        match record.lease {
            LeaseRef::Id(id) => id.requested_keys().for_each(add),
            LeaseRef::Key(name, value) => add((name, value)),
        }
    }

    /// Returns an event's [`HistoryEntry::token`] and [`HistoryEntry::lasted`].
    fn token_and_duration(&self, record: &LeaseRecord<'_>) -> (Option<Token>, Duration) {
        let token = record.lease.id().and_then(|id| id.token);
        match (record.event, record.lease) {
            (LeaseEvent::Granted { waited, .. }, _) => (token, waited),
            (LeaseEvent::Revoked(revocation), _) => (token, revocation.left),
            (LeaseEvent::HoldChanged { .. }, _) => (token, Duration::ZERO),
            (_, LeaseRef::Id(id)) => {
                (token, self.env.wall_clock().duration_since(id.granted_at).unwrap_or_default())
            }
            (_, LeaseRef::Key(name, value)) => {
                self.history.grant_of(name, value, record.at).unwrap_or_default()
            }
        }
    }

    /// Describes the hold that an event has set, if there is one.
    fn describe_hold(&self, record: &LeaseRecord<'_>) -> Option<String> {
        let hold = record.hold?;
        Some(match record.event {
            LeaseEvent::HoldChanged { peer, reason } => {
                format!("changed {}", self.hold_terms(hold, peer, reason))
            }
            _ => format!("the lock stays unavailable until {}", self.hold_end(hold)),
        })
    }

    /// Adds `detail` to the event that was just recorded for the lease with this value.
    pub(crate) fn describe_last_event(&self, name: &LockName, lease: &LockValue, detail: String) {
        self.history.shard(name).describe_last(name, lease, detail.into());
    }

    /// Records that a caller waited for a lock without getting it.
    pub(in crate::coordinator) fn record_refusal(
        &self,
        name: &LockName,
        owner: Option<&OwnerLabel>,
        waited: Duration,
        why: &str,
    ) {
        let event = LockActivity {
            kind: LockActivityKind::Refused,
            at: self.history.moment(self.env.now()),
            subject: LockEventSubject::Caller(owner.cloned()),
            token: None,
            lasted: waited,
            detail: Some(why.into()),
            count: 1,
        };
        self.history.add(name, event);
    }

    /// Adds a lease to this proxy's lease cache.
    ///
    /// A quorum held the lease at the time `seen`, and it expires at `ends`. If it replaces an
    /// expired lease, records that expiry in the history.
    pub(in crate::coordinator) fn cache_lease(
        &self,
        id: &LockId,
        seen: Instant,
        ends: Instant,
        handovers: u32,
        caller_info: Option<Arc<CallerInfo>>,
    ) {
        let before = self.lease_cache.insert(id, seen, ends, handovers, caller_info);
        // A replaced lease that had time left must have been released through another proxy.
        if let Some(before) = before
            && before.at <= self.env.now()
        {
            self.record_expiry(before);
        }
    }

    /// Records the end of the TTL of a lease that was neither released nor renewed through this proxy.
    pub(in crate::coordinator) fn record_expiry(
        &self,
        EndedLease { name, value, token, granted_at, at, expiry }: EndedLease,
    ) {
        let since = self.env.now().saturating_duration_since(at);
        let held = self.env.wall_clock().duration_since(granted_at).unwrap_or_default();

        let kind = match expiry {
            ExpiryEvidence::Confirmed => LockActivityKind::Expired,
            ExpiryEvidence::None | ExpiryEvidence::Refuted => LockActivityKind::Unrenewed,
        };
        let event = LockActivity {
            kind,
            at: self.history.moment(at),
            subject: LockEventSubject::Lease(value),
            token,
            lasted: held.saturating_sub(since),
            detail: None,
            count: 1,
        };
        self.history.add(&name, event);
    }

    /// Returns the latest `limit` events for the lock name or prefix in `scope`. Omits locks that
    /// `rights` do not allow the caller to see.
    pub fn query_history(
        &self,
        scope: &LockSelector,
        rights: Option<&PermissionSet>,
        limit: usize,
    ) -> HistoryQueryResult {
        let mut found = Vec::new();
        let mut since = None;
        let mut evicted_until = CompactInstant::at(Duration::ZERO);

        for shard in &self.history.shards {
            let shard = shard.lock();
            evicted_until = evicted_until.max(shard.evicted_until);
            for (name, past) in shard.names() {
                // Each slot of a semaphore is a separate lock.
                if !scope.covers(name) && !is_slot_in(scope, name) {
                    continue;
                }
                if rights.is_some_and(|rights| !rights.allow(Permission::See, name.as_str())) {
                    continue;
                }

                since = since.max(Some(past.complete_since()));
                found.extend(past.events().map(|event| (name.clone(), event.clone())));
            }
        }

        let mut since = match scope {
            // Evictions of other names do not affect a name that is still cached.
            LockSelector::Name(_) => since.unwrap_or(evicted_until),
            LockSelector::Prefix(_) => {
                since.map_or(evicted_until, |since| since.max(evicted_until))
            }
        };

        found.sort_by_key(|(_, event)| event.at);
        let cut = found.len().saturating_sub(limit);
        for (_, event) in found.drain(..cut) {
            since = since.max(event.at);
        }

        let now = self.env.now();
        let events = found
            .into_iter()
            .map(|(name, event)| history_entry(name, event, |at| self.history.age(at, now)))
            .collect();
        HistoryQueryResult { events, reaches_back: self.history.age(since, now) }
    }
}

/// Returns the kind of an event's history entry, or `None` if the history omits the event.
fn activity_kind(record: &LeaseRecord<'_>) -> Option<LockActivityKind> {
    let is_shared = record.lease.id().is_some_and(|id| id.mode == HoldMode::Shared);
    Some(match record.event {
        LeaseEvent::Granted { handed_over: true, .. } => LockActivityKind::HandedOver,
        LeaseEvent::Granted { .. } | LeaseEvent::HoldChanged { .. } => LockActivityKind::Granted,
        LeaseEvent::RenewedInSession => return None,
        // A shared lock can have more holders than the history retains. Their renewals would then
        // look like adoptions of unknown leases.
        LeaseEvent::Renewed if is_shared => return None,
        // The history drops this entry if it already knows the lease.
        LeaseEvent::Adopted(_) | LeaseEvent::Renewed => LockActivityKind::Adopted,
        LeaseEvent::Released | LeaseEvent::ReleasedByToken(_) => LockActivityKind::Released,
        LeaseEvent::ReleasedTooLate | LeaseEvent::Lost(_) => LockActivityKind::Lost,
        LeaseEvent::Revoked(_) => LockActivityKind::Revoked,
    })
}

/// Returns the [`HistoryEntry::detail`] of an event for the lock `name`.
fn event_detail(event: LeaseEvent<'_>, name: &LockName) -> Option<Arc<str>> {
    match event {
        LeaseEvent::Adopted(before) => previous_lease_id(before, name),
        LeaseEvent::ReleasedTooLate => Some("released too late".into()),
        LeaseEvent::Lost(why) => Some(why.into()),
        LeaseEvent::Revoked(RevocationDetails { by, reason, .. }) => {
            Some(format!("by {by}: {reason}").into())
        }
        LeaseEvent::Granted { .. }
        | LeaseEvent::Renewed
        | LeaseEvent::RenewedInSession
        | LeaseEvent::Released
        | LeaseEvent::ReleasedByToken(_)
        | LeaseEvent::HoldChanged { .. } => None,
    }
}

fn history_entry(
    name: LockName,
    event: LockActivity,
    ago: impl Fn(CompactInstant) -> Duration,
) -> HistoryEntry {
    let LockActivity { kind, at, subject, token, lasted, detail, count } = event;
    let (owner, lease) = match subject {
        LockEventSubject::Lease(value) => {
            let stored = value.as_str().as_bytes();
            (LockValue::public_label(stored), Some(lease_id(stored)))
        }
        LockEventSubject::Caller(owner) => (owner, None),
    };
    HistoryEntry { kind, name, ago: ago(at), owner, lease, token, lasted, detail, count }
}

/// Returns the public lease ID that the lock `name` had under its previous lock ID, `id`.
fn previous_lease_id(id: &LockId, name: &LockName) -> Option<Arc<str>> {
    let (_, value) = id.requested_keys().find(|(known, _)| *known == name)?;
    Some(lease_id(value.as_str().as_bytes()).to_string().into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn event(second: u64, ms: u64) -> LockActivity {
        let (at, subject) =
            (CompactInstant::at(Duration::from_secs(second)), LockEventSubject::Caller(None));
        let lasted = Duration::from_millis(ms);
        LockActivity {
            kind: LockActivityKind::Granted,
            at,
            subject,
            token: None,
            lasted,
            detail: None,
            count: 1,
        }
    }

    fn name(number: usize) -> LockName {
        LockName::new(&format!("orders/{number}")).unwrap()
    }

    fn event_count(part: &HistoryShard, name: &LockName) -> usize {
        part.names()
            .filter(|(known, _)| *known == name)
            .map(|(_, past)| past.events().count())
            .sum()
    }

    #[test]
    fn routine_events_do_not_evict_notable_names() {
        let (mut part, settle) =
            (HistoryShard::default(), LockName::new("payments/settle").unwrap());
        part.add(&settle, event(1, 0));
        (0..10_000).for_each(|_| part.add(&name(0), event(2, 0)));
        assert_eq!(
            event_count(&part, &settle),
            1,
            "events for one busy name must not evict another name"
        );
        part.add(&settle, event(3, 5_000));
        (0..10_000).for_each(|number| part.add(&name(number), event(4, 0)));
        assert_eq!(event_count(&part, &settle), 2, "a name with a wait must outlast routine names");
        assert_eq!(part.routine.len(), MAX_NAMES_PER_CACHE.get());
        (0..MAX_NAMES_PER_CACHE.get()).for_each(|number| part.add(&name(number), event(5, 5_000)));
        assert_eq!(
            (event_count(&part, &settle), part.notable.len()),
            (0, MAX_NAMES_PER_CACHE.get())
        );
        assert_eq!(part.evicted_until, CompactInstant::at(Duration::from_secs(4)));
    }

    proptest! {
        /// Checks that evictions never make the history claim a longer complete period than it has.
        #[test]
        #[ignore = "slow"]
        fn history_is_complete_since_the_reported_time(
            events in prop::collection::vec((0_usize..200, prop::sample::select(vec![0_u64, 5_000])), 0..1_500),
        ) {
            let mut part = HistoryShard::default();
            for (second, (number, ms)) in (1..).zip(&events) {
                part.add(&name(*number), event(second, *ms));
            }
            prop_assert!(part.routine.len() <= MAX_NAMES_PER_CACHE.get() && part.notable.len() <= MAX_NAMES_PER_CACHE.get());
            for number in 0..200 {
                let known = part.names().find(|(known, _)| **known == name(number)).map(|(_, past)| past);
                let since = known.map_or(part.evicted_until, RecentLockEvents::complete_since);
                let all = (1..).zip(&events).filter(|(_, (of, _))| *of == number).map(|(second, (_, ms))| event(second, *ms));
                let after: Vec<LockActivity> = all.filter(|event| event.at > since).collect();
                let kept: Vec<LockActivity> = known.into_iter().flat_map(RecentLockEvents::events).cloned().collect();
                prop_assert!(kept.ends_with(&after), "{number}");
            }
        }
    }
}
