//! Ranks the locks and the callers of the last minute, for `Overview`.
//!
//! A request only increments its caller's own counter. A periodic task moves those counts into the
//! ranking.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use redlock_types::owner::owner_without_pid;
use redlockd_cluster::coordinator::acquire::request::AcquireRequest;
use redlockd_engine::inspection::recent_counts::RecentCounts;
use redlockd_engine::lease::{LockName, OwnerLabel};
use redlockd_redis::metrics::PrefixSet;
use tokio::time::Instant;

use super::CallerResourceUsage;

/// Maximum number of locks or callers in a ranking.
const MAX_RANKED: usize = 20;

/// A number of requests, and how many of them were rejected.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    requests: AtomicU64,
    rejections: AtomicU64,
}

impl RequestCounts {
    /// Adds to both counts, and returns whether there was no request before.
    fn add(&self, requests: u64, rejections: u64) -> bool {
        if rejections > 0 {
            self.rejections.fetch_add(rejections, Ordering::Relaxed);
        }
        self.requests.fetch_add(requests, Ordering::AcqRel) == 0
    }

    /// Returns the numbers of requests and rejections, and resets them.
    pub(crate) fn take(&self) -> (u64, u64) {
        (self.requests.swap(0, Ordering::AcqRel), self.rejections.swap(0, Ordering::Relaxed))
    }
}

/// The requests of one caller that have not been reported yet.
#[derive(Debug, Default)]
pub(crate) struct UnreportedRequests {
    /// The requests that the ranking lacks.
    unranked: RequestCounts,
    /// The ranked requests since the last scrape of `/metrics`.
    pub unscraped: RequestCounts,
}

/// One row of the ranking of callers.
pub(crate) struct RankedCaller {
    pub caller: String,
    pub requests: u64,
    pub rejections: u64,
}

/// One row of the ranking of locks.
pub(crate) struct RankedLock {
    pub name: LockName,
    pub refusals: u64,
    /// The caller with the most refusals and their number, or `None` if every caller is too rare.
    pub most_refused: Option<(String, u64)>,
}

/// A caller that a lock has refused.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RefusedCaller {
    identity: Option<String>,
    /// The owner label without its process ID, or an empty string.
    owner: String,
}

impl RefusedCaller {
    pub(crate) fn new(identity: Option<&str>, owner: Option<&OwnerLabel>) -> Self {
        let owner = owner_without_pid(owner.map_or("", OwnerLabel::as_str));
        Self { identity: identity.map(str::to_owned), owner: owner.to_owned() }
    }
}

/// The refusals are counted twice, so that a lock with thousands of rare callers keeps its rank.
#[derive(Default)]
struct RefusalCounts {
    by_lock: RecentCounts<LockName>,
    by_caller: RecentCounts<(LockName, RefusedCaller)>,
}

#[derive(Default)]
struct CallerCounts {
    requests: RecentCounts<String>,
    rejections: RecentCounts<String>,
}

/// The recent refusals per lock, and the recent requests per caller.
pub(crate) struct Activity {
    started: Instant,
    refusals: Mutex<RefusalCounts>,
    callers: Mutex<CallerCounts>,
    /// The callers that have unranked requests.
    active: Mutex<Vec<CallerResourceUsage>>,
}

/// An acquire for which a `contended` response is a refusal.
pub(crate) struct RefusableAcquire {
    pub name: LockName,
    pub owner: Option<OwnerLabel>,
    /// The prefixes in whose series the refusal counts.
    pub prefixes: PrefixSet,
}

impl RefusableAcquire {
    /// Returns `None` if the request only confirms a cancellation, or if its caller goes on waiting.
    pub(crate) fn new(request: &AcquireRequest, prefixes: PrefixSet) -> Option<Self> {
        let is_final = !request.options.abandon && request.options.further_wait.is_zero();
        is_final.then(|| Self {
            name: request.name.clone(),
            owner: request.owner.clone(),
            prefixes,
        })
    }
}

impl Activity {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            started,
            refusals: Mutex::default(),
            callers: Mutex::default(),
            active: Mutex::default(),
        }
    }

    /// Counts an acquire that the lock `name` has refused.
    pub(crate) fn count_refusal(&self, name: &LockName, caller: RefusedCaller, now: Instant) {
        let (mut counts, now) = (self.refusals.lock(), now - self.started);
        counts.by_lock.add(name.clone(), 1, now);
        counts.by_caller.add((name.clone(), caller), 1, now);
    }

    /// Counts a completed request of `caller`.
    pub(crate) fn count_request(&self, caller: &CallerResourceUsage, is_rejected: bool) {
        if caller.unreported().unranked.add(1, is_rejected.into()) {
            self.active.lock().push(caller.clone());
        }
    }

    /// Adds the callers' new requests to the ranking.
    pub(crate) fn rank_new_requests(&self, now: Instant) {
        let active = std::mem::take(&mut *self.active.lock());
        let now = now - self.started;

        let mut counts = self.callers.lock();
        for caller in active {
            let (requests, rejections) = caller.unreported().unranked.take();
            caller.unreported().unscraped.add(requests, rejections);

            let Some(name) = caller.name() else { continue };
            if rejections > 0 {
                counts.rejections.add(name.clone(), rejections, now);
            }
            counts.requests.add(name, requests, now);
        }
    }

    /// Returns the locks with the most refusals, among those that `is_shown` selects.
    ///
    /// A caller is named by its identity if `is_identity_shown` accepts that, or else by its owner.
    pub(crate) fn contended_locks(
        &self,
        now: Instant,
        is_shown: impl Fn(&str) -> bool,
        is_identity_shown: impl Fn(&str) -> bool,
    ) -> Vec<RankedLock> {
        let (totals, by_caller) = {
            let (counts, now) = (self.refusals.lock(), now - self.started);
            (counts.by_lock.totals(now), counts.by_caller.totals(now))
        };

        let mut locks =
            Vec::from_iter(totals.into_iter().filter(|(name, _)| is_shown(name.as_str())));
        locks.sort_by_key(|(_, refusals)| Reverse(*refusals));
        locks.truncate(MAX_RANKED);

        let most_refused = |lock: &LockName| {
            let mut counts = BTreeMap::<&String, u64>::new();
            for ((_, caller), count) in by_caller.iter().filter(|((name, _), _)| name == lock) {
                let identity = caller.identity.as_ref().filter(|it| is_identity_shown(it));
                *counts.entry(identity.unwrap_or(&caller.owner)).or_default() += count;
            }
            let (caller, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
            Some((caller.clone(), count))
        };
        let ranked =
            |(name, refusals)| RankedLock { most_refused: most_refused(&name), name, refusals };
        locks.into_iter().map(ranked).collect()
    }

    /// Returns the callers with the most rejections and then requests, among those that `is_shown`
    /// selects.
    pub(crate) fn busiest_callers(
        &self,
        now: Instant,
        is_shown: impl Fn(&str) -> bool,
    ) -> Vec<RankedCaller> {
        self.rank_new_requests(now);
        let (mut requests, rejections) = {
            let counts = self.callers.lock();
            let now = now - self.started;
            (counts.requests.totals(now), counts.rejections.totals(now))
        };

        // Both counts are lower bounds, and every rejection is a request.
        for (caller, &rejections) in &rejections {
            let requests = requests.entry(caller.clone()).or_default();
            *requests = rejections.max(*requests);
        }

        let mut callers = Vec::new();
        for (caller, requests) in requests.into_iter().filter(|(caller, _)| is_shown(caller)) {
            let rejections = rejections.get(&caller).copied().unwrap_or(0);
            callers.push(RankedCaller { caller, requests, rejections });
        }
        callers.sort_by_key(|caller| Reverse((caller.rejections, caller.requests)));
        callers.truncate(MAX_RANKED);
        callers
    }
}
