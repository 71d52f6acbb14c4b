//! Who gets in, and what is counted of it. Every call, watch, session, and message of a session passes here.
//!
//! All that takes room at this proxy has a bound, and beyond each bound there is a part for callers who have little of it: none of
//! them can take every place.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use nix::sys::resource::{Resource, getrlimit};
use tokio::time::Instant;

use crate::engine::rate;
use crate::metrics::{Metrics, Outcome, Rpc};
use crate::node::env::Env;
use crate::trace::{Part, Trace};

/// The most sessions at a proxy.
pub const MAX_SESSIONS: usize = 100_000;

/// The most that watch locks.
pub const MAX_WATCHES: usize = 1_000;

/// The most lists that are made at a time: each keeps every node busy with a step in each of its calls.
pub const MAX_LISTS: usize = 4;

/// The most calls of services that are not for locks, such as those who watch a proxy's health.
pub const MAX_OTHERS: usize = 10_000;

/// What there is only so much of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// Requests that are being served.
    Requests,
    /// Callers in line for a lock.
    Waiters,
    /// Callers who watch.
    Watches,
    /// Sessions.
    Sessions,
    /// Lists that are being made.
    Lists,
    /// Calls of other services.
    Others,
    /// Connections.
    Connections,
    /// Calls that begin within a second.
    Calls,
}

const POOLS: usize = 8;

/// Open files that are not for clients: nodes, probes, the log.
const OWN_FILES: u64 = 120;

type Taken = [AtomicUsize; POOLS];

/// From where a caller comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Peer {
    /// Over the network.
    Address(IpAddr),
    /// A user of this machine, by the unix socket.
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

/// How much one caller may have at a proxy, by the access file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// Whose it is.
    pub identity: String,
    /// Calls a second.
    pub rate: Option<u32>,
    /// Waits for locks.
    pub waiters: Option<usize>,
    /// Sessions.
    pub sessions: Option<usize>,
    /// Watches.
    pub watches: Option<usize>,
}

impl Allowance {
    fn bound(&self, pool: Pool) -> Option<usize> {
        match pool {
            Pool::Waiters => self.waiters,
            Pool::Sessions => self.sessions,
            Pool::Watches => self.watches,
            _ => None,
        }
    }
}

/// The callers of one peer, or of one identity.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    taken: Arc<Taken>,
    allowance: Option<Arc<Allowance>>,
}

impl Caller {
    /// Another one has another number, as long as both are here.
    pub fn number(&self) -> usize {
        Arc::as_ptr(&self.taken).addr()
    }

    /// The same, who may have so much from now on.
    pub fn with(&self, allowance: Allowance) -> Self {
        Self { taken: self.taken.clone(), allowance: Some(Arc::new(allowance)) }
    }

    /// Refuses what is beyond its own bounds; `own`: what it has already.
    fn may_have(&self, pool: Pool, own: usize) -> Result<(), TooMany> {
        let Some(allowance) = &self.allowance else { return Ok(()) };
        match allowance.bound(pool) {
            Some(bound) if own >= bound => Err(TooMany { pool, bound, of: Some(allowance.clone()) }),
            _ => Ok(()),
        }
    }

    /// Refuses a call that comes too soon; `now`: in nanoseconds since some instant.
    fn may_call(&self, now: u64) -> Result<(), TooMany> {
        let Some((allowance, rate)) = self.allowance.as_ref().and_then(|own| Some((own, own.rate?))) else { return Ok(()) };
        let used = &self.taken[Pool::Calls as usize];
        let next = |used: usize| rate::take(rate, used as u64, now).map(|next| next as usize);
        match used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next) {
            Ok(_) => Ok(()),
            Err(_) => Err(TooMany { pool: Pool::Calls, bound: rate as usize, of: Some(allowance.clone()) }),
        }
    }
}

/// There is no place for one more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TooMany {
    /// Of what.
    pub pool: Pool,
    /// As many as there are.
    pub bound: usize,
    /// For one caller alone.
    pub of: Option<Arc<Allowance>>,
}

/// The one way in.
pub struct Gate {
    bounds: [usize; POOLS],
    taken: Taken,
    callers: Mutex<HashMap<Peer, Weak<Taken>>>,
    /// Requests that are being served.
    under_way: AtomicUsize,
    /// How many callers have some.
    busy: AtomicUsize,
    started: Instant,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
}

/// As many as there are files for, with the third that is kept.
fn max_connections() -> usize {
    let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1_024, |(soft, _)| soft);
    usize::try_from(files.saturating_sub(OWN_FILES).max(16)).unwrap_or(usize::MAX / 4) / 4 * 3
}

/// Whether a caller who has `own` places of those that are taken gets another one. Beyond the bound there is a third more, for those who
/// have next to nothing.
fn has_place(bound: usize, taken: usize, own: usize) -> bool {
    taken < bound || (taken < bound + bound / 3 && own < (bound / 64).max(1))
}

/// Whether `own` requests of `all` that so many callers have are a small part of what each of them has on average.
fn is_modest(own: usize, all: usize, callers: usize) -> bool {
    own * callers * 4 <= all
}

/// A place in a pool, until it is dropped.
pub struct Place {
    gate: Arc<Gate>,
    caller: Caller,
    pool: Pool,
}

impl Drop for Place {
    fn drop(&mut self) {
        let pool = self.pool as usize;
        self.gate.taken[pool].fetch_sub(1, Ordering::Relaxed);
        if self.caller.taken[pool].fetch_sub(1, Ordering::Relaxed) == 1 && self.pool == Pool::Requests {
            self.gate.busy.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Something that is asked for, from its receipt to its end: then it is counted.
pub struct Passage {
    gate: Arc<Gate>,
    rpc: Rpc,
    received: Instant,
    outcome: Outcome,
    /// Once it was let in.
    place: Option<Place>,
    trace: Trace,
}

impl Passage {
    /// Whether its caller does not come too often. What gives back or keeps what is held never does.
    pub fn is_in_time(&self, caller: &Caller) -> Result<(), TooMany> {
        if matches!(self.rpc, Rpc::Release | Rpc::Renew) {
            return Ok(());
        }
        let since_start = self.received.saturating_duration_since(self.gate.started).as_nanos();
        caller.may_call(u64::try_from(since_start).unwrap_or(u64::MAX / 2))
    }

    /// Lets it in, if there is a place.
    pub fn admit(&mut self, pool: Pool, caller: &Caller) -> Result<(), TooMany> {
        match self.is_in_time(caller).and_then(|()| self.gate.enter(pool, caller)) {
            Ok(place) => {
                self.gate.metrics.request_begins();
                self.gate.under_way.fetch_add(1, Ordering::Relaxed);
                self.place = Some(place);
                Ok(())
            }
            Err(full) => {
                self.outcome = Outcome::ResourceExhausted;
                Err(full)
            }
        }
    }

    /// Whether its caller wants little, and others want much.
    pub fn is_modest(&self) -> bool {
        let Some(place) = self.place.as_ref().filter(|place| place.pool == Pool::Requests) else { return false };
        let requests = Pool::Requests as usize;
        let own = place.caller.taken[requests].load(Ordering::Relaxed);
        let (all, callers) = (self.gate.taken[requests].load(Ordering::Relaxed), self.gate.busy.load(Ordering::Relaxed));
        is_modest(own, all, callers)
    }

    /// The same, of which is told who follows it.
    pub fn followed_by(mut self, trace: &Trace) -> Self {
        self.trace.clone_from(trace);
        self
    }

    /// How it ended. Dropped before that, it was cancelled.
    pub fn ends(&mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl Drop for Passage {
    fn drop(&mut self) {
        let now = self.gate.env.now();
        self.gate.metrics.request(self.rpc, self.outcome, now - self.received);
        if let Some(recorder) = self.trace.recorder() {
            recorder.ended(Part::Call { rpc: self.rpc, outcome: self.outcome }, self.received, now);
        }
        if self.place.is_some() {
            self.gate.under_way.fetch_sub(1, Ordering::Relaxed);
            self.gate.metrics.request_ends();
        }
    }
}

impl Gate {
    /// For so many requests at a time, and so many callers in line.
    pub fn new(requests: usize, waiters: usize, env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Arc<Self> {
        let bounds = [requests, waiters, MAX_WATCHES, MAX_SESSIONS, MAX_LISTS, MAX_OTHERS, max_connections(), 0];
        let (under_way, busy, started) = (AtomicUsize::new(0), AtomicUsize::new(0), env.now());
        Arc::new(Self { bounds, taken: Taken::default(), callers: Mutex::default(), under_way, busy, started, env, metrics })
    }

    /// Who comes from there, as long as anything of it is here.
    pub fn caller(&self, peer: Peer) -> Caller {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = callers.get(&peer).and_then(Weak::upgrade) {
            return Caller { taken: known, allowance: None };
        }
        // Only when there is no room for another one: most of them may have gone.
        if callers.len() == callers.capacity() {
            callers.retain(|_, caller| caller.strong_count() > 0);
        }
        let caller = Caller::default();
        callers.insert(peer, Arc::downgrade(&caller.taken));
        caller
    }

    /// A place for a caller.
    pub fn enter(self: &Arc<Self>, pool: Pool, caller: &Caller) -> Result<Place, TooMany> {
        let (number, bound) = (pool as usize, self.bounds[pool as usize]);
        let taken = self.taken[number].fetch_add(1, Ordering::Relaxed);
        let own = caller.taken[number].fetch_add(1, Ordering::Relaxed);
        if own == 0 && pool == Pool::Requests {
            self.busy.fetch_add(1, Ordering::Relaxed);
        }
        let place = Place { gate: self.clone(), caller: caller.clone(), pool };
        caller.may_have(pool, own)?;
        if has_place(bound, taken, own) { Ok(place) } else { Err(TooMany { pool, bound, of: None }) }
    }

    /// Something is asked for that came at `received`.
    pub fn begin(self: &Arc<Self>, rpc: Rpc, received: Instant) -> Passage {
        Passage { gate: self.clone(), rpc, received, outcome: Outcome::Cancelled, place: None, trace: Trace::default() }
    }

    /// Whether nothing is being served.
    pub fn is_idle(&self) -> bool {
        self.under_way.load(Ordering::Relaxed) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of these places one caller gets, and then how many a second one.
    fn two_greedy(bound: usize) -> (usize, usize) {
        let take = |before: usize| (0..).take_while(|own| has_place(bound, before + own, *own)).count();
        let first = take(0);
        (first, take(first))
    }

    #[test]
    fn who_has_an_allowance_gets_no_more_and_keeps_what_it_had_over_a_change_of_it() {
        let env: Arc<dyn Env> = Arc::new(crate::node::env::SystemEnv);
        let metrics = Arc::new(crate::metrics::Registry::new().unwrap().metrics(&[], None));
        let gate = Gate::new(100, 100, env.clone(), metrics);
        let allowed = |waiters, rate| Allowance { identity: "ci".to_owned(), waiters, rate, ..Allowance::default() };
        let caller = Caller::default().with(allowed(Some(2), None));
        let places = [0, 1].map(|_| gate.enter(Pool::Waiters, &caller).ok().unwrap());
        let full = gate.enter(Pool::Waiters, &caller).err().unwrap();
        assert_eq!((full.pool, full.bound, &*full.of.unwrap().identity), (Pool::Waiters, 2, "ci"));
        assert!(gate.enter(Pool::Requests, &caller).is_ok() && gate.enter(Pool::Waiters, &Caller::default()).is_ok());
        let more = caller.with(allowed(Some(3), None));
        assert!(gate.enter(Pool::Waiters, &more).is_ok() && gate.enter(Pool::Waiters, &caller).is_err());
        drop(places);
        assert!(gate.enter(Pool::Waiters, &caller).is_ok());

        let caller = caller.with(allowed(None, Some(2)));
        let received = env.now();
        let admitted = |rpc| gate.begin(rpc, received).admit(Pool::Requests, &caller).is_ok();
        assert_eq!([0; 3].map(|_| admitted(Rpc::Acquire)), [true, true, false]);
        assert!(admitted(Rpc::Release) && admitted(Rpc::Renew), "never refused");
    }

    #[test]
    fn only_who_has_much_less_than_others_is_modest() {
        assert!(is_modest(1, 101, 2) && is_modest(2, 1_000, 10));
        assert!(!is_modest(1, 1, 1) && !is_modest(1, 64, 64) && !is_modest(100, 101, 2) && !is_modest(1, 4, 2));
    }

    #[test]
    fn one_caller_gets_all_that_the_bound_says_and_leaves_some_for_others() {
        assert_eq!(two_greedy(1), (1, 0), "there is nothing to divide");
        assert_eq!(two_greedy(4), (4, 1));
        assert_eq!(two_greedy(1_000), (1_000, 15));
        assert_eq!(two_greedy(10_000), (10_000, 156));
        assert!(!has_place(1_000, 1_333, 0), "there is an end to it");
    }
}
