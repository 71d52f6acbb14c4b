//! Reads the watched leases that are due to expire, and reports those that have ended
//! (`docs/design/protocol/wait-queues.md`, "Expiry events").

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use redlockd_engine::lease::{LockName, LockSelector};
use tokio::time::Instant;

use super::{TALLY_TIMEOUT, TrackedLease, TrackedLeaseKey, WatchEvent, WatchState, mode_of};
use crate::coordinator::Coordinator;

/// The delay before an expiry check is repeated if the nodes could not be queried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of leases that one maintenance run checks for the first time.
const MAX_FIRST_CHECKS: usize = 2_048;

/// The number of second checks per run for a watcher whose buffer is nearly full.
const MIN_SECOND_CHECKS: usize = 64;

/// The time by which a check may be overdue before the lease's watchers receive a `Gap` marker.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(5);

/// A lease whose expiry is being checked, with the [`TrackedLease::id`] from before the check.
type DueLease = (TrackedLeaseKey, Option<Arc<str>>);

/// Returns the positions of the `sorted` leases that `scope` covers.
fn covered_by(scope: &LockSelector, sorted: &[&TrackedLeaseKey]) -> Range<usize> {
    let lowest = match scope {
        LockSelector::Name(name) => name.as_str(),
        LockSelector::Prefix(prefix) => prefix.as_str(),
    };
    let start = sorted.partition_point(|(name, _)| name.as_str() < lowest);
    start..start + sorted[start..].partition_point(|(name, _)| scope.covers(name))
}

impl WatchState {
    /// Returns the sorted keys of the leases that are due, and that `select` accepts.
    fn due_leases(
        leases: &BTreeMap<TrackedLeaseKey, TrackedLease>,
        now: Instant,
        select: impl Fn(&TrackedLease) -> bool,
    ) -> Vec<&TrackedLeaseKey> {
        let due = leases.iter().filter(|(_, lease)| lease.check_at <= now && select(lease));
        due.map(|(lease_key, _)| lease_key).collect()
    }

    /// Stops tracking the due leases whose watchers have left.
    fn forget_unwatched(&mut self, now: Instant) {
        let due = Self::due_leases(&self.leases, now, |_| true);
        let mut is_watched = vec![false; due.len()];
        for watcher in self.watchers.values() {
            is_watched[covered_by(&watcher.scope, &due)].fill(true);
        }

        // `retain` visits the due leases in the same order.
        let mut is_watched = is_watched.into_iter();
        self.leases.retain(|_, lease| lease.check_at > now || is_watched.next() == Some(true));
    }

    fn update_watchers_behind(&mut self, now: Instant) {
        let late = Self::due_leases(&self.leases, now, |it| now - it.check_at > MAX_CHECK_DELAY);
        for watcher in self.watchers.values_mut() {
            watcher.is_behind = !covered_by(&watcher.scope, &late).is_empty();
        }
    }

    /// Chooses the leases for one run of checks.
    ///
    /// A first check emits nothing, so the most overdue leases go first. A second check can emit an
    /// event, so each watcher gets only as many as fit into its buffer.
    fn choose_checks(&self, now: Instant) -> BTreeSet<TrackedLeaseKey> {
        let first = self.leases.iter().filter(|(_, it)| it.check_at <= now && !it.is_gone);
        let mut first = Vec::from_iter(first.map(|(lease_key, it)| (it.check_at, lease_key)));
        if first.len() > MAX_FIRST_CHECKS {
            first.select_nth_unstable(MAX_FIRST_CHECKS);
            first.truncate(MAX_FIRST_CHECKS);
        }

        let second = Self::due_leases(&self.leases, now, |lease| lease.is_gone);
        let mut is_chosen = vec![false; second.len()];
        for watcher in self.watchers.values() {
            let Range { start, end } = covered_by(&watcher.scope, &second);
            let room = MIN_SECOND_CHECKS.max(watcher.events.capacity() / 2);
            is_chosen[start..end.min(start + room)].fill(true);
        }

        let first = first.into_iter().map(|(_, lease_key)| lease_key);
        let second = second.into_iter().zip(is_chosen).filter_map(|(key, is)| is.then_some(key));
        first.chain(second).cloned().collect()
    }

    /// Starts one run of checks, and returns the leases to read under each name.
    fn start_checks(&mut self, now: Instant) -> BTreeMap<LockName, Vec<DueLease>> {
        self.forget_unwatched(now);
        self.update_watchers_behind(now);

        let mut reads: BTreeMap<LockName, Vec<DueLease>> = BTreeMap::new();
        if self.reads_in_flight > 0 {
            return reads;
        }
        for lease_key in self.choose_checks(now) {
            let Some(lease) = self.leases.get_mut(&lease_key) else { continue };
            lease.check_at = now + RETRY_INTERVAL;
            reads.entry(lease_key.0.clone()).or_default().push((lease_key, lease.id.clone()));
        }
        self.reads_in_flight = reads.len();
        reads
    }

    /// Processes the leases that an expiry check has `found` on one name, with their validities.
    ///
    /// Only the `due` leases can expire, because another one may have a release event in flight.
    fn on_expiry_check(
        &mut self,
        due: Vec<DueLease>,
        found: &BTreeMap<TrackedLeaseKey, Duration>,
        now: Instant,
    ) {
        // Postpone the check of every reader, or each would cause another read of all of them.
        for (lease_key, left) in found.iter().filter(|((_, reader), _)| reader.is_some()) {
            if let Some(lease) = self.leases.get_mut(lease_key) {
                *lease = TrackedLease::new(lease.id.take(), now + *left);
            }
        }

        for (lease_key, id) in due {
            // An event can have ended or replaced the lease during the query.
            let lease = self.leases.get_mut(&lease_key).filter(|lease| lease.id == id);
            let Some(lease) = lease else { continue };

            match found.get(&lease_key) {
                Some(left) => *lease = TrackedLease::new(id, now + *left),
                None if lease.is_gone => {
                    self.leases.remove(&lease_key);
                    let (name, _) = &lease_key;
                    self.notify(name, &WatchEvent::Expired(name.clone(), mode_of(&lease_key)));
                }
                None => {
                    lease.is_gone = true;
                    lease.check_at = now;
                }
            }
        }
    }
}

impl Coordinator {
    /// Checks whether tracked leases that are past their expiry have ended or were renewed. Called
    /// periodically.
    pub(in crate::coordinator) fn check_expiries(self: &Arc<Self>) {
        let now = self.env.now();
        let reads = {
            let state = &mut *self.watches.state();
            state.tallies.retain(|_, tally| now - tally.since < TALLY_TIMEOUT);
            state.start_checks(now)
        };

        for (name, due) in reads {
            let coordinator = self.clone();
            self.tasks.spawn(async move { coordinator.check_expiry(&name, due).await }.boxed());
        }
    }

    async fn check_expiry(&self, name: &LockName, due: Vec<DueLease>) {
        let found = self.existing_leases(name).await;
        let state = &mut *self.watches.state();
        state.reads_in_flight -= 1;
        if let Some(found) = found {
            state.on_expiry_check(due, &BTreeMap::from_iter(found), self.env.now());
        }
    }
}

#[cfg(test)]
mod tests {
    use redlockd_engine::lease::NamePrefix;
    use tokio::sync::mpsc;

    use super::super::{MAX_BUFFERED_EVENTS, Watcher};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn watch(state: &mut WatchState, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        let (events, received) = mpsc::channel(MAX_BUFFERED_EVENTS);
        let scope = LockSelector::Prefix(NamePrefix::new(prefix).unwrap());
        state.next += 1;
        state.watchers.insert(state.next, Watcher::new(scope, events, Instant::now()));
        received
    }

    fn track(state: &mut WatchState, prefix: &str, count: usize, ends: Instant, is_gone: bool) {
        for number in 0..count {
            let name = LockName::new(&format!("{prefix}{number}")).unwrap();
            let lease = TrackedLease { is_gone, ..TrackedLease::new(None, ends) };
            state.track_lease((name, None), lease);
        }
    }

    /// Starts a run, and returns how many of its reads are under each of `a/` and `z/`.
    fn reads(state: &mut WatchState, now: Instant) -> [usize; 2] {
        let reads = state.start_checks(now);
        ["a/", "z/"].map(|prefix| reads.keys().filter(|it| it.as_str().starts_with(prefix)).count())
    }

    #[test]
    fn the_most_overdue_leases_are_read_first_and_runs_do_not_overlap() {
        let (mut state, start) = (WatchState::default(), Instant::now());
        let _events = watch(&mut state, "");
        track(&mut state, "a/", 3_000, start + SECOND, false);
        track(&mut state, "z/", 1, start, false);

        assert_eq!(reads(&mut state, start + SECOND), [MAX_FIRST_CHECKS - 1, 1]);
        assert_eq!(reads(&mut state, start + SECOND), [0, 0]);
    }

    #[test]
    fn a_mass_expiry_leaves_room_in_its_buffer_and_delays_no_other_watcher() {
        let (mut state, start) = (WatchState::default(), Instant::now());
        let _events = [watch(&mut state, "a/"), watch(&mut state, "z/")];
        track(&mut state, "a/", 4_000, start, true);
        track(&mut state, "z/", 1, start, true);

        assert_eq!(reads(&mut state, start), [MAX_BUFFERED_EVENTS / 2, 1]);
    }

    #[test]
    fn a_watcher_is_behind_only_while_one_of_its_own_checks_is_long_overdue() {
        let (mut state, start) = (WatchState::default(), Instant::now());
        let _events = [watch(&mut state, "a/"), watch(&mut state, "z/")];
        track(&mut state, "a/", 1, start, false);
        track(&mut state, "z/", 1, start + SECOND, false);

        let now = start + MAX_CHECK_DELAY + SECOND;
        for expected in [[true, false], [false, false]] {
            state.start_checks(now);
            assert_eq!(Vec::from_iter(state.watchers.values().map(|it| it.is_behind)), expected);
        }
    }

    #[test]
    fn leases_that_nobody_watches_are_forgotten() {
        let (mut state, start) = (WatchState::default(), Instant::now());
        let _events = watch(&mut state, "z/");
        track(&mut state, "a/renewed/", 2, start, false);
        track(&mut state, "a/gone/", 2, start, true);
        track(&mut state, "z/due/", 1, start, false);
        track(&mut state, "z/later/", 1, start + SECOND, false);

        assert_eq!(reads(&mut state, start), [0, 1]);
        assert_eq!(state.leases.len(), 2);
    }
}
