//! A simulated client that sends unary requests over a lossy network and writes to the register.
//!
//! The client measures its leases with its own clock. It sometimes pauses, crashes, gives up early
//! or uses a stale lock ID.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use redlockd_cluster::coordinator::lease::ReleaseOutcome;
use redlockd_engine::lease::{HoldMode, LockName, Ttl};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::World;
use super::clock::MonotonicClock;
use super::proxy::{CancelSignal, Granted, LockRequest, Proxy};
use crate::oracle::history::{
    HeldInterval, LeaseDenial, MinimumHold, RunTime, StaleLockIdUse, ValidityPromise, Write,
};

/// The parameters that control the behaviour of all clients in a run.
#[derive(Clone, Debug, Default)]
pub struct Workload {
    pub names: usize,
    /// The TTLs from which clients choose, in milliseconds.
    pub ttls: Vec<u64>,
    /// The maximum pause between two acquires.
    pub rests_ms: u64,
    /// The maximum pause before each use of a held lock.
    pub holds_ms: u64,
    /// Whether this is a fairness run, in which all clients wait long and never give up early.
    pub crowd: bool,
    /// The inverse of the loss rate for messages between clients and proxies. 0 disables loss.
    pub loses_one_in: u32,
    /// The time after which clients stop acquiring, provided that there were enough grants.
    pub until: RunTime,
}

/// The number of grants below which a run is extended, because it would prove too little.
const MIN_GRANTS: usize = 15;

/// The time at which an extended run stops anyway, because crashed clients may hold all locks.
const MAX_WORKLOAD_TIME: Duration = Duration::from_secs(60);

/// The longest wait of one request in a random run. It is shorter than the real clients' 10 s,
/// because the waits are.
const REQUEST_LENGTH: Duration = Duration::from_secs(1);

/// A granted lease as its client tracks it.
#[derive(Clone, Debug)]
pub struct HeldLease {
    pub granted: Granted,
    pub ttl: Ttl,
    pub proxy: usize,
    /// The end of the lease on the client's clock.
    pub ends: Instant,
}

pub struct Client {
    pub world: Arc<World>,
    pub label: String,
    pub clock: MonotonicClock,
    loses_one_in: u32,
}

/// The longest time between a client's timeout and the arrival of its request.
const MAX_LATE_ARRIVAL_MS: u64 = 3_000;

/// The result of a client's acquire request.
pub enum Outcome {
    Held(HeldLease),
    Refused,
    /// The client timed out before a response arrived.
    NoAnswer,
}

impl Client {
    pub fn new(world: &Arc<World>, label: impl Into<String>, loses_one_in: u32) -> Self {
        let clock = world.monotonic();
        Self { world: world.clone(), label: label.into(), clock, loses_one_in }
    }

    pub fn request(&self, name: &str, ttl_ms: u64, wait: Duration) -> LockRequest {
        let ttl = Ttl::from_millis(ttl_ms, Ttl::LONGEST).expect("a good TTL");
        LockRequest { wait, ..super::proxy::exclusive(name, &self.label, ttl) }
    }

    fn is_lost(&self) -> bool {
        self.loses_one_in > 0 && self.world.shared.one_in(self.loses_one_in)
    }

    /// Decides whether a request still arrives after the client has given up, as behind a load
    /// balancer. Returns its further delay.
    fn late_arrival(&self) -> Option<Duration> {
        let shared = &self.world.shared;
        let is_late = self.loses_one_in > 0 && shared.one_in(2);
        is_late.then(|| shared.span(0, MAX_LATE_ARRIVAL_MS))
    }

    /// Delivers some of the calls that got no response to `proxy` later.
    fn deliver_late<Call>(
        &self,
        proxy: usize,
        call: impl FnOnce(Arc<Proxy>) -> Call + Send + 'static,
    ) where
        Call: Future<Output = ()> + Send,
    {
        let Some(delay) = self.late_arrival() else { return };
        let world = self.world.clone();
        world.shared.state().late_requests += 1;

        tokio::spawn(async move {
            world.shared.sleep(delay).await;
            world.shared.note(format_args!("a given-up request reaches proxy {proxy}"));
            world.shared.state().late_requests -= 1;

            let proxy = world.proxy(proxy);
            proxy.gate.wait_until_running(world.shared.time).await;
            call(proxy).await;
        });
    }

    /// Sleeps for the one-way network delay of a message.
    async fn travel(&self) {
        let span = self.world.shared.span(0, 1);
        self.world.shared.sleep(span).await;
    }

    /// Acquires a lock, giving up after the timeout. `reply_takes` overrides the response's delay.
    pub async fn acquire(
        self: &Arc<Self>,
        proxy: usize,
        want: &LockRequest,
        timeout: Duration,
        reply_takes: Option<Duration>,
    ) -> Outcome {
        let shared = &self.world.shared;
        let sent = self.clock.now();
        shared.note(format_args!(
            "{} asks proxy {proxy} for {} {:?}",
            self.label,
            want.name.as_str(),
            want.request
        ));

        let (answer, answered) = oneshot::channel();
        let cancel = Arc::new(CancelSignal::default());
        let asked = InFlightAcquire {
            client: self.clone(),
            proxy,
            want: want.clone(),
            sent,
            reply_takes,
            cancel: cancel.clone(),
        };
        tokio::spawn(asked.deliver(answer));

        let answered = tokio::select! {
            biased;
            Ok(answered) = answered => answered,
            () = shared.sleep(timeout) => {
                self.send_cancel(proxy, cancel);
                self.record_failure("no answer");
                return Outcome::NoAnswer;
            }
        };

        match answered {
            Ok(granted) => {
                let ends = sent + granted.served_for + granted.validity.as_duration();
                let held = HeldInterval { from: shared.now(), until: self.clock.when(ends) };
                shared.note(format_args!(
                    "{} holds {} from {:?} until {:?}",
                    self.label,
                    want.name.as_str(),
                    held.from,
                    held.until
                ));
                shared.state().history.leases[granted.lease].held = Some(held);
                Outcome::Held(HeldLease { granted, ttl: want.ttl, proxy, ends })
            }
            Err(why) => {
                self.record_failure(why);
                Outcome::Refused
            }
        }
    }

    pub fn record_failure(&self, why: &'static str) {
        self.world.shared.note(format_args!("{} gets {why}", self.label));
        *self.world.shared.state().history.losses.entry(why).or_default() += 1;
    }

    fn send_cancel(self: &Arc<Self>, proxy: usize, cancel: Arc<CancelSignal>) {
        let client = self.clone();
        tokio::spawn(async move {
            client.travel().await;
            client.world.proxy(proxy).gate.wait_until_running(client.world.shared.time).await;
            cancel.cancel();
        });
    }

    /// Delivers a request to a proxy. Returns `None` if the message is lost, and never returns if
    /// the proxy is dead.
    pub async fn reach(&self, proxy: usize) -> Option<Arc<Proxy>> {
        self.travel().await;
        if self.is_lost() {
            return None;
        }
        let proxy = self.world.proxy(proxy);
        proxy.gate.wait_until_running(self.world.shared.time).await;
        Some(proxy)
    }

    /// Awaits a call for up to four seconds. Returns `None` on timeout or if the response is lost.
    pub async fn call_with_timeout<T>(&self, call: impl Future<Output = Option<T>>) -> Option<T> {
        const SHORT: Duration = Duration::from_secs(4);
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            () = self.world.shared.sleep(SHORT) => None,
        };
        self.travel().await;
        let lost = self.is_lost();
        answer.filter(|_| !lost)
    }

    /// Releases a lease. The client stops relying on it immediately.
    pub async fn release(&self, held: &HeldLease) -> Option<ReleaseOutcome> {
        self.release_with_minimum_hold(held, Duration::ZERO).await
    }

    /// Releases a lease with a minimum hold of `keep_for`.
    pub async fn release_with_minimum_hold(
        &self,
        held: &HeldLease,
        keep_for: Duration,
    ) -> Option<ReleaseOutcome> {
        let shared = &self.world.shared;
        let kept_until = self.clock.when(self.clock.now() + keep_for);
        let now = shared.now();
        let again = shared.state().released.contains_key(held.granted.id.value.as_str());

        let mut promised = now;
        if let Some(span) = &mut shared.state().history.leases[held.granted.lease].held {
            promised = span.until;
            span.until = span.until.min(now);
        }

        let call = async {
            let proxy = self.reach(held.proxy).await?;
            proxy.release(&held.granted.id, keep_for).await.ok()
        };
        let outcome = self.call_with_timeout(call).await;
        if outcome.is_none() {
            let id = held.granted.id.clone();
            self.deliver_late(held.proxy, move |proxy| async move {
                let _ = proxy.release(&id, keep_for).await;
            });
        }

        if outcome == Some(ReleaseOutcome::Released) && !shared.state().is_revoked(&held.granted.id)
        {
            // A minimum hold never outlasts the original lease.
            let kept = MinimumHold {
                lease: held.granted.lease,
                from: now,
                until: kept_until.min(promised),
            };
            shared.state().history.minimum_holds.push(kept);
        }

        let may_be_lost = shared.state().is_revoked(&held.granted.id);
        if outcome == Some(ReleaseOutcome::NotHeld)
            && !again
            && shared.now() < promised
            && !may_be_lost
        {
            let denial = LeaseDenial {
                at: shared.now(),
                lease: held.granted.lease,
                what: "release".to_owned(),
            };
            shared.state().history.denials.push(denial);
        }

        shared.note(format_args!(
            "{} releases {}: {outcome:?}",
            self.label,
            held.granted.id.name.as_str()
        ));
        outcome
    }

    /// Renews a lease. If the renewal fails, the lease keeps its previous validity.
    pub async fn renew(&self, held: &mut HeldLease, ttl: Ttl) {
        let shared = &self.world.shared;
        let sent = self.clock.now();
        let is_ending = self.is_ending(held);

        let call = async {
            let proxy = self.reach(held.proxy).await?;
            let lease = proxy.renew(&held.granted.id, ttl).await.ok()?;
            let ends = sent + lease.served_for + lease.validity?.as_duration();
            // A failed renewal also reports a remaining validity, which must be correct.
            self.record_validity(&proxy, held, ends);
            lease.held.then_some(ends)
        };
        let renewed = self.call_with_timeout(call).await;

        shared.note(format_args!(
            "{} renews {}: {}",
            self.label,
            held.granted.id.name.as_str(),
            renewed.is_some()
        ));

        if is_ending && renewed.is_some() {
            let what = "renew, after it had been revoked,".to_owned();
            let intrusion =
                StaleLockIdUse { at: shared.now(), lease: held.granted.lease, what, worked: true };
            shared.state().history.stale_id_uses.push(intrusion);
        }

        let Some(ends) = renewed else {
            let id = held.granted.id.clone();
            return self.deliver_late(held.proxy, move |proxy| async move {
                let _ = proxy.renew(&id, ttl).await;
            });
        };
        held.ends = ends;
        let until = self.clock.when(ends);
        if let Some(span) = &mut shared.state().history.leases[held.granted.lease].held {
            span.until = until;
        }
    }

    /// Returns whether a quorum has revoked the lease.
    fn is_ending(&self, held: &HeldLease) -> bool {
        self.world.shared.state().ending.contains(super::lease_of(held.granted.id.value.as_str()))
    }

    /// Sends `Check` and records the response for the oracle. The client's validity is unchanged.
    async fn check(&self, held: &HeldLease) {
        let shared = &self.world.shared;
        let sent = self.clock.now();

        let call = async {
            let proxy = self.reach(held.proxy).await?;
            let lease = proxy.check(&held.granted.id).await.ok()?;
            if let Some(validity) = lease.validity {
                self.record_validity(
                    &proxy,
                    held,
                    sent + lease.served_for + validity.as_duration(),
                );
            }
            Some(lease.held)
        };
        let answer = self.call_with_timeout(call).await;

        let now = self.clock.now();
        // The proxy subtracts the request's duration and the drift from the remaining time.
        let clearly = now + (now - sent) + Duration::from_millis(10) < held.ends;
        if answer == Some(false) && clearly && !shared.state().is_revoked(&held.granted.id) {
            let denial = LeaseDenial {
                at: shared.now(),
                lease: held.granted.lease,
                what: "check".to_owned(),
            };
            shared.state().history.denials.push(denial);
        }
    }

    /// Returns whether the lease is valid on the client's clock. If so, records that a quorum must
    /// store it for the remaining time.
    pub fn may_use(&self, held: &HeldLease) -> bool {
        let may = self.clock.now() < held.ends;
        if may {
            self.record_validity(&self.world.proxy(held.proxy), held, held.ends);
        }
        may
    }

    /// Records the validity on which the client relies, and the actual expiry on the nodes.
    fn record_validity(&self, proxy: &Proxy, held: &HeldLease, ends: Instant) {
        let lease = held.granted.lease;
        let until = self.clock.when(ends);
        let kept_until = proxy.kept_until(&held.granted.id);
        // A validity that has already ended needs no check.
        if until > self.world.shared.now() {
            self.world.shared.state().history.promises.push(ValidityPromise {
                lease,
                until,
                kept_until,
            });
        }
    }

    /// Writes to the register, or reads it under a shared lease, without checking the validity.
    /// Returns whether the token was accepted.
    pub async fn write(&self, held: &HeldLease) -> bool {
        self.travel().await;
        let now = self.world.shared.now();
        let name = held.granted.id.name.as_str();
        let token = held.granted.id.token.expect("it was required");

        let state = &mut *self.world.shared.state();
        let reads = held.granted.id.mode == HoldMode::Shared;
        let accepted = if reads {
            state.register.read(name, token)
        } else {
            state.register.write(name, token)
        };

        state.history.note(
            now,
            format_args!(
                "{} writes {name} with {token}, or reads ({reads}): {accepted}",
                self.label
            ),
        );
        state.history.writes.push(Write {
            at: now,
            name: name.to_owned(),
            lease: held.granted.lease,
            token: token.get(),
            reads,
            accepted,
        });
        accepted
    }

    /// Acquires and uses random locks until the run ends.
    pub async fn run(self: Arc<Self>, workload: Workload) {
        let shared = self.world.shared.clone();
        while shared.now() < workload.until || self.needs_more_grants() {
            shared.sleep(shared.span(0, workload.rests_ms)).await;

            let ttl_ms = shared.with_rng(|rng| *workload.ttls.choose(rng).expect("there are some"));
            let name =
                format!("name-{}", shared.with_rng(|rng| rng.random_range(0..workload.names)));
            let wait = if shared.one_in(3) { Duration::ZERO } else { shared.span(0, 3_000) };
            let wait = if workload.crowd { Duration::from_secs(30) } else { wait };
            let mut want = self.request(&name, ttl_ms, wait);
            self.randomize_lock_type(&mut want, workload.names);
            if shared.one_in(2) {
                want.request =
                    Some((shared.with_rng(|rng| rng.next_u64()).to_be_bytes().repeat(2), 1));
            }

            match self.acquire_with_retries(want, workload.crowd).await {
                None => {}
                Some(held) if workload.crowd => {
                    shared.sleep(shared.span(0, workload.holds_ms)).await;
                    self.write(&held).await;
                    self.release(&held).await;
                }
                Some(held) => self.use_lease(held, workload.holds_ms).await,
            }
        }
    }

    /// Randomly turns the request into a semaphore, shared, multi-name, path or subtree request, or
    /// leaves it exclusive.
    pub fn randomize_lock_type(&self, want: &mut LockRequest, names: usize) {
        let shared = &self.world.shared;
        match shared.with_rng(|rng| rng.random_range(0..6)) {
            0 => want.slots = shared.with_rng(|rng| rng.random_range(2..=4)),
            1 => want.mode = HoldMode::Shared,
            2 => want.more = self.other_names(&want.name, names),
            3 => {
                // Paths use a small tree that is separate from the other names.
                let paths = ["//a", "//a/b", "//a/b/c", "//a/d"];
                want.name = LockName::new(shared.with_rng(|rng| *paths.choose(rng).expect("some")))
                    .expect("a good name");
                want.subtree = shared.one_in(3);
            }
            _ => {}
        }
    }

    /// Returns up to three random lock names other than `name`.
    fn other_names(&self, name: &LockName, names: usize) -> Vec<LockName> {
        let mut others = Vec::new();
        for _ in 0..3 {
            let number = self.world.shared.with_rng(|rng| rng.random_range(0..names));
            let other = LockName::new(&format!("name-{number}")).expect("a good name");
            if other != *name && !others.contains(&other) {
                others.push(other);
            }
        }
        others
    }

    pub fn needs_more_grants(&self) -> bool {
        let shared = &self.world.shared;
        shared.now() < MAX_WORKLOAD_TIME && shared.state().history.tally().grants < MIN_GRANTS
    }

    /// Acquires a lock. A request with an ID is retried through a random proxy after a timeout.
    async fn acquire_with_retries(
        self: &Arc<Self>,
        mut want: LockRequest,
        patient: bool,
    ) -> Option<HeldLease> {
        let shared = &self.world.shared;
        for attempt in 1..=3 {
            let proxies = self.world.size.proxies;
            let any = shared.with_rng(|rng| rng.random_range(0..proxies));
            // In a fairness run, each client always uses the same proxy.
            let proxy = if patient {
                self.label.bytes().map(usize::from).sum::<usize>() % proxies
            } else {
                any
            };

            // Some clients give up almost immediately, at an arbitrary point of the attempt.
            let timeout = if shared.one_in(4) && !patient {
                shared.span(0, 40)
            } else {
                want.wait + shared.span(100, 2_000)
            };

            let request = want.request.as_mut();
            match request {
                // Some clients wrongly fail to increase the attempt number.
                Some((_, number)) if attempt > 1 && !shared.one_in(4) => *number += 1,
                Some(_) => {}
                None if attempt > 1 => return None,
                None => {}
            }

            match self.acquire_with_split_wait(proxy, &mut want, REQUEST_LENGTH, timeout).await {
                Outcome::Held(held) => return Some(held),
                Outcome::Refused => return None,
                Outcome::NoAnswer => {}
            }
        }
        None
    }

    async fn use_lease(&self, mut held: HeldLease, holds_ms: u64) {
        let shared = &self.world.shared;
        let ttl_ms = u64::try_from(held.ttl.as_duration().as_millis()).expect("it is short");
        if held.granted.id.can_downgrade() && shared.one_in(10) {
            let Some(still) = self.downgrade(&held).await else { return };
            held = still;
        }

        for _ in 0..shared.with_rng(|rng| rng.random_range(0..5)) {
            shared.sleep(shared.span(0, (ttl_ms / 3).min(holds_ms))).await;
            if !self.may_use(&held) {
                break;
            }
            match shared.with_rng(|rng| rng.random_range(0..8)) {
                // Model a garbage collection pause between the validity check and the write.
                0 => shared.sleep(shared.span(0, 2 * ttl_ms.min(3_000))).await,
                1 => {
                    let again = held.ttl;
                    self.renew(&mut held, again).await;
                }
                2 => {
                    let less = Ttl::from_millis((ttl_ms / 2).max(10), Ttl::LONGEST)
                        .expect("less than a good one");
                    self.renew(&mut held, less).await;
                }
                3 => {
                    // This TTL may end before the response arrives, and must not shorten the lease.
                    let least = Ttl::from_millis(10, Ttl::LONGEST).expect("the least");
                    self.renew(&mut held, least).await;
                }
                4 => {
                    self.check(&held).await;
                }
                _ => {}
            }
            self.write(&held).await;
        }

        if shared.one_in(3) {
            // Another proxy serves the rest.
            held.proxy = shared.with_rng(|rng| rng.random_range(0..self.world.size.proxies));
        }

        if shared.one_in(5) {
            // The client crashes without releasing, and may later write with its stale token.
            if shared.one_in(2) {
                shared.sleep(shared.span(0, 2 * ttl_ms.min(3_000))).await;
                self.write(&held).await;
            }
            return;
        }

        // A minimum hold is guaranteed only within the lease's validity.
        let left = held.ends.saturating_duration_since(self.clock.now());
        let keep_for = if held.granted.id.supports_minimum_hold() && shared.one_in(6) {
            left.mul_f64(shared.with_rng(|rng| rng.random_range(0.0..1.0)))
        } else {
            Duration::ZERO
        };
        if self.release_with_minimum_hold(&held, keep_for).await == Some(ReleaseOutcome::Released)
            && shared.one_in(4)
        {
            self.use_stale_lock_id(held, keep_for).await;
        }
    }

    /// Downgrades the lease to shared. The client stops writing first, and abandons the lease if it
    /// gets no response.
    async fn downgrade(&self, held: &HeldLease) -> Option<HeldLease> {
        let shared = &self.world.shared;
        let sent = self.clock.now();
        let now = shared.now();
        shared.state().history.leases[held.granted.lease]
            .held
            .iter_mut()
            .for_each(|span| span.until = span.until.min(now));

        let call = async {
            let proxy = self.reach(held.proxy).await?;
            let lease = proxy.downgrade(&held.granted.id, held.ttl).await.ok()?;
            lease.validity.filter(|_| lease.held).map(|validity| (lease.served_for, validity))
        };
        let (served_for, validity) = self.call_with_timeout(call).await?;

        let id = held.granted.id.shared();
        let ends = sent + served_for + validity.as_duration();
        let now = shared.now();
        let until = self.clock.when(ends);
        shared.note(format_args!(
            "{} lets others share {} until {until:?}",
            self.label,
            id.name.as_str()
        ));

        let lease =
            shared.state().history.downgrade(held.granted.lease, HeldInterval { from: now, until });
        Some(HeldLease {
            granted: Granted { lease, id, validity, served_for },
            ends,
            ..held.clone()
        })
    }

    /// Renews or releases an already released lease, and records whether that succeeded.
    pub async fn use_stale_lock_id(&self, held: HeldLease, keep_for: Duration) {
        let shared = &self.world.shared;
        // Some delays are long enough for a resync.
        shared.sleep(shared.span(0, if shared.one_in(3) { 3_000 } else { 500 })).await;

        // A repeated release with a minimum hold is idempotent, so only a plain one is tried.
        let what = shared.with_rng(|rng| *["renew", "check", "release"].choose(rng).expect("some"));
        let call = async {
            let proxy = self.reach(held.proxy).await?;
            Some(match what {
                "renew" => proxy.renew(&held.granted.id, held.ttl).await.ok()?.held,
                "check" => proxy.check(&held.granted.id).await.ok()?.held,
                _ => {
                    proxy.release(&held.granted.id, Duration::ZERO).await.ok()?
                        == ReleaseOutcome::Released
                }
            })
        };
        let Some(worked) = self.call_with_timeout(call).await else { return };

        // A revoked minimum hold is stored as the revoked lease, which its holder may release.
        if what == "release" && !keep_for.is_zero() && shared.state().is_revoked(&held.granted.id) {
            return;
        }

        let intrusion = StaleLockIdUse {
            at: shared.now(),
            lease: held.granted.lease,
            what: what.to_owned(),
            worked,
        };
        shared.state().history.stale_id_uses.push(intrusion);
    }
}

/// An acquire request that is travelling to a proxy.
struct InFlightAcquire {
    client: Arc<Client>,
    proxy: usize,
    want: LockRequest,
    sent: Instant,
    reply_takes: Option<Duration>,
    cancel: Arc<CancelSignal>,
}

impl InFlightAcquire {
    async fn deliver(self, mut answer: oneshot::Sender<Result<Granted, &'static str>>) {
        let client = &self.client;
        let shared = &self.client.world.shared;
        let Some(proxy) = client.reach(self.proxy).await else {
            answer.closed().await;
            return client.deliver_late(self.proxy, move |proxy| async move {
                // The cancellation is lost, and nobody relies on the grant.
                let (cancel, now) = (CancelSignal::default(), proxy.shared.now());
                proxy.acquire(&self.want, &cancel, |_, _| now).await;
            });
        };
        let valid_until = |served_for, validity: redlockd_engine::lease::validity::Validity| {
            client.clock.when(self.sent + served_for + validity.as_duration())
        };
        let Some(outcome) = proxy.acquire(&self.want, &self.cancel, valid_until).await else {
            return;
        };
        match self.reply_takes {
            Some(span) => shared.sleep(span).await,
            None => client.travel().await,
        }
        if !client.is_lost() {
            let _ = answer.send(outcome);
        }
    }
}
