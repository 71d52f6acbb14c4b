//! Streams lock events to watchers. An event is emitted once a quorum of nodes has published it.
//!
//! Nodes publish events without storing them, so events can be lost. A `Complete` marker starts a
//! period without loss, and a `Gap` marker ends it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::inspection::lock_listing::LockPageQuery;
use redlockd_engine::lease::{HoldMode, LockName, LockSelector, NamePrefix, OwnerLabel};
use redlockd_engine::quorum::NodeIndex;
use redlockd_redis::node::PubSubChannel;
use redlockd_redis::node::wire::pubsub_messages::{LockEvent, LockEventKind};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::coordinator::Coordinator;

mod expiry_checks;

/// The number of events buffered per watcher. A watcher that falls further behind loses events and
/// is notified of the gap.
const MAX_BUFFERED_EVENTS: usize = 1_024;

/// The maximum number of leases tracked for expiry.
///
/// The same limit applies separately to lock events that a quorum has not confirmed yet.
const MAX_ENTRIES: usize = 65_536;

/// How long to wait for a quorum of nodes to publish the same event.
const TALLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a new watch waits for its pub/sub subscriptions on all nodes.
///
/// After this time it warns the watcher that events might be lost.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The most time that a replaced lease can have left and still be reported as expired.
///
/// A lease that had more time left when another replaced it is reported as released.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(1);

/// The page size of the scan for existing leases when a watch starts.
const INITIAL_SCAN_PAGE_SIZE: usize = 1_000;

/// The maximum number of pages that the scan for existing leases reads.
const MAX_INITIAL_SCAN_PAGES: usize = 10;

/// An item in a watch stream: a lock event, or a marker that shows whether events might have been
/// lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A marker that no events are lost from this point on.
    Complete,
    /// A marker that events might be lost until the next `Complete`, with the reason.
    Gap(GapCause),
    /// A quorum granted a lease. The fields are the lock name, mode, owner label and TTL.
    Granted(LockName, HoldMode, Option<OwnerLabel>, Duration),
    /// A release passed the lock directly to a waiter. The fields are the lock name and the new
    /// lease's owner label and TTL.
    HandedOver(LockName, Option<OwnerLabel>, Duration),
    /// A quorum deleted a lease.
    Released(LockName, HoldMode),
    /// A lease expired without being released.
    Expired(LockName, HoldMode),
}

/// The reason why a watcher might miss events.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GapCause {
    /// The subscription to the node with this address has failed.
    #[error("the proxy is not subscribed to lock events on node {0}")]
    Unsubscribed(Arc<str>),
    /// The watcher's buffer has overflowed.
    #[error("events were dropped because the client read the watch stream too slowly")]
    SlowReader,
    /// Too many events were waiting for their quorum.
    #[error("events were dropped because too many lock events arrived at once")]
    TooManyEvents,
    /// The expiry check of a watched lease is long overdue.
    #[error("expiries are reported late because too many watched leases are due at once")]
    LateExpiries,
    /// The watch has moved to the connections of a reloaded configuration.
    #[error("the proxy reloaded its node addresses")]
    Reload,
    /// The watch has moved to another node group.
    #[error("the watched locks migrated to another group")]
    Migration,
}

/// The active watchers of a coordinator and their shared state.
#[derive(Default)]
pub(in crate::coordinator) struct WatchRegistry(Mutex<WatchState>);

#[derive(Default)]
struct WatchState {
    watchers: BTreeMap<u64, Watcher>,
    next: u64,
    tallies: BTreeMap<(LockName, LockEventKind, Arc<str>), LockEventQuorumTracker>,
    /// The leases on watched locks, tracked to detect their expiry.
    leases: BTreeMap<TrackedLeaseKey, TrackedLease>,
    /// The watched names and prefixes that still need a scan for leases granted before the watch
    /// started.
    pending_scans: VecDeque<LockSelector>,
    is_scanning: bool,
    /// The number of lock names that expiry checks are reading.
    reads_in_flight: usize,
    /// The lock names that changed while the nodes were being scanned for existing leases.
    ///
    /// The scan's results for these names are stale.
    touched: BTreeSet<LockName>,
}

/// The key of a tracked lease: the lock name, plus the lease ID for a shared holder.
type TrackedLeaseKey = (LockName, Option<Arc<str>>);

fn mode_of(lease_key: &TrackedLeaseKey) -> HoldMode {
    if lease_key.1.is_some() { HoldMode::Shared } else { HoldMode::Exclusive }
}

/// Returns the event for a lease that was due to expire at `ends`, and that another has replaced.
fn replaced_event(name: &LockName, mode: HoldMode, ends: Instant, now: Instant) -> WatchEvent {
    if ends <= now + EXPIRY_TOLERANCE {
        WatchEvent::Expired(name.clone(), mode)
    } else {
        WatchEvent::Released(name.clone(), mode)
    }
}

struct Watcher {
    scope: LockSelector,
    events: mpsc::Sender<WatchEvent>,
    since: Instant,
    /// Whether the watcher was last notified that it is receiving every event.
    ///
    /// `true` after a `Complete` marker, `false` after a `Gap` marker, and `None` until either is
    /// sent.
    complete: Option<bool>,
    /// Whether events were dropped and the watcher has not been notified of that yet.
    has_dropped_events: bool,
    /// Whether the expiry check of a watched lease is long overdue.
    is_behind: bool,
}

/// The nodes that have published one lock event so far. The event is emitted once they form a
/// quorum.
struct LockEventQuorumTracker {
    nodes: BTreeSet<NodeIndex>,
    since: Instant,
}

struct TrackedLease {
    /// The lease ID, or `None` for an exclusive lease that was found by the initial scan.
    id: Option<Arc<str>>,
    ends: Instant,
    /// The time at which to query the nodes for whether the lease has expired.
    check_at: Instant,
    /// Whether one check has found the lease missing. Expiry is reported only after a second check,
    /// because a release event might still be in flight.
    is_gone: bool,
}

impl TrackedLease {
    fn new(id: Option<Arc<str>>, ends: Instant) -> Self {
        Self { id, ends, check_at: ends, is_gone: false }
    }
}

impl Watcher {
    fn new(scope: LockSelector, events: mpsc::Sender<WatchEvent>, since: Instant) -> Self {
        Self { scope, events, since, complete: None, has_dropped_events: false, is_behind: false }
    }

    fn send(&mut self, event: &WatchEvent) {
        self.catch_up();
        self.has_dropped_events |= self.events.try_send(event.clone()).is_err();
    }

    /// Notifies the watcher that events were dropped, as soon as its buffer has room.
    fn catch_up(&mut self) {
        if self.has_dropped_events && self.events.capacity() >= 2 {
            let gap_sent = self.events.try_send(WatchEvent::Gap(GapCause::SlowReader)).is_ok();

            // All dropped events precede the gap marker, so the stream can be complete again.
            let complete =
                self.complete != Some(true) || self.events.try_send(WatchEvent::Complete).is_ok();
            self.has_dropped_events = !(gap_sent && complete);
        }
    }
}

impl WatchState {
    fn is_watched(&self, name: &LockName) -> bool {
        self.watchers.values().any(|watcher| watcher.scope.covers(name))
    }

    fn notify(&mut self, name: &LockName, event: &WatchEvent) {
        for watcher in self.watchers.values_mut() {
            if watcher.scope.covers(name) {
                watcher.send(event);
            }
        }
    }

    fn track_lease(&mut self, lease_key: TrackedLeaseKey, lease: TrackedLease) {
        if self.leases.len() < MAX_ENTRIES || self.leases.contains_key(&lease_key) {
            self.leases.insert(lease_key, lease);
        }
    }

    /// Reports that the tracked leases of `mode` on the lock `name` have ended.
    ///
    /// Called when the lock is granted in the other mode, exclusive or shared. Reports each lease
    /// as expired if it was due to expire, and as released otherwise.
    fn end_leases(&mut self, name: &LockName, mode: HoldMode, now: Instant) {
        let of_name = (name.clone(), None)..;
        let ended: Vec<TrackedLeaseKey> = self
            .leases
            .range(of_name)
            .map(|(lease_key, _)| lease_key)
            .take_while(|(other, _)| other == name)
            .filter(|lease_key| mode_of(lease_key) == mode)
            .cloned()
            .collect();

        for lease_key in ended {
            let Some(lease) = self.leases.remove(&lease_key) else { continue };
            self.notify(name, &replaced_event(name, mode, lease.ends, now));
        }
    }

    /// Processes a lock event that a quorum has published: updates the tracked leases and notifies
    /// the watchers.
    fn on_quorum_event(&mut self, notification: &LockEvent<'_>, name: LockName, now: Instant) {
        if self.is_scanning && self.touched.len() < MAX_ENTRIES {
            self.touched.insert(name.clone());
        }

        let owner = OwnerLabel::new(notification.owner).ok().flatten();
        let ttl = Duration::from_millis(notification.ms);
        let id = notification.lease;
        let exclusive = (name.clone(), None);
        let shared = (name.clone(), Some(Arc::from(id)));

        let event = match notification.kind {
            LockEventKind::Granted => {
                self.end_leases(&name, HoldMode::Shared, now);
                self.report_replaced_lease(&exclusive, id, ttl, now);
                self.track_lease(exclusive, TrackedLease::new(Some(id.into()), now + ttl));
                WatchEvent::Granted(name.clone(), HoldMode::Exclusive, owner, ttl)
            }
            LockEventKind::HandedOver => {
                self.track_lease(exclusive, TrackedLease::new(Some(id.into()), now + ttl));
                WatchEvent::HandedOver(name.clone(), owner, ttl)
            }
            LockEventKind::Released => {
                // A late release of the previous lease. Its end was already reported with the next
                // grant.
                if self.other_lease(&exclusive, id).is_some_and(|other| other.id.is_some()) {
                    return;
                }
                self.leases.remove(&exclusive);
                WatchEvent::Released(name.clone(), HoldMode::Exclusive)
            }
            LockEventKind::Joined => {
                self.end_leases(&name, HoldMode::Exclusive, now);
                self.track_lease(shared, TrackedLease::new(Some(id.into()), now + ttl));
                WatchEvent::Granted(name.clone(), HoldMode::Shared, owner, ttl)
            }
            LockEventKind::Left => {
                self.leases.remove(&shared);
                WatchEvent::Released(name.clone(), HoldMode::Shared)
            }
        };
        self.notify(&name, &event);
    }

    /// Returns the lease that is tracked under `key`, unless it has the lease ID `id`.
    fn other_lease(&self, key: &TrackedLeaseKey, id: &str) -> Option<&TrackedLease> {
        self.leases.get(key).filter(|lease| lease.id.as_deref() != Some(id))
    }

    /// Reports the end of the exclusive lease that the newly granted lease `id` replaces, if any.
    fn report_replaced_lease(
        &mut self,
        key: &TrackedLeaseKey,
        id: &str,
        ttl: Duration,
        now: Instant,
    ) {
        let Some(previous) = self.other_lease(key, id) else { return };
        let ends = previous.ends;

        // The initial scan can find the new lease before its grant event arrives.
        let is_same_lease = previous.id.is_none()
            && ends + EXPIRY_TOLERANCE + ttl / 100 >= now + ttl
            && ends <= now + ttl + EXPIRY_TOLERANCE;
        if !is_same_lease {
            let (name, _) = key;
            self.notify(name, &replaced_event(name, HoldMode::Exclusive, ends, now));
        }
    }
}

impl WatchRegistry {
    fn state(&self) -> MutexGuard<'_, WatchState> {
        self.0.lock()
    }
}

/// A subscription to lock events. Dropping it ends the watch.
pub struct Watch {
    coordinator: Arc<Coordinator>,
    number: u64,
    channels: Vec<PubSubChannel>,
    events: mpsc::Receiver<WatchEvent>,
}

impl Watch {
    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> Option<WatchEvent> {
        self.events.recv().await
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let count = {
            let state = &mut *self.coordinator.watches.state();
            state.watchers.remove(&self.number);
            if state.watchers.is_empty() {
                state.tallies.clear();
                state.leases.clear();
                state.pending_scans = VecDeque::new();
                state.touched.clear();
            }
            state.watchers.len()
        };

        self.coordinator.metrics.watchers(count);
        self.coordinator.stop_watching(&self.channels);
    }
}

impl Coordinator {
    /// Starts watching the lock name or name prefix in `scope`.
    pub fn watch(self: &Arc<Self>, scope: LockSelector) -> Watch {
        let (events, received) = mpsc::channel(MAX_BUFFERED_EVENTS);
        let channels = self.channels_of(&scope);

        let (number, count) = {
            let state = &mut *self.watches.state();
            state.next += 1;
            state.watchers.insert(state.next, Watcher::new(scope, events, self.env.now()));
            (state.next, state.watchers.len())
        };

        self.metrics.watchers(count);
        self.start_watching(&channels);
        self.review_watches();
        Watch { coordinator: self.clone(), number, channels, events: received }
    }

    fn channels_of(&self, scope: &LockSelector) -> Vec<PubSubChannel> {
        match scope {
            LockSelector::Name(name) => {
                vec![PubSubChannel::Watch(self.channel_number(name)), PubSubChannel::Watchers]
            }
            // Names with the prefix can hash to any channel.
            LockSelector::Prefix(_) => Self::all_channels(),
        }
    }

    /// Counts a lock event published by `node`, and emits it once a quorum has published it.
    pub(in crate::coordinator) fn on_lock_event(
        &self,
        node: NodeIndex,
        notification: &LockEvent<'_>,
    ) {
        let name = notification.key.strip_prefix(&*self.settings.key_prefix).map(LockName::new);
        // A key that is not a valid lock name under our prefix belongs to another program.
        let Some(Ok(name)) = name else { return };

        let now = self.env.now();
        let state = &mut *self.watches.state();
        if !state.is_watched(&name) {
            return;
        }

        if state.tallies.len() >= MAX_ENTRIES {
            state.tallies.clear();
            // Partly counted events are lost. The next `review_watches` call restores completeness.
            for watcher in state.watchers.values_mut() {
                watcher.complete = Some(false);
                watcher.send(&WatchEvent::Gap(GapCause::TooManyEvents));
            }
        }

        let key = (name.clone(), notification.kind, Arc::from(notification.lease));
        let tally = state
            .tallies
            .entry(key.clone())
            .or_insert_with(|| LockEventQuorumTracker { nodes: BTreeSet::new(), since: now });

        let quorum = self.quorum();
        let is_new = tally.nodes.insert(node) && quorum.includes(node);
        let count = tally.nodes.iter().filter(|node| quorum.includes(**node)).count();
        if tally.nodes.len() == self.links.len() {
            state.tallies.remove(&key);
        }

        // Emit the event once, for the node that completes the quorum.
        if is_new && count == quorum.size() {
            state.on_quorum_event(notification, name, now);
        }
    }

    /// Notifies each watcher of whether it might currently be missing lock events.
    ///
    /// Sends a `Complete` or `Gap` marker to each watcher whose subscription state has changed.
    /// Called periodically and whenever a node's subscription starts or fails.
    pub(in crate::coordinator) fn review_watches(self: &Arc<Self>) {
        let now = self.env.now();
        let subscribed: Vec<BTreeSet<PubSubChannel>> =
            self.links.iter().map(|link| link.subscription().subscribed_channels()).collect();
        let all = self.unsubscribed_node(&subscribed, &Self::all_channels());

        let starts_scan = {
            let state = &mut *self.watches.state();
            for watcher in state.watchers.values_mut() {
                watcher.catch_up();
                let unsubscribed = match &watcher.scope {
                    LockSelector::Name(_) => {
                        self.unsubscribed_node(&subscribed, &self.channels_of(&watcher.scope))
                    }
                    LockSelector::Prefix(_) => all.clone(),
                };

                let gap = match unsubscribed {
                    Some(node) => Some(GapCause::Unsubscribed(node)),
                    None => watcher.is_behind.then_some(GapCause::LateExpiries),
                };

                let is_late = now - watcher.since >= SUBSCRIBE_TIMEOUT;
                match (watcher.complete, gap) {
                    (Some(true), None) | (Some(false), Some(_)) => {}
                    (None, Some(_)) if !is_late => {}
                    (_, None) => {
                        watcher.complete = Some(true);
                        watcher.send(&WatchEvent::Complete);
                        if !state.pending_scans.contains(&watcher.scope) {
                            state.pending_scans.push_back(watcher.scope.clone());
                        }
                    }
                    (_, Some(cause)) => {
                        watcher.complete = Some(false);
                        watcher.send(&WatchEvent::Gap(cause));
                    }
                }
            }

            let starts_scan = !state.pending_scans.is_empty() && !state.is_scanning;
            state.is_scanning |= starts_scan;
            starts_scan
        };

        if starts_scan {
            let coordinator = self.clone();
            self.tasks.spawn(async move { coordinator.run_initial_scans().await }.boxed());
        }
    }

    fn all_channels() -> Vec<PubSubChannel> {
        (0..=u8::MAX).map(PubSubChannel::Watch).chain([PubSubChannel::Watchers]).collect()
    }

    /// Returns the address of the first node that lacks a subscription to any of `channels`.
    fn unsubscribed_node(
        &self,
        subscribed: &[BTreeSet<PubSubChannel>],
        channels: &[PubSubChannel],
    ) -> Option<Arc<str>> {
        // The events of a standby node do not count towards a quorum.
        let unsubscribed = self
            .quorum()
            .members()
            .find(|node| channels.iter().any(|channel| !subscribed[*node].contains(channel)))?;
        Some(self.links[unsubscribed].address().clone())
    }

    /// Scans each newly watched name or prefix for existing leases, until none is left or the proxy
    /// shuts down.
    async fn run_initial_scans(&self) {
        loop {
            let scope = {
                let state = &mut *self.watches.state();
                match state.pending_scans.pop_front() {
                    Some(scope) if !self.draining.is_cancelled() => scope,
                    _ => {
                        state.is_scanning = false;
                        state.touched.clear();
                        return;
                    }
                }
            };

            tokio::select! {
                biased;
                () = self.draining.cancelled() => {}
                () = self.track_existing_leases(&scope) => {}
            }
        }
    }

    /// Starts tracking leases that were granted before a watch began, so that their expiry is
    /// reported too.
    ///
    /// `scope` is the watched name or prefix.
    async fn track_existing_leases(&self, scope: &LockSelector) {
        let found = match scope {
            LockSelector::Name(name) => self.existing_leases(name).await.unwrap_or_default(),
            LockSelector::Prefix(prefix) => self.first_pages(prefix).await,
        };

        let now = self.env.now();
        let state = &mut *self.watches.state();
        if state.touched.len() >= MAX_ENTRIES {
            // `touched` overflowed, so any of the scan results may be stale.
            return;
        }

        for (lease_key, left) in found {
            if state.is_watched(&lease_key.0)
                && !state.touched.contains(&lease_key.0)
                && !state.leases.contains_key(&lease_key)
            {
                let id = lease_key.1.clone();
                state.track_lease(lease_key, TrackedLease::new(id, now + left));
            }
        }
    }

    /// Returns the leases on `name` with their remaining validity, or `None` without a quorum.
    async fn existing_leases(&self, name: &LockName) -> Option<Vec<(TrackedLeaseKey, Duration)>> {
        let leases = self.leases_with_values(name).await.ok()?;
        let tracked = leases.into_iter().map(|(held, _)| {
            let reader = (held.mode == HoldMode::Shared).then(|| held.lease.to_string().into());
            ((name.clone(), reader), held.left)
        });
        Some(tracked.collect())
    }

    /// Lists the exclusive leases under `prefix`, up to `MAX_INITIAL_SCAN_PAGES`. Skips shared
    /// locks, because a listing returns only one of their holders.
    async fn first_pages(&self, prefix: &NamePrefix) -> Vec<(TrackedLeaseKey, Duration)> {
        let mut found = Vec::new();
        let mut after = None;

        for _ in 0..MAX_INITIAL_SCAN_PAGES {
            let query = LockPageQuery {
                after,
                prefix: prefix.clone(),
                size: INITIAL_SCAN_PAGE_SIZE,
                seen_by: None,
                owner: None,
            };
            let Ok(page) = self.list(&query).await else { break };

            let exclusive = page.held.into_iter().filter(|held| held.shared_holders == 0);
            found.extend(exclusive.map(|held| ((held.name, None), held.left)));
            after = page.next_after;
            if after.is_none() {
                break;
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn released(number: usize) -> WatchEvent {
        WatchEvent::Released(LockName::new(&number.to_string()).unwrap(), HoldMode::Exclusive)
    }

    #[test]
    fn slow_reader_receives_a_gap_and_then_a_complete_marker() {
        let (events, mut received) = mpsc::channel(4);
        let scope = LockSelector::Prefix(NamePrefix::new("").unwrap());
        let mut watcher =
            Watcher { complete: Some(true), ..Watcher::new(scope, events, Instant::now()) };
        (0..6).for_each(|number| watcher.send(&released(number)));
        (0..4).for_each(|number| assert_eq!(received.try_recv().unwrap(), released(number)));
        watcher.send(&released(6));
        std::assert_matches!(
            received.try_recv().unwrap(),
            WatchEvent::Gap(_),
            "4 and 5 are missing"
        );
        assert_eq!(received.try_recv().unwrap(), WatchEvent::Complete);
        assert_eq!(received.try_recv().unwrap(), released(6));
        watcher.send(&released(7));
        assert_eq!(received.try_recv().unwrap(), released(7));
        assert!(received.try_recv().is_err());

        // With a failed node subscription, no `Complete` marker follows the gap.
        watcher.complete = Some(false);
        (0..5).for_each(|number| watcher.send(&released(number)));
        (0..4).for_each(|number| assert_eq!(received.try_recv().unwrap(), released(number)));
        watcher.catch_up();
        std::assert_matches!(received.try_recv().unwrap(), WatchEvent::Gap(_));
        assert!(received.try_recv().is_err());
    }

    fn notification(kind: LockEventKind, lease: &str) -> LockEvent<'_> {
        LockEvent { kind, lease, ms: 10_000, owner: "", key: "lock:a" }
    }

    /// Returns the watch events for a sequence of quorum events, each with its time in seconds.
    fn replay(steps: &[(LockEventKind, &str, u64)]) -> Vec<WatchEvent> {
        replay_with_existing_lease(None, steps)
    }

    /// Replays `steps` for a lock that the initial scan found with `left` seconds remaining.
    fn replay_with_existing_lease(
        left: Option<u64>,
        steps: &[(LockEventKind, &str, u64)],
    ) -> Vec<WatchEvent> {
        let (events, mut received) = mpsc::channel(99);
        let (scope, begin) = (LockSelector::Prefix(NamePrefix::new("").unwrap()), Instant::now());
        let mut state = WatchState::default();
        let watcher = Watcher { complete: Some(true), ..Watcher::new(scope, events, begin) };
        state.watchers.insert(0, watcher);
        if let Some(left) = left {
            state.track_lease(
                (LockName::new("a").unwrap(), None),
                TrackedLease::new(None, begin + Duration::from_secs(left)),
            );
        }
        for (what, lease, second) in steps {
            state.on_quorum_event(
                &notification(*what, lease),
                LockName::new("a").unwrap(),
                begin + Duration::from_secs(*second),
            );
        }
        std::iter::from_fn(|| received.try_recv().ok()).collect()
    }

    #[test]
    fn every_lease_gets_exactly_one_end_event() {
        use LockEventKind::{Granted, HandedOver, Released};
        let name = || LockName::new("a").unwrap();
        let granted =
            || WatchEvent::Granted(name(), HoldMode::Exclusive, None, Duration::from_secs(10));
        let (released, expired) = (
            || WatchEvent::Released(name(), HoldMode::Exclusive),
            || WatchEvent::Expired(name(), HoldMode::Exclusive),
        );
        assert_eq!(replay(&[(Granted, "1", 0), (Released, "1", 5)]), [granted(), released()]);
        assert_eq!(
            replay(&[(Granted, "1", 0), (Granted, "2", 10)]),
            [granted(), expired(), granted()]
        );
        // The release event arrives after the grant that it enabled.
        let late = [(Granted, "1", 0), (Granted, "2", 5), (Released, "1", 5)];
        assert_eq!(replay(&late), [granted(), released(), granted()]);
        let handed = WatchEvent::HandedOver(name(), None, Duration::from_secs(10));
        assert_eq!(
            replay(&[(Granted, "1", 0), (HandedOver, "2", 5), (Released, "2", 6)]),
            [granted(), handed, released()]
        );
        assert_eq!(replay(&[(Released, "0", 0)]), [released()], "the lease predates the watch");
        assert_eq!(
            replay_with_existing_lease(Some(8), &[(Granted, "1", 0)]),
            [released(), granted()]
        );
        assert_eq!(
            replay_with_existing_lease(Some(8), &[(Granted, "1", 8)]),
            [expired(), granted()]
        );
        assert_eq!(
            replay_with_existing_lease(Some(10), &[(Granted, "1", 1)]),
            [granted()],
            "the scan found the lease before its grant event"
        );
        assert_eq!(
            replay_with_existing_lease(Some(50), &[(Granted, "1", 1)]),
            [released(), granted()],
            "the scan found a different lease"
        );
    }

    #[test]
    fn each_shared_holder_gets_its_own_end_event() {
        use LockEventKind::{Granted, Joined, Left};
        let name = || LockName::new("a").unwrap();
        let granted = |mode| WatchEvent::Granted(name(), mode, None, Duration::from_secs(10));
        let (left, expired) = (
            || WatchEvent::Released(name(), HoldMode::Shared),
            || WatchEvent::Expired(name(), HoldMode::Shared),
        );
        let events = replay(&[
            (Granted, "0", 0),
            (Joined, "1", 5),
            (Joined, "2", 6),
            (Left, "1", 7),
            (Granted, "3", 16),
        ]);
        let let_in = WatchEvent::Released(name(), HoldMode::Exclusive);
        let [exclusive, shared] =
            [HoldMode::Exclusive, HoldMode::Shared].map(|mode| move || granted(mode));
        assert_eq!(
            events,
            [exclusive(), let_in, shared(), shared(), left(), expired(), exclusive()]
        );
    }
}
