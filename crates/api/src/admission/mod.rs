//! Limits how many requests, streams and connections a proxy accepts, and records request metrics.
//!
//! Each resource has a proxy-wide limit. Some extra capacity above that limit is reserved for
//! callers that use little of the resource, so that one caller cannot starve all others.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use redlockd_cluster::trace::{Trace, TraceSpan};
use redlockd_engine::admission::rate_limit;
use redlockd_engine::lease::LockName;
use redlockd_redis::metrics::{Metrics, PrefixSet, RequestOutcome, Rpc};
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;

pub(crate) mod activity;

use activity::{Activity, RefusableAcquire, RefusedCaller, UnreportedRequests};

/// Maximum number of open sessions per proxy.
pub(crate) const MAX_SESSIONS: usize = 100_000;

/// Maximum number of concurrent watches per proxy.
pub(crate) const MAX_WATCHES: usize = 1_000;

/// Maximum number of concurrent `List` requests per proxy.
///
/// The limit is low because each `List` request adds a key scan to every command batch that the
/// proxy sends to the Redis nodes.
pub(crate) const MAX_LISTS: usize = 4;

/// Maximum number of concurrent calls to the operator, health and reflection gRPC services.
pub(crate) const MAX_OTHERS: usize = 10_000;

/// A kind of resource that admission control limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitedResource {
    /// Requests in flight, except acquire requests with a non-zero wait time.
    ///
    /// Renewals, adoptions and releases are counted separately, with the same limit.
    Requests,
    /// Acquire requests with a non-zero wait time, which may queue for a held lock.
    Waiters,
    /// Open `Watch` streams.
    Watches,
    /// Open `Session` streams.
    Sessions,
    /// `List` requests in flight.
    Lists,
    /// Calls to the operator, health and reflection services.
    Others,
    /// Open client connections.
    Connections,
    /// Requests per second, limited per identity.
    Calls,
}

/// The index of the pool for renewals, adoptions and releases, which new acquires cannot fill.
///
/// It follows the pools of [`LimitedResource`], and is reported as [`LimitedResource::Requests`].
const HELD_LEASE_POOL: usize = 8;

const POOLS: usize = HELD_LEASE_POOL + 1;

/// Number of file descriptors reserved for node connections, probes and logs.
const RESERVED_FILE_DESCRIPTORS: u64 = 120;

type PoolCounters = [AtomicUsize; POOLS];

/// The origin of a client connection: an IP address or a local user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Peer {
    /// The IP address of a TCP client.
    Address(IpAddr),
    /// The user ID of a Unix socket client.
    User(u32),
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::User(user) => write!(f, "uid {user}"),
        }
    }
}

/// The rate and concurrency limits of one client identity on each proxy, as set in the access file.
/// A field that is `None` sets no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdentityLimits {
    /// The name of the identity.
    pub identity: String,
    /// Maximum number of requests per second.
    pub rate: Option<u32>,
    /// Maximum number of concurrent acquire requests that are willing to wait for a held lock.
    pub waiters: Option<usize>,
    /// Maximum number of open sessions.
    pub sessions: Option<usize>,
    /// Maximum number of open watches.
    pub watches: Option<usize>,
}

impl IdentityLimits {
    fn bound(&self, pool: LimitedResource) -> Option<usize> {
        match pool {
            LimitedResource::Waiters => self.waiters,
            LimitedResource::Sessions => self.sessions,
            LimitedResource::Watches => self.watches,
            _ => None,
        }
    }
}

/// The state that all connections of one caller share.
#[derive(Debug, Default)]
struct CallerState {
    in_use: PoolCounters,
    /// The caller's address or user, unless it is an identity.
    peer: Option<Peer>,
    unreported: UnreportedRequests,
}

/// The resource usage counters and limits of one caller, which is an IP address, a local user or an
/// authenticated identity.
#[derive(Clone, Debug, Default)]
pub struct CallerResourceUsage {
    state: Arc<CallerState>,
    limits: Option<Arc<IdentityLimits>>,
}

impl CallerResourceUsage {
    /// Returns an ID that is unique among the callers that currently exist.
    pub fn id(&self) -> usize {
        Arc::as_ptr(&self.state).addr()
    }

    /// Returns the caller's identity or else its peer, or `None` for the proxy's own requests.
    pub(crate) fn name(&self) -> Option<String> {
        match &self.limits {
            Some(limits) => Some(limits.identity.clone()),
            None => self.state.peer.map(|peer| peer.to_string()),
        }
    }

    pub(crate) fn unreported(&self) -> &UnreportedRequests {
        &self.state.unreported
    }

    /// Returns a handle that shares these usage counters but applies new limits.
    pub(crate) fn with_limits(&self, limits: IdentityLimits) -> Self {
        Self { state: self.state.clone(), limits: Some(Arc::new(limits)) }
    }

    /// Checks that the caller is below its identity's limit for `resource`.
    ///
    /// `own` is the number of units of that resource that the caller already uses.
    fn check_limit(&self, resource: LimitedResource, own: usize) -> Result<(), LimitExceeded> {
        let Some(limits) = &self.limits else { return Ok(()) };
        match limits.bound(resource) {
            Some(limit) if own >= limit => {
                Err(LimitExceeded { resource, limit, identity: Some(limits.clone()) })
            }
            _ => Ok(()),
        }
    }

    /// Counts one request against the caller's rate limit, and fails if the limit is exceeded.
    ///
    /// `now` is in nanoseconds since a fixed instant.
    fn check_rate(&self, now: u64) -> Result<(), LimitExceeded> {
        let Some(limits) = &self.limits else { return Ok(()) };
        let Some(rate) = limits.rate else { return Ok(()) };

        let used = &self.state.in_use[LimitedResource::Calls as usize];
        let update = used.try_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
            rate_limit::take(rate, used as u64, now).map(|next| next as usize)
        });
        match update {
            Ok(_) => Ok(()),
            Err(_) => Err(LimitExceeded {
                resource: LimitedResource::Calls,
                limit: rate as usize,
                identity: Some(limits.clone()),
            }),
        }
    }
}

/// The error returned when a request would exceed a capacity or rate limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitExceeded {
    /// The exhausted resource.
    pub resource: LimitedResource,
    /// The value of the limit that was reached.
    pub limit: usize,
    /// The limits of the caller's identity, if one of them was exceeded. `None` means that a
    /// proxy-wide limit was exceeded.
    pub identity: Option<Arc<IdentityLimits>>,
}

/// The proxy-wide resource limits and their current usage.
pub struct AdmissionControl {
    bounds: [usize; POOLS],
    in_use: PoolCounters,
    callers: Mutex<HashMap<Peer, Weak<CallerState>>>,
    activity: Activity,
    /// Number of admitted requests in flight, including waiting acquires.
    in_flight: AtomicUsize,
    started: Instant,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
}

/// Returns the limit on client connections, which is three quarters of the available file
/// descriptors.
///
/// The last quarter is reserved for clients with few connections, which may exceed the limit.
fn max_connections() -> usize {
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1_024, |(soft, _)| soft);
    let available = files.saturating_sub(RESERVED_FILE_DESCRIPTORS).max(16);
    let available = usize::try_from(available).unwrap_or(usize::MAX / 4);
    available / 4 * 3
}

/// Returns whether a caller may use one more unit of a limited resource.
///
/// The limit is `bound` units. All callers together use `in_use` units, and this caller uses `own`.
///
/// Total usage may exceed `bound` by a third, but only for callers that use less than 1/64 of
/// `bound`.
fn has_capacity(bound: usize, in_use: usize, own: usize) -> bool {
    in_use < bound || (in_use < bound + bound / 3 && own < (bound / 64).max(1))
}

/// One unit of a limited resource, returned to its pool on drop.
pub struct Permit {
    admission: Arc<AdmissionControl>,
    caller: CallerResourceUsage,
    /// The index of the pool in [`PoolCounters`].
    pool: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let pool = self.pool;
        self.admission.in_use[pool].fetch_sub(1, Ordering::Relaxed);
        self.caller.state.in_use[pool].fetch_sub(1, Ordering::Relaxed);
    }
}

/// An RAII guard for one request.
///
/// When dropped, it records the request's metrics and trace span, and frees its admission permit.
pub(crate) struct RequestGuard {
    admission: Arc<AdmissionControl>,
    caller: CallerResourceUsage,
    rpc: Rpc,
    /// The configured prefixes of an acquire's lock names.
    prefixes: PrefixSet,
    received: Instant,
    outcome: RequestOutcome,
    /// The request's permit. `None` until the request is admitted.
    permit: Option<Permit>,
    trace: Trace,
}

impl RequestGuard {
    fn is_for_held_lease(&self) -> bool {
        matches!(self.rpc, Rpc::Release | Rpc::Renew | Rpc::Adopt)
    }

    /// Counts the request against the caller's rate limit, and fails if the limit is exceeded.
    /// Renewals, adoptions and releases are exempt.
    pub(crate) fn check_rate_limit(&self) -> Result<(), LimitExceeded> {
        if self.is_for_held_lease() {
            return Ok(());
        }
        let since_start =
            self.received.saturating_duration_since(self.admission.started).as_nanos();
        self.caller.check_rate(u64::try_from(since_start).unwrap_or(u64::MAX / 2))
    }

    /// Admits the request if the caller is within its rate limit and a unit of the resource `pool`
    /// is free.
    ///
    /// On failure, sets the request's outcome to resource exhausted.
    pub(crate) fn admit(&mut self, pool: LimitedResource) -> Result<(), LimitExceeded> {
        let index = if self.is_for_held_lease() { HELD_LEASE_POOL } else { pool as usize };
        match self
            .check_rate_limit()
            .and_then(|()| self.admission.acquire_permit_at(index, pool, &self.caller))
        {
            Ok(permit) => {
                self.admission.metrics.request_begins();
                self.admission.in_flight.fetch_add(1, Ordering::Relaxed);
                self.permit = Some(permit);
                Ok(())
            }
            Err(full) => {
                self.outcome = RequestOutcome::ResourceExhausted;
                Err(full)
            }
        }
    }

    /// Attaches the trace in which the request's span is recorded.
    pub(crate) fn with_trace(mut self, trace: &Trace) -> Self {
        self.trace.clone_from(trace);
        self
    }

    /// Makes the request count as an acquire for each of `prefixes`.
    pub(crate) fn set_prefixes(&mut self, prefixes: PrefixSet) {
        self.prefixes = prefixes;
    }

    /// Sets the request outcome that the metrics record when this guard is dropped. The default is
    /// "cancelled".
    pub(crate) fn set_outcome(&mut self, outcome: RequestOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let now = self.admission.env.now();
        self.admission.metrics.request(self.rpc, self.outcome, now - self.received);
        // A `contended` response counts for its prefixes only as a refusal, in `count_refusal`.
        if !self.prefixes.is_empty() && self.outcome != RequestOutcome::Contended {
            self.admission.metrics.prefixes().count_acquire(self.prefixes, self.outcome);
        }
        let is_rejected = self.outcome == RequestOutcome::ResourceExhausted;
        self.admission.activity.count_request(&self.caller, is_rejected);

        if let Some(recorder) = self.trace.recorder() {
            recorder.ended(
                TraceSpan::Call { rpc: self.rpc, outcome: self.outcome },
                self.received,
                now,
            );
        }

        if self.permit.is_some() {
            self.admission.in_flight.fetch_sub(1, Ordering::Relaxed);
            self.admission.metrics.request_ends();
        }
    }
}

impl AdmissionControl {
    /// Creates the admission controller. `requests` limits the requests in flight, and `waiters`
    /// limits the acquire requests that wait for a lock.
    pub fn new(
        requests: usize,
        waiters: usize,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        // In the order of `LimitedResource`, and then `HELD_LEASE_POOL`.
        let bounds = [
            requests,
            waiters,
            MAX_WATCHES,
            MAX_SESSIONS,
            MAX_LISTS,
            MAX_OTHERS,
            max_connections(),
            0,
            requests,
        ];

        Arc::new(Self {
            bounds,
            in_use: PoolCounters::default(),
            callers: Mutex::default(),
            activity: Activity::new(env.now()),
            in_flight: AtomicUsize::new(0),
            started: env.now(),
            env,
            metrics,
        })
    }

    /// Returns the resource usage counters of `peer`, creating them if needed.
    ///
    /// The counters are shared for as long as any handle to them exists.
    pub fn caller(&self, peer: Peer) -> CallerResourceUsage {
        let mut callers = self.callers.lock();
        if let Some(known) = callers.get(&peer).and_then(Weak::upgrade) {
            return CallerResourceUsage { state: known, limits: None };
        }

        // Prune departed peers only when the map would otherwise have to grow.
        if callers.len() == callers.capacity() {
            callers.retain(|_, caller| caller.strong_count() > 0);
        }
        let state = Arc::new(CallerState { peer: Some(peer), ..CallerState::default() });
        callers.insert(peer, Arc::downgrade(&state));
        CallerResourceUsage { state, limits: None }
    }

    /// Returns the rankings of locks and callers.
    pub(crate) fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Counts an acquire that the lock `blocking` has refused, in the ranking and the metrics.
    pub(crate) fn count_refusal(
        &self,
        acquire: &RefusableAcquire,
        identity: Option<&str>,
        blocking: &LockName,
    ) {
        let caller = RefusedCaller::new(identity, acquire.owner.as_ref());
        self.activity.count_refusal(blocking, caller, self.env.now());
        self.metrics.prefixes().count_acquire(acquire.prefixes, RequestOutcome::Contended);
    }

    /// Returns the configured prefixes with which any of `names` starts.
    #[inline]
    pub(crate) fn prefixes_of<'a>(&self, names: impl Iterator<Item = &'a str>) -> PrefixSet {
        let prefixes = self.metrics.prefixes();
        if prefixes.is_empty() { PrefixSet::default() } else { prefixes.matching(names) }
    }

    /// Takes a permit from `pool` for `caller`. Fails if the proxy's or the caller's limit is
    /// reached.
    pub fn acquire_permit(
        self: &Arc<Self>,
        pool: LimitedResource,
        caller: &CallerResourceUsage,
    ) -> Result<Permit, LimitExceeded> {
        self.acquire_permit_at(pool as usize, pool, caller)
    }

    /// Takes a permit from the pool at `index`. An error names `resource`.
    fn acquire_permit_at(
        self: &Arc<Self>,
        index: usize,
        resource: LimitedResource,
        caller: &CallerResourceUsage,
    ) -> Result<Permit, LimitExceeded> {
        let limit = self.bounds[index];
        let in_use = self.in_use[index].fetch_add(1, Ordering::Relaxed);
        let own = caller.state.in_use[index].fetch_add(1, Ordering::Relaxed);

        // If a check fails, dropping the permit restores the counters.
        let permit = Permit { admission: self.clone(), caller: caller.clone(), pool: index };
        caller.check_limit(resource, own)?;
        if has_capacity(limit, in_use, own) {
            Ok(permit)
        } else {
            Err(LimitExceeded { resource, limit, identity: None })
        }
    }

    /// Starts tracking a request of `caller` that arrived at `received`, without admitting it yet.
    pub(crate) fn begin_request(
        self: &Arc<Self>,
        rpc: Rpc,
        caller: CallerResourceUsage,
        received: Instant,
    ) -> RequestGuard {
        RequestGuard {
            admission: self.clone(),
            caller,
            rpc,
            prefixes: PrefixSet::default(),
            received,
            outcome: RequestOutcome::Cancelled,
            permit: None,
            trace: Trace::default(),
        }
    }

    /// Returns whether no admitted request is in flight.
    pub fn is_idle(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many permits a first and then a second greedy caller get under the limit
    /// `bound`.
    fn two_greedy(bound: usize) -> (usize, usize) {
        let take =
            |before: usize| (0..).take_while(|own| has_capacity(bound, before + own, *own)).count();
        let first = take(0);
        (first, take(first))
    }

    fn with_limit(bound: usize) -> Arc<AdmissionControl> {
        let env = Arc::new(redlockd_redis::node::time_and_random::TokioClockEnv);
        let metrics = redlockd_redis::metrics::Registry::new().unwrap().metrics(&[], None);
        AdmissionControl::new(bound, bound, env, Arc::new(metrics))
    }

    #[test]
    fn held_leases_have_a_pool_of_their_own() {
        let admission = with_limit(1);
        let caller = CallerResourceUsage::default();
        let admit = |rpc| {
            let mut guard = admission.begin_request(rpc, caller.clone(), admission.env.now());
            guard.admit(LimitedResource::Requests).map(|()| guard)
        };

        let _acquire = admit(Rpc::Acquire).unwrap();
        assert!(admit(Rpc::Acquire).is_err());

        for rpc in [Rpc::Renew, Rpc::Adopt, Rpc::Release] {
            let _first = admit(rpc).unwrap();
            assert!(admit(Rpc::Renew).is_err(), "the pool is limited too");
        }
    }

    #[test]
    fn identity_limits_apply_and_usage_survives_a_limit_change() {
        let admission = with_limit(100);
        let allowed = |waiters, rate| IdentityLimits {
            identity: "ci".to_owned(),
            waiters,
            rate,
            ..IdentityLimits::default()
        };
        let caller = CallerResourceUsage::default().with_limits(allowed(Some(2), None));
        let permits = [0, 1]
            .map(|_| admission.acquire_permit(LimitedResource::Waiters, &caller).ok().unwrap());
        let full = admission.acquire_permit(LimitedResource::Waiters, &caller).err().unwrap();
        assert_eq!(
            (full.resource, full.limit, &*full.identity.unwrap().identity),
            (LimitedResource::Waiters, 2, "ci")
        );
        assert!(
            admission.acquire_permit(LimitedResource::Requests, &caller).is_ok()
                && admission
                    .acquire_permit(LimitedResource::Waiters, &CallerResourceUsage::default())
                    .is_ok()
        );
        let more = caller.with_limits(allowed(Some(3), None));
        assert!(
            admission.acquire_permit(LimitedResource::Waiters, &more).is_ok()
                && admission.acquire_permit(LimitedResource::Waiters, &caller).is_err()
        );
        drop(permits);
        assert!(admission.acquire_permit(LimitedResource::Waiters, &caller).is_ok());

        let caller = caller.with_limits(allowed(None, Some(2)));
        let received = admission.env.now();
        let admitted = |rpc| {
            admission
                .begin_request(rpc, caller.clone(), received)
                .admit(LimitedResource::Requests)
                .is_ok()
        };
        assert_eq!([0; 3].map(|_| admitted(Rpc::Acquire)), [true, true, false]);
        assert!(
            admitted(Rpc::Release) && admitted(Rpc::Renew) && admitted(Rpc::Adopt),
            "operations on held leases are not rate-limited"
        );
    }

    #[test]
    fn one_caller_can_reach_the_limit_but_not_exhaust_the_reserve() {
        assert_eq!(two_greedy(1), (1, 0), "a limit of 1 has no reserve");
        assert_eq!(two_greedy(4), (4, 1));
        assert_eq!(two_greedy(1_000), (1_000, 15));
        assert_eq!(two_greedy(10_000), (10_000, 156));
        assert!(!has_capacity(1_000, 1_333, 0), "the reserve is limited too");
    }
}
