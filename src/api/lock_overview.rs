//! The `Overview` handler, which summarizes the held locks.
//!
//! One background task scans the locks for all callers and runs only while overviews are being
//! requested. A view is one combination of prefix, owner, host and permissions.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlock_types::owner::is_on_host;
use redlockd_cluster::coordinator::background_scan::ScanConsumer;
use redlockd_cluster::groups::NodeGroupRouter;
use redlockd_cluster::metrics::{RequestOutcome, Rpc};
use redlockd_engine::lease::OwnerLabel;
use redlockd_engine::lock_summary::{LockFilter, LockSummary, ScannedLock, owner_without_pid};
use redlockd_engine::lock_survey::LockSurvey;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::error::ApiError;
use super::{Api, RequestContext, convert};
use crate::access::authorization::CallerAuthorizer;
use crate::admission::LimitedResource;
use crate::proto::{self, proto_duration};

/// Maximum number of cached summaries of the held locks. Each distinct request filter has its own
/// summary.
///
/// Each filter processes every scanned lock.
const MAX_VIEWS: usize = 16;

/// How long a cached lock summary must be unused before it can be evicted from a full cache.
const MIN_IDLE_BEFORE_EVICTION: Duration = Duration::from_secs(10);

/// How long an overview stays cached after its last request.
const VIEW_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between the starts of two background scans of all held locks.
///
/// With many locks, a scan can take longer than this.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time that an `Overview` request waits for an uncached lock summary before returning
/// partial results.
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of owners listed in an overview.
const MAX_OWNERS: usize = 20;

/// Cached summaries of the held locks, one for each recently requested filter. One background task
/// refreshes them by scanning the nodes.
#[derive(Default)]
pub(super) struct OverviewCache {
    state: Mutex<OverviewCacheState>,
    /// Notified when a background scan of the locks has finished.
    scan_finished: Notify,
    /// Notified when a new lock filter is requested, so that the next scan of the locks starts
    /// without delay.
    view_added: Notify,
}

#[derive(Default)]
struct OverviewCacheState {
    views: Vec<CachedOverview>,
    is_scanning: bool,
}

/// The criteria that select the locks of one overview.
#[derive(Clone, PartialEq, Eq)]
struct View {
    filter: LockFilter,
    /// The host on which a lock must have a holder. `None` matches any host.
    host: Option<String>,
}

impl View {
    fn survey(&self) -> LockSurvey {
        LockSurvey::new(self.filter.clone(), self.host.clone())
    }
}

/// The cached summary of the held locks that match one filter.
///
/// It holds the result of the last complete scan, and the summary that the current scan is
/// building.
struct CachedOverview {
    view: View,
    last_requested: Instant,
    /// The result of the last complete scan. `None` until the first one finishes.
    complete: Option<OverviewSnapshot>,
    in_progress: (Instant, LockSurvey),
}

impl CachedOverview {
    fn new(view: View, now: Instant) -> Self {
        let in_progress = (now, view.survey());
        Self { view, last_requested: now, complete: None, in_progress }
    }
}

/// A point-in-time copy of a cached summary of the held locks.
///
/// It includes the start time of the scan that produced it, and whether that scan finished.
#[derive(Clone)]
struct OverviewSnapshot {
    digest: LockSummary,
    since: Instant,
    is_complete: bool,
    /// Whether the scan finished without a quorum of voters, so that held locks may be missing.
    is_partial: bool,
}

impl OverviewCache {
    fn state(&self) -> MutexGuard<'_, OverviewCacheState> {
        self.state.lock()
    }

    /// Records that a client requested the lock summary for the filter `view`, and creates a cache
    /// entry if there is none.
    ///
    /// Returns whether the caller must start the scanner, or `None` if the cache is full of active
    /// views.
    fn request_view(&self, view: &View, now: Instant) -> Option<bool> {
        let state = &mut *self.state();
        if let Some(known) = state.views.iter_mut().find(|known| known.view == *view) {
            known.last_requested = now;
        } else {
            if state.views.len() == MAX_VIEWS {
                let (oldest, last_requested) = state
                    .views
                    .iter()
                    .map(|known| known.last_requested)
                    .enumerate()
                    .min_by_key(|(_, at)| *at)?;
                if now - last_requested < MIN_IDLE_BEFORE_EVICTION {
                    return None;
                }
                state.views.swap_remove(oldest);
            }
            state.views.push(CachedOverview::new(view.clone(), now));
            if state.is_scanning {
                self.view_added.notify_one();
            }
        }
        Some(!std::mem::replace(&mut state.is_scanning, true))
    }

    fn snapshot(&self, view: &View) -> Option<OverviewSnapshot> {
        let state = self.state();
        let known = state.views.iter().find(|known| known.view == *view)?;
        let (since, survey) = &known.in_progress;
        let so_far = || OverviewSnapshot {
            digest: survey.summary().clone(),
            since: *since,
            is_complete: false,
            is_partial: false,
        };
        Some(known.complete.clone().unwrap_or_else(so_far))
    }

    /// Prepares the cached lock summaries for a new scan of the held locks, and evicts unused ones.
    ///
    /// Returns `false` if the cache is now empty.
    fn begin_scan(&self, now: Instant) -> bool {
        let state = &mut *self.state();
        state.views.retain(|known| now - known.last_requested < VIEW_IDLE_TIMEOUT);
        state.is_scanning = !state.views.is_empty();
        state.views.iter_mut().for_each(|known| known.in_progress = (now, known.view.survey()));
        state.is_scanning
    }

    /// Publishes the lock summaries built by the scan that started at `began`.
    ///
    /// Filters added during the scan missed some locks and stay incomplete.
    fn finish_scan(&self, began: Instant, has_quorum: bool) {
        for known in self.state().views.iter_mut().filter(|known| known.in_progress.0 == began) {
            let digest =
                std::mem::replace(&mut known.in_progress.1, known.view.survey()).summary().clone();
            known.complete = Some(OverviewSnapshot {
                digest,
                since: began,
                is_complete: true,
                is_partial: !has_quorum,
            });
        }
        self.scan_finished.notify_waiters();
    }

    /// Scans the held locks repeatedly until clients stop requesting overviews.
    async fn run_scanner(self: Arc<Self>, coordinator: Arc<NodeGroupRouter>) {
        for turn in 0.. {
            let began = coordinator.now();
            if !self.begin_scan(began) {
                return;
            }
            if let Ok(has_quorum) = coordinator.scan_in_background(turn, began, &*self).await {
                self.finish_scan(began, has_quorum);
            }
            tokio::select! {
                () = self.view_added.notified() => {}
                () = coordinator.env().sleep_until(began + SCAN_INTERVAL) => {}
            }
        }
    }
}

impl ScanConsumer for OverviewCache {
    fn add_rows(&self, rows: Vec<ScannedLock>, asked_ms: u64, is_first_node: bool) {
        for known in &mut self.state().views {
            rows.iter().for_each(|row| known.in_progress.1.put(row, asked_ms, is_first_node));
        }
    }

    fn needs_all_nodes(&self) -> bool {
        self.state().views.iter().any(|known| known.in_progress.1.needs_all_nodes())
    }

    fn needs_all_holders(&self) -> bool {
        self.state().views.iter().any(|known| known.in_progress.1.needs_all_holders())
    }

    fn is_urgent(&self) -> bool {
        self.state().views.iter().any(|known| known.complete.is_none())
    }
}

impl Api {
    /// Returns this proxy's host name and port.
    pub(crate) fn proxy_name(&self) -> &str {
        self.coordinator.name()
    }

    /// Returns the sorted addresses of the default group's lock nodes, which identify the cluster.
    pub(crate) fn cluster_addresses(&self) -> Vec<String> {
        let nodes = self.coordinator.iter().take(1).flat_map(|group| group.nodes());
        let mut addresses: Vec<String> = nodes.map(|node| node.address.to_string()).collect();
        addresses.sort();
        addresses
    }

    /// Handles `Overview`: returns the cluster's readiness and a summary of the held locks.
    pub async fn overview(
        &self,
        message: proto::OverviewRequest,
        context: RequestContext,
    ) -> Result<proto::OverviewResponse, ApiError> {
        let work = async {
            let view = self.view(message, &context.claim)?;
            let now = self.coordinator.now();
            let is_first = self.overviews.request_view(&view, now).ok_or_else(too_many_views)?;
            if is_first {
                self.spawn_scanner();
            }
            let known = self.wait_for_snapshot(&view).await;
            let mut response = self.overview_response(&view, known).await;
            if context
                .claim
                .identity()
                .is_ok_and(|identity| identity.is_none_or(|identity| identity.rights.operate))
            {
                response.cluster = self.cluster_addresses();
            }
            Ok((response, RequestOutcome::Ok))
        };
        self.serve(Rpc::Overview, LimitedResource::Requests, &context, pin!(work)).await
    }

    fn view(
        &self,
        message: proto::OverviewRequest,
        claim: &CallerAuthorizer,
    ) -> Result<View, ApiError> {
        let prefix = convert::prefix(&message.prefix)?;
        claim.may_see_below(prefix.as_str())?;
        let owner = convert::share(&message.owner)?;
        let host = convert::host(&message.host)?.map(str::to_ascii_lowercase);
        Ok(View { filter: LockFilter { prefix, owner, seen_by: claim.visibility() }, host })
    }

    fn spawn_scanner(&self) {
        let (overviews, coordinator) = (self.overviews.clone(), self.coordinator.clone());
        tokio::spawn(async move {
            let drain_begins = coordinator.draining_owned();
            tokio::select! {
                () = drain_begins => {}
                () = overviews.run_scanner(coordinator) => {}
            }
        });
    }

    /// Returns the cached lock summary for the filter `view`. If the filter is new, waits briefly
    /// for its first scan to finish.
    async fn wait_for_snapshot(&self, view: &View) -> Option<OverviewSnapshot> {
        loop {
            let read = self.overviews.scan_finished.notified();
            tokio::pin!(read);
            read.as_mut().enable();
            let known = self.overviews.snapshot(view)?;
            let until = known.since + FIRST_SCAN_TIMEOUT;
            if known.is_complete || self.coordinator.now() >= until {
                return Some(known);
            }
            tokio::select! {
                () = read => {}
                () = self.coordinator.env().sleep_until(until) => {}
            }
        }
    }

    /// Lists the node groups that cannot grant locks, each with its reasons.
    ///
    /// The list is empty if the proxy as a whole is not ready.
    fn groups_not_ready(&self) -> Vec<String> {
        let is_ready = self.coordinator.ready().is_ok();
        let troubles = self.coordinator.problems().into_iter().filter(|_| is_ready);
        troubles.map(|(group, reasons)| format!("{group}: {}", reasons.join("; "))).collect()
    }

    async fn overview_response(
        &self,
        view: &View,
        known: Option<OverviewSnapshot>,
    ) -> proto::OverviewResponse {
        let weakest = self.coordinator.weakest();
        let quorum = weakest.quorum();
        // These counts are at most `MAX_NODES`, so the casts cannot truncate.
        let [voting, needed, nodes] =
            [weakest.voting(), quorum.size(), quorum.listed()].map(|number| number as u32);
        let mut response = proto::OverviewResponse {
            not_ready: self.coordinator.ready().err().unwrap_or_default(),
            groups_not_ready: self.groups_not_ready(),
            voting,
            quorum: needed,
            nodes,
            restricted: view.filter.seen_by.is_some(),
            proxy: self.proxy_name().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            unfinished: true,
            ..proto::OverviewResponse::default()
        };
        let at_risk = self.sessions.at_risk().into_iter().filter(|lease| {
            let label = lease.owner.as_ref().map_or("", OwnerLabel::as_str);
            view.filter.matches(lease.name.as_str(), owner_without_pid(label))
                && view.host.as_ref().is_none_or(|host| is_on_host(label, host))
        });
        response.at_risk = at_risk.map(convert::at_risk).collect();
        let Some(OverviewSnapshot { digest, since, is_complete, is_partial }) = known else {
            return response;
        };
        response.partial = is_partial;
        // Older clients ignore `partial`, and would report that no lock is held.
        response.unfinished = !is_complete || (is_partial && digest.locks() == 0);
        response.age = Some(proto_duration(self.coordinator.now() - since));
        response.locks = digest.locks();
        let held = self.coordinator.to_listed_locks(digest.longest().chain(digest.first()), since);
        let mut held: Vec<proto::HeldLock> = held.into_iter().map(convert::held_lock).collect();
        self.add_lock_metadata(&mut held).await;
        response.first = held.split_off(digest.longest().count());
        response.longest_held = held;
        let share =
            |(owner, locks): (&str, u64)| proto::OwnerShare { owner: owner.to_owned(), locks };
        response.owners = digest.owners(MAX_OWNERS).into_iter().map(share).collect();
        response
    }
}

fn too_many_views() -> ApiError {
    ApiError::exhausted(format!(
        "this proxy is already serving the maximum of {MAX_VIEWS} Overview requests with different filters; retry later"
    ))
}

#[cfg(test)]
mod tests {
    use redlockd_engine::lease::{LockName, NamePrefix};
    use redlockd_engine::reply::StoredLock;

    use super::*;

    fn view(number: usize) -> View {
        View {
            filter: LockFilter {
                prefix: NamePrefix::new(&number.to_string()).unwrap(),
                owner: None,
                seen_by: None,
            },
            host: None,
        }
    }

    #[test]
    fn active_views_are_not_evicted_and_the_scanner_stops_when_all_are_idle() {
        let (overviews, now) = (OverviewCache::default(), redlock_types::clock::now());
        assert!(!overviews.begin_scan(now), "no view has been requested");
        assert_eq!(
            overviews.request_view(&view(0), now),
            Some(true),
            "the first request starts the scanner"
        );
        assert!(
            (1..MAX_VIEWS).all(|number| overviews.request_view(&view(number), now) == Some(false))
        );
        assert_eq!(
            overviews.request_view(&view(MAX_VIEWS), now + MIN_IDLE_BEFORE_EVICTION / 2),
            None
        );
        assert_eq!(overviews.request_view(&view(0), now + MIN_IDLE_BEFORE_EVICTION), Some(false));
        assert_eq!(
            overviews.request_view(&view(MAX_VIEWS), now + MIN_IDLE_BEFORE_EVICTION),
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
            overviews.request_view(&view(0), now + MIN_IDLE_BEFORE_EVICTION + VIEW_IDLE_TIMEOUT),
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
        overviews.request_view(&view(1), now);
        overviews.begin_scan(now + second);
        overviews.add_rows(rows[..1].to_vec(), 0, true);
        overviews.request_view(&view(2), now + 2 * second);
        overviews.add_rows(rows[1..].to_vec(), 0, true);
        overviews.finish_scan(now + second, true);
        assert!(overviews.is_urgent(), "the second view has no result yet");
        let known = |number| {
            overviews.snapshot(&view(number)).map(|known| (known.digest.locks(), known.is_complete))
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
