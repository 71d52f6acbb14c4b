//! Caches the summaries of held locks that `Overview` returns.
//!
//! One background task scans the locks for all callers and runs only while overviews are being
//! requested. Each filter ([`OverviewFilter`]) has its own summary. A filter is one combination of
//! prefix, owner, host and permissions.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_cluster::coordinator::inspect::background_scan::ScanConsumer;
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_engine::inspection::lock_summary::{LockFilter, LockSummary, ScannedLock};
use redlockd_engine::inspection::lock_summary_builder::LockSummaryBuilder;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum number of cached summaries that have a prefix, an owner or a host.
///
/// The limit bounds CPU use, because every scanned lock is checked against every filter. It does
/// not apply to the summaries of all visible locks, of which each identity needs at most one.
pub(super) const MAX_VIEWS: usize = 16;

/// How long a cached lock summary must be unused before any caller can evict it from a full cache.
const MIN_IDLE_BEFORE_EVICTION: Duration = Duration::from_secs(10);

/// How long an overview stays cached after its last request.
const VIEW_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between the starts of two background scans of all held locks.
///
/// With many locks, a scan can take longer than this.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Cached summaries of the held locks, one for each recently requested filter. One background task
/// refreshes them by scanning the nodes.
#[derive(Default)]
pub(super) struct OverviewCache {
    state: Mutex<OverviewCacheState>,
    /// Notified when a background scan of the locks has finished.
    pub scan_finished: Notify,
    /// Notified when a request uses a new filter, so that the next scan starts at once.
    view_added: Notify,
}

#[derive(Default)]
struct OverviewCacheState {
    views: Vec<CachedOverview>,
    is_scanning: bool,
}

impl OverviewCacheState {
    /// Makes room for a search by `caller`. Returns `None` if each cached search is in use, and is
    /// the only one of another caller.
    ///
    /// Evicts an idle search, or else the least recently used one of the caller that has the most.
    fn make_room(&mut self, caller: Option<&str>, now: Instant) -> Option<()> {
        let searches = || self.views.iter().enumerate().filter(|(_, it)| it.view.is_search());
        if searches().count() < MAX_VIEWS {
            return Some(());
        }

        let candidates = searches().filter_map(|(index, cached)| {
            let is_idle = now - cached.last_requested >= MIN_IDLE_BEFORE_EVICTION;
            let is_own = cached.caller.as_deref() == caller;
            let share = searches().filter(|(_, other)| other.caller == cached.caller).count()
                + usize::from(is_own);
            let rank = (is_idle, share, is_own, Reverse(cached.last_requested));
            (is_idle || share > 1).then_some((rank, index))
        });
        let (_, index) = candidates.max()?;
        self.views.swap_remove(index);
        Some(())
    }
}

/// The filter that selects the locks which one `Overview` response summarizes.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct OverviewFilter {
    pub filter: LockFilter,
    /// The host on which a lock must have a holder. `None` matches any host.
    pub host: Option<String>,
}

impl OverviewFilter {
    /// Returns whether the filter selects only some of the locks that the caller may see.
    fn is_search(&self) -> bool {
        let LockFilter { prefix, owner, .. } = &self.filter;
        !prefix.as_str().is_empty() || owner.is_some() || self.host.is_some()
    }

    fn new_builder(&self) -> LockSummaryBuilder {
        LockSummaryBuilder::new(self.filter.clone(), self.host.clone())
    }
}

/// The cached summary of the held locks that match one filter.
///
/// It holds the result of the last complete scan, and the summary that the current scan is
/// building.
struct CachedOverview {
    view: OverviewFilter,
    last_requested: Instant,
    /// The identity or address of the caller that requested the summary last.
    caller: Option<String>,
    /// The result of the last complete scan. `None` until the first one finishes.
    complete: Option<OverviewSnapshot>,
    /// The start of the current scan, or the time of the first request if that came later.
    building_since: Instant,
    builder: LockSummaryBuilder,
}

impl CachedOverview {
    fn new(view: OverviewFilter, caller: Option<String>, now: Instant) -> Self {
        let builder = view.new_builder();
        Self { view, last_requested: now, caller, complete: None, building_since: now, builder }
    }
}

/// A point-in-time copy of a cached summary of the held locks.
///
/// It includes the start time of the scan that produced it, and whether that scan finished.
#[derive(Clone)]
pub(super) struct OverviewSnapshot {
    pub summary: LockSummary,
    pub since: Instant,
    pub is_complete: bool,
    /// Whether the scan reached fewer nodes than a quorum, so that locks might be missing.
    pub is_partial: bool,
}

impl OverviewCache {
    fn state(&self) -> MutexGuard<'_, OverviewCacheState> {
        self.state.lock()
    }

    /// Marks the summary for the filter `view` as in use, and creates it if needed.
    ///
    /// Returns whether the caller must start the scanner, or `None` if the cache has no room.
    pub(super) fn request_view(
        &self,
        view: &OverviewFilter,
        caller: Option<String>,
        now: Instant,
    ) -> Option<bool> {
        let state = &mut *self.state();
        if let Some(cached) = state.views.iter_mut().find(|cached| cached.view == *view) {
            cached.last_requested = now;
            cached.caller = caller;
        } else {
            if view.is_search() {
                state.make_room(caller.as_deref(), now)?;
            }

            state.views.push(CachedOverview::new(view.clone(), caller, now));
            if state.is_scanning {
                self.view_added.notify_one();
            }
        }

        let needs_scanner = !state.is_scanning;
        state.is_scanning = true;
        Some(needs_scanner)
    }

    pub(super) fn snapshot(&self, view: &OverviewFilter) -> Option<OverviewSnapshot> {
        let state = self.state();
        let cached = state.views.iter().find(|cached| cached.view == *view)?;
        if let Some(complete) = &cached.complete {
            return Some(complete.clone());
        }

        Some(OverviewSnapshot {
            summary: cached.builder.summary().clone(),
            since: cached.building_since,
            is_complete: false,
            is_partial: false,
        })
    }

    /// Prepares the cached lock summaries for a new scan of the held locks, and evicts unused ones.
    ///
    /// Returns `false` if the cache is now empty.
    fn begin_scan(&self, now: Instant) -> bool {
        let state = &mut *self.state();
        state.views.retain(|cached| now - cached.last_requested < VIEW_IDLE_TIMEOUT);
        state.is_scanning = !state.views.is_empty();
        for cached in &mut state.views {
            cached.building_since = now;
            cached.builder = cached.view.new_builder();
        }
        state.is_scanning
    }

    /// Publishes the lock summaries built by the scan that started at `began`.
    ///
    /// A summary that was first requested during the scan is not published, because it missed the
    /// locks scanned earlier.
    fn finish_scan(&self, began: Instant, has_quorum: bool) {
        for cached in self.state().views.iter_mut().filter(|cached| cached.building_since == began)
        {
            let summary = cached.builder.summary().clone();
            cached.builder = cached.view.new_builder();
            cached.complete = Some(OverviewSnapshot {
                summary,
                since: began,
                is_complete: true,
                is_partial: !has_quorum,
            });
        }
        self.scan_finished.notify_waiters();
    }

    /// Scans the held locks repeatedly until clients stop requesting overviews.
    pub(super) async fn run_scanner(self: Arc<Self>, router: Arc<NodeGroupRouter>) {
        for rotation in 0.. {
            let began = router.now();
            if !self.begin_scan(began) {
                return;
            }
            if let Ok(has_quorum) = router.scan_in_background(rotation, began, &*self).await {
                self.finish_scan(began, has_quorum);
            }
            tokio::select! {
                () = self.view_added.notified() => {}
                () = router.env().sleep_until(began + SCAN_INTERVAL) => {}
            }
        }
    }
}

impl ScanConsumer for OverviewCache {
    fn add_rows(&self, rows: Vec<ScannedLock>, asked_ms: u64, is_first_node: bool) {
        for cached in &mut self.state().views {
            for row in &rows {
                cached.builder.put(row, asked_ms, is_first_node);
            }
        }
    }

    fn needs_all_nodes(&self) -> bool {
        self.state().views.iter().any(|cached| cached.builder.needs_all_nodes())
    }

    fn is_urgent(&self) -> bool {
        self.state().views.iter().any(|cached| cached.complete.is_none())
    }
}

#[cfg(test)]
mod tests {
    use redlockd_engine::lease::{LockName, NamePrefix};
    use redlockd_engine::voting::reply::StoredLock;

    use super::*;

    fn view(number: usize) -> OverviewFilter {
        OverviewFilter {
            filter: LockFilter {
                prefix: NamePrefix::new(&number.to_string()).unwrap(),
                owner: None,
                seen_by: None,
            },
            host: None,
        }
    }

    fn caller(number: usize) -> Option<String> {
        Some(format!("caller-{number}"))
    }

    #[test]
    fn a_caller_with_many_searches_evicts_only_its_own() {
        let (overviews, now) = (OverviewCache::default(), redlock_types::clock::now());
        let request = |number, by| {
            let at = now + Duration::from_millis(number as u64);
            overviews.request_view(&view(number), caller(by), at).is_some()
        };

        assert!(request(0, 0));
        assert!((1..=3 * MAX_VIEWS).all(|number| request(number, 1)));
        assert!(request(100, 2), "a third caller gets a place");
        assert!([0, 3 * MAX_VIEWS, 100].iter().all(|it| overviews.snapshot(&view(*it)).is_some()));
        assert_eq!(overviews.state().views.len(), MAX_VIEWS);
    }

    #[test]
    fn searches_cannot_displace_the_summary_of_all_locks() {
        let (overviews, now) = (OverviewCache::default(), redlock_types::clock::now());
        let mut all = view(0);
        all.filter.prefix = NamePrefix::new("").unwrap();

        for number in 0..MAX_VIEWS {
            overviews.request_view(&view(number), caller(number), now).unwrap();
        }
        overviews.request_view(&all, caller(99), now).unwrap();
        let later = now + MIN_IDLE_BEFORE_EVICTION;
        for number in MAX_VIEWS..3 * MAX_VIEWS {
            overviews.request_view(&view(number), caller(99), later).unwrap();
        }
        assert!(overviews.snapshot(&all).is_some());
    }

    #[test]
    fn active_views_are_not_evicted_and_the_scanner_stops_when_all_are_idle() {
        let (overviews, now) = (OverviewCache::default(), redlock_types::clock::now());
        assert!(!overviews.begin_scan(now), "no view has been requested");
        assert_eq!(
            overviews.request_view(&view(0), caller(0), now),
            Some(true),
            "the first request starts the scanner"
        );
        assert!((1..MAX_VIEWS).all(|number| overviews.request_view(
            &view(number),
            caller(number),
            now
        ) == Some(false)));
        assert_eq!(
            overviews.request_view(
                &view(MAX_VIEWS),
                caller(MAX_VIEWS),
                now + MIN_IDLE_BEFORE_EVICTION / 2
            ),
            None
        );
        assert_eq!(
            overviews.request_view(&view(0), caller(0), now + MIN_IDLE_BEFORE_EVICTION),
            Some(false)
        );
        assert_eq!(
            overviews.request_view(
                &view(MAX_VIEWS),
                caller(MAX_VIEWS),
                now + MIN_IDLE_BEFORE_EVICTION
            ),
            Some(false),
            "an idle view is evicted"
        );
        assert!(overviews.snapshot(&view(0)).is_some());
        assert!(
            overviews.begin_scan(now + MIN_IDLE_BEFORE_EVICTION)
                && !overviews.begin_scan(now + MIN_IDLE_BEFORE_EVICTION + VIEW_IDLE_TIMEOUT)
        );
        assert!(overviews.snapshot(&view(0)).is_none());
        assert_eq!(
            overviews.request_view(
                &view(0),
                caller(0),
                now + MIN_IDLE_BEFORE_EVICTION + VIEW_IDLE_TIMEOUT
            ),
            Some(true)
        );
    }

    #[test]
    fn a_view_added_during_a_scan_is_completed_by_the_next_scan() {
        let (overviews, now) = (OverviewCache::default(), redlock_types::clock::now());
        let second = Duration::from_secs(1);
        let rows = [("1a", 7), ("2b", 8)].map(|(name, value)| {
            let stored =
                StoredLock { value: Some([value].as_slice().into()), ..StoredLock::default() };
            ScannedLock { name: LockName::new(name).unwrap(), stored, since_ms: None }
        });
        overviews.request_view(&view(1), caller(1), now);
        overviews.begin_scan(now + second);
        overviews.add_rows(rows[..1].to_vec(), 0, true);
        overviews.request_view(&view(2), caller(2), now + 2 * second);
        overviews.add_rows(rows[1..].to_vec(), 0, true);
        overviews.finish_scan(now + second, true);
        assert!(overviews.is_urgent(), "the second view has no result yet");
        let known = |number| {
            overviews
                .snapshot(&view(number))
                .map(|known| (known.summary.locks(), known.is_complete))
        };
        assert_eq!((known(1), known(2)), (Some((1, true)), Some((1, false))));
        overviews.begin_scan(now + 3 * second);
        assert_eq!(
            known(1),
            Some((1, true)),
            "the previous result is served until the scan finishes"
        );
        overviews.add_rows(rows.to_vec(), 0, true);
        overviews.finish_scan(now + 3 * second, true);
        assert!(!overviews.is_urgent());
        assert_eq!(known(2), Some((1, true)));
    }
}
