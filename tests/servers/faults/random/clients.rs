//! Clients that request all lock types and use their leases both correctly and incorrectly.
//!
//! They write, renew, inspect, downgrade, adopt and revoke, with unary calls and in sessions. They
//! also write after their lease has expired, crash, retry at another proxy and use stale lock IDs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use redlockd::proto;
use redlockd::proto::acquire_response::Outcome;
use redlockd::proto::renew_response::Outcome as Renewed;
use redlockd::proto::{ReleaseOutcome, TokenRequirement};
use tokio::time::sleep;
use tonic::Request;

use super::deployment::ProxyChannels;
use super::lease::Lease;
use super::lease_history::{EndKind, Exchange, Operation};
use super::recorder::HistoryRecorder;
use super::requests::{kind_of, make_private, random_lock};
use super::sessions::acquire_in_session;
use crate::oracle::history::{Fault, LeaseId, MinimumHold};
use crate::support::{millis, std_duration};

/// The number of clients that compete for the same names.
pub const CLIENTS: usize = 24;
/// The number of clients with names of their own. They rarely wait, so they hold leases during
/// every fault.
pub const PRIVATE_CLIENTS: usize = 8;
/// The longest TTL that any client requests.
pub const LONGEST_TTL_MS: u64 = 3_000;

/// The maximum number of attempts per request, each at a different proxy.
pub const ATTEMPTS: u32 = 3;

/// The number of stale lock IDs that a client stores for later misuse.
const MAX_STALE_IDS: usize = 20;

pub struct Client {
    pub name: String,
    pub rng: StdRng,
    pub proxies: ProxyChannels,
    pub record: HistoryRecorder,
    pub stopping: Arc<AtomicBool>,
    pub stale_ids: Vec<(LeaseId, String)>,
    /// The number in the client's private lock names. `None` if it uses the common names.
    pub private: Option<usize>,
}

impl Client {
    /// Returns another client of the same run, with its own random numbers.
    pub fn fork(&mut self, name: String) -> Self {
        Self {
            name,
            rng: StdRng::seed_from_u64(self.rng.random()),
            proxies: self.proxies.clone(),
            record: self.record.clone(),
            stopping: self.stopping.clone(),
            stale_ids: Vec::new(),
            private: None,
        }
    }

    pub async fn run(mut self) {
        while !self.stopping.load(Ordering::Relaxed) {
            let request = self.random_request();
            match self.acquire(request).await {
                Some(lease) => self.hold(lease).await,
                None => self.sleep_random(5..100).await,
            }
            if self.rng.random_bool(0.2) {
                self.use_stale_lock_id().await;
            }
        }
    }

    pub async fn sleep_random(&mut self, ms: std::ops::Range<u64>) {
        let pause = self.rng.random_range(ms);
        sleep(Duration::from_millis(pause)).await;
    }

    fn random_request(&mut self) -> proto::AcquireRequest {
        let rng = &mut self.rng;
        let id = rng.random_bool(0.7).then(|| rng.random::<[u8; 16]>().to_vec());
        let token = if rng.random_bool(0.95) {
            TokenRequirement::Required
        } else {
            TokenRequirement::BestEffort
        };

        let request = proto::AcquireRequest {
            ttl: millis(random_ttl(rng)),
            wait: millis(if rng.random_bool(0.3) { 0 } else { rng.random_range(100..3_000) }),
            // A revocation finds the lease by this label, so it is unique.
            owner: format!("{}/{:x}", self.name, rng.random::<u64>()),
            token: token.into(),
            attempt: u32::from(id.is_some()),
            request_id: id.unwrap_or_default().into(),
            ..random_lock(rng)
        };

        match self.private {
            Some(number) => make_private(request, number),
            None => request,
        }
    }

    /// Acquires a lock, retrying at another proxy after each error.
    async fn acquire(&mut self, mut request: proto::AcquireRequest) -> Option<Lease> {
        let mut previous_proxy = None;
        let in_session = self.rng.random_bool(0.25);
        loop {
            let (proxy, mut client) = self.random_proxy(previous_proxy);
            previous_proxy = Some(proxy);

            let kind = kind_of(&request);
            let sent = Instant::now();
            let response = if in_session {
                acquire_in_session((proxy, client), &request).await
            } else {
                let what = format!("acquire {} ({kind}) at proxy {}", request.name, proxy + 1);
                let timeout_mode = self.random_timeout();
                let message = Request::new(request.clone());
                let wait = std_duration(request.wait);
                let response = self
                    .call(what, wait, timeout_mode, message, async |message| {
                        client.acquire(message).await
                    })
                    .await;
                response.map(|response| (response.outcome.expect("an outcome"), None))
            };

            // Only requests for the common names can reveal a conflict between lock types.
            let weight = usize::from(self.private.is_none());
            match response {
                Ok((Outcome::Granted(granted), session)) => {
                    self.record.kind(kind, |tally| tally.grants += weight);
                    return Some(Lease::new(&self.record, request, granted, sent, session));
                }
                Ok((Outcome::Contended(_), _)) => {
                    self.record.kind(kind, |tally| tally.refusals += weight);
                    self.record.loss("contended");
                    return None;
                }
                Err(loss) => self.record.loss(loss),
            }

            // Without a request ID, a retry could be blocked by its own first attempt.
            if request.request_id.is_empty() || request.attempt >= ATTEMPTS {
                return None;
            }
            request.attempt += 1;
            self.record.count("retries at another proxy");
        }
    }

    /// Uses a lease for a while, and then releases, abandons or outlives it at random.
    async fn hold(&mut self, mut lease: Lease) {
        // A long hold can span a node's recovery or a whole migration.
        let is_long = self.private.is_some() && self.rng.random_bool(0.05);
        let steps = self.rng.random_range(if is_long { 30..200 } else { 1..6 });
        let revoke_at = self.rng.random_bool(0.15).then(|| self.rng.random_range(0..steps));

        for step in 0..steps {
            self.write(&lease);
            let pause = Duration::from_millis(self.rng.random_range(2..60));
            tokio::join!(sleep(pause), self.read_session(&mut lease, pause, |_| false));

            if Instant::now() >= lease.valid_until {
                self.record.count("leases that ended during the work");
                break;
            }
            if lease.given_up || self.stopping.load(Ordering::Relaxed) {
                break;
            }

            let revocation = if revoke_at == Some(step) {
                self.prepare_revocation(&mut lease).await
            } else {
                None
            };
            if let Some(request) = revocation {
                let mut operator = self.fork("operator".to_owned());
                tokio::join!(operator.revoke(lease.first_id, request), self.use_lease(&mut lease));
            } else {
                self.use_lease(&mut lease).await;
            }
        }

        match self.rng.random_range(0..100) {
            0..4 => self.record.count("crashes of clients"),
            4..14 => self.pause_until_expired(lease).await,
            14..19
                if !lease.request.request_id.is_empty()
                    && !lease.needs_session
                    && !lease.adopting =>
            {
                self.retry_granted_request(lease).await;
            }
            _ => self.release(lease).await,
        }
    }

    /// Performs one random operation on a held lease, or none.
    async fn use_lease(&mut self, lease: &mut Lease) {
        match self.rng.random_range(0..20) {
            _ if lease.needs_session && lease.session.is_none() => self.adopt(lease).await,
            0..4 => drop(self.renew(lease, false).await),
            4..7 => self.check(lease.first_id, &lease.lock_id, lease.claim()).await,
            7 | 8 => drop(self.get(lease).await),
            9 => self.list(lease).await,
            10 => self.adopt(lease).await,
            // Subtree locks cannot be shared.
            11 | 12 if !lease.reads && !lease.request.subtree => self.downgrade(lease).await,
            _ => {}
        }
    }

    fn write(&mut self, lease: &Lease) {
        let Some(token) = lease.token else { return };
        // A rejected write proves that a conflicting lease has been granted since.
        let refused = lease
            .protected
            .iter()
            .filter(|name| !self.record.write(lease.id, name, token, lease.reads));
        if refused.count() > 0 {
            self.remember_stale_id(lease);
        }
    }

    /// Stores the lock ID of a lease that has certainly ended.
    fn remember_stale_id(&mut self, lease: &Lease) {
        if self.stale_ids.len() == MAX_STALE_IDS {
            self.stale_ids.remove(0);
        }
        self.stale_ids.push((lease.id, lease.lock_id.clone()));
    }

    /// Renews or downgrades a lease. Returns whether a definite response arrived.
    async fn renew(&mut self, lease: &mut Lease, downgrade: bool) -> bool {
        if lease.needs_session {
            return self.renew_in_session(lease, downgrade).await;
        }

        let ttl = random_ttl(&mut self.rng);
        let sent = Instant::now();
        let Ok((outcome, exchange)) =
            self.try_renew(lease.id, &lease.lock_id, ttl, downgrade).await
        else {
            self.record.count(if downgrade {
                "downgrades without an answer"
            } else {
                "renewals without an answer"
            });
            return false;
        };

        self.record.observe(
            lease.first_id,
            Operation::Renew,
            exchange,
            matches!(outcome, Renewed::Renewed(_)),
            lease.claim(),
        );
        if let Renewed::Renewed(renewed) = outcome {
            let expiry = sent + std_duration(renewed.served_for) + std_duration(renewed.validity);
            // A renewal never shortens the validity.
            lease.set_validity(lease.valid_until.max(expiry), "renewed");
        }
        true
    }

    /// Downgrades the lease to shared. The client does not always repeat a failed request, so that
    /// some leases stay half downgraded.
    async fn downgrade(&mut self, lease: &mut Lease) {
        lease.start_downgrade();
        for _ in 0..self.rng.random_range(1..=ATTEMPTS) {
            if self.renew(lease, true).await {
                return;
            }
        }
    }

    pub async fn try_renew(
        &mut self,
        id: LeaseId,
        lock_id: &str,
        ttl: u64,
        downgrade: bool,
    ) -> Result<(Renewed, Exchange), &'static str> {
        let message = Request::new(proto::RenewRequest {
            lock_id: lock_id.to_owned(),
            ttl: millis(ttl),
            downgrade,
        });
        let (proxy, mut client) = self.random_proxy(None);
        let (response, exchange) = self
            .exchange(format!("renew lease {id}"), proxy, message, async |message| {
                client.renew(message).await
            })
            .await?;
        Ok((response.outcome.expect("an outcome"), exchange))
    }

    async fn pause_until_expired(&mut self, lease: Lease) {
        let from = self.record.now();
        let end = lease.valid_until + Duration::from_millis(self.rng.random_range(50..1_200));
        tokio::time::sleep_until(end.into()).await;

        let what = format!("{} Paused", self.name);
        let to = "clients".to_owned();
        self.record.fault(Fault { what, to, from, until: self.record.now() });
        self.record.count("pauses of clients past the end of their lease");

        self.write(&lease);
        if self.rng.random_bool(0.5) {
            self.release(lease).await;
        }
    }

    /// Repeats a granted request as if its response had been lost. The new lease replaces the old
    /// one.
    async fn retry_granted_request(&mut self, mut lease: Lease) {
        lease.end_exclusion("asked for again");
        self.record.count("granted requests that were asked again");

        let request =
            proto::AcquireRequest { attempt: lease.request.attempt + 1, ..lease.request.clone() };
        if let Some(newer) = self.acquire(request).await {
            // The old lease survives if the retry got another slot or the lock is shared.
            if newer.name == lease.name && !lease.reads {
                self.remember_stale_id(&lease);
            }
            self.write(&newer);
            self.release(newer).await;
        }
    }

    async fn release(&mut self, mut lease: Lease) {
        let keep_for = self.start_minimum_hold(&lease);
        let is_undisturbed = lease.claim().is_some();
        lease.end_requested = true;
        lease.end_exclusion("released");

        for attempt in 1..=ATTEMPTS {
            let response = if attempt == 1 && lease.session.is_some() && self.rng.random_bool(0.7) {
                self.release_in_session(&mut lease, keep_for).await
            } else {
                self.try_release(lease.id, &lease.lock_id, keep_for).await.ok()
            };

            match response {
                Some((ReleaseOutcome::Released, exchange)) => {
                    // Releasing a lease again during its minimum hold may succeed.
                    if keep_for.is_zero() {
                        self.remember_stale_id(&lease);
                    }
                    let kind =
                        if keep_for.is_zero() { EndKind::Release } else { EndKind::MinimumHold };
                    return self.on_end(lease.first_id, kind, exchange).await;
                }
                // Only the first attempt is checked, because a retry may find the key already
                // deleted.
                Some(_) if attempt == 1 && is_undisturbed => {
                    self.record.count("releases that found the lease gone");
                    let now = Instant::now();
                    if now < lease.valid_until {
                        self.record.promise(lease.id, lease.valid_until, now);
                    }
                    return;
                }
                Some(_) => return self.record.count("other releases that found nothing"),
                None => self.record.count("releases without an answer"),
            }
        }
    }

    /// Chooses a minimum hold for some of the leases that allow one, and records it. Returns zero
    /// for a plain release.
    fn start_minimum_hold(&mut self, lease: &Lease) -> Duration {
        let is_allowed =
            !lease.reads && !lease.request.subtree && lease.request.more_names.is_empty();
        if !is_allowed || !self.rng.random_bool(0.25) {
            return Duration::ZERO;
        }

        let keep_for = Duration::from_millis(self.rng.random_range(20..400));
        // A revoked lease gets no minimum hold.
        if !lease.end_requested {
            let from = self.record.now();
            let until = self.record.at(lease.valid_until).min(from + keep_for);
            self.record.state().history.minimum_holds.push(MinimumHold {
                lease: lease.id,
                from,
                until,
            });
        }
        keep_for
    }

    async fn try_release(
        &mut self,
        id: LeaseId,
        lock_id: &str,
        keep_for: Duration,
    ) -> Result<(ReleaseOutcome, Exchange), &'static str> {
        let message = Request::new(proto::ReleaseRequest {
            lock_id: lock_id.to_owned(),
            keep_for: keep_for.try_into().ok(),
        });
        let (proxy, mut client) = self.random_proxy(None);
        let (response, exchange) = self
            .exchange(format!("release lease {id}"), proxy, message, async |message| {
                client.release(message).await
            })
            .await?;
        Ok((response.outcome(), exchange))
    }

    /// Releases or renews with the lock ID of a lease that has ended, and records the result.
    async fn use_stale_lock_id(&mut self) {
        let Some((id, lock_id)) = self.stale_ids.iter().choose(&mut self.rng).cloned() else {
            return;
        };
        if self.rng.random_bool(0.5) {
            if let Ok((outcome, _)) = self.try_release(id, &lock_id, Duration::ZERO).await {
                self.record.stale_id_use(id, "release", outcome == ReleaseOutcome::Released);
            }
        } else if let Ok((outcome, _)) = self.try_renew(id, &lock_id, LONGEST_TTL_MS, false).await {
            self.record.stale_id_use(id, "renew", matches!(outcome, Renewed::Renewed(_)));
        }
    }
}

/// Returns a random TTL in milliseconds, biased to be short so that crashed holders' locks expire
/// soon.
fn random_ttl(rng: &mut StdRng) -> u64 {
    let mut any = || rng.random_range(300..=LONGEST_TTL_MS);
    any().min(any())
}
