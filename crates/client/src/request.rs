//! The [`LockRequest`] builder, which sets the options for acquiring a lock.

use std::marker::PhantomData;
use std::time::Duration;

use tokio::time::Instant;

use super::command::{AcquireOptions, LockOptions};
use super::lease::Lease;
use super::outcome::AcquireError;
use super::work_output::{Periodic, Plain};
use super::{Client, MIN_TTL, take_over};

/// Extra TTL requested at acquire time, to tolerate small clock adjustments on the Redis nodes.
///
/// Applies only if the lock must stay unavailable for a minimum period (`at_most_every`), which a
/// clock adjustment could otherwise cut short.
const CLOCK_CORRECTION_MARGIN: Duration = Duration::from_millis(20);

/// Builder for a lock acquisition. Create it with [`Client::lock`], then call
/// [`LockRequest::acquire`] or pass it to [`Client::with_lock`].
///
/// The kind `K` is [`Plain`], or [`Periodic`] after [`at_most_every`](Self::at_most_every).
#[derive(Clone, Debug)]
#[must_use = "nothing is locked until `acquire` is awaited"]
pub struct LockRequest<K = Plain> {
    pub(super) client: Client,
    pub(super) lock: LockOptions,
    wait: Duration,
    owner: Option<String>,
    notice: Option<Duration>,
    pub(super) is_reentrant: bool,
    pub(super) repeats: bool,
    kind: PhantomData<fn() -> K>,
}

impl LockRequest {
    pub(super) fn new(client: Client, name: String) -> Self {
        Self {
            client,
            lock: LockOptions::new(name),
            wait: Duration::ZERO,
            owner: None,
            notice: None,
            is_reentrant: false,
            repeats: false,
            kind: PhantomData,
        }
    }
}

impl<K> LockRequest<K> {
    pub(super) fn into_kind<L>(self) -> LockRequest<L> {
        let Self { client, lock, wait, owner, notice, is_reentrant, repeats, kind: _ } = self;
        LockRequest { client, lock, wait, owner, notice, is_reentrant, repeats, kind: PhantomData }
    }

    /// Sets how long the lease lasts without renewal. Default: 10 s.
    ///
    /// The TTL must be between 10 ms and the proxy's `limits.max_ttl` (5 minutes by default).
    ///
    /// The lease is renewed in the background. The TTL determines how soon a crashed holder's lock
    /// becomes free, and how long an outage the lease can survive.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lock.ttl = ttl;
        self
    }

    /// Sets how long to wait if another caller holds the lock. `Duration::MAX` waits forever.
    /// Default: zero, which fails at once if the lock is held.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets the maximum time to hold the lock, after which the lease is lost. Must be at least 10
    /// ms. Default: unlimited.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.lock.max_hold = Some(max_hold);
        self
    }

    /// Allows the lock to be acquired without a fencing token if no token can be issued. By
    /// default, the acquire fails in that case.
    ///
    /// A holder without a token never fences its predecessor, so do not mix such requests with
    /// fenced ones on the same lock.
    pub fn best_effort_token(mut self) -> Self {
        self.lock.best_effort_token = true;
        self
    }

    /// Sets the owner label, which identifies the holder to other callers: at most 128 bytes
    /// without control characters or `;`. Default: the client's label.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// Revokes the current holder's lease and waits for the lock. The holder is notified of the
    /// loss and has the rest of its lease to stop. Callers that were already waiting go first, and
    /// are not revoked.
    ///
    /// Requires a [`wait`](Self::wait) and the `force` permission.
    pub fn take_over(mut self) -> Self {
        self.lock.takes_over = true;
        self
    }

    /// Sets the reason for taking the lock, shown to anyone who looks up its holder: at most 256
    /// bytes without control characters. Default: none.
    pub fn reason(mut self, reason: impl Into<String>) -> Self {
        self.lock.reason = reason.into();
        self
    }

    /// Declares a lease that the caller already holds while it waits for this lock, so that the
    /// proxy can detect deadlocks.
    ///
    /// Pass the held lease's [`Lease::lock_id`]. Can be called for up to 64 leases.
    ///
    /// If the holder of this lock waits, directly or indirectly, for a declared lease, the newest
    /// waiter in the cycle gets [`AcquireError::Deadlock`] within about a second and must release
    /// its locks.
    pub fn while_holding(mut self, lock_id: impl Into<String>) -> Self {
        self.lock.while_holding.push(lock_id.into());
        self
    }

    /// Sets how much advance warning the holder gets before an unrenewed lease expires.
    ///
    /// [`Lease::lost`] resolves this long before the expiry, so that the holder can stop its work.
    ///
    /// Capped at half of the TTL and half of [`max_hold`](Self::max_hold). Default: a twentieth of
    /// the TTL, at most 500 ms.
    pub fn notice(mut self, notice: Duration) -> Self {
        self.notice = Some(notice);
        self
    }

    /// Treats the lock as a semaphore with 1 to 1,000 slots and acquires any free slot. Default: 1,
    /// a plain lock.
    ///
    /// If callers request different numbers, the largest one limits the number of holders.
    /// [`Lease::slot`] returns the acquired slot. Fencing tokens increase per slot, so they can
    /// only protect a separate resource for each slot.
    pub fn slots(mut self, slots: u32) -> Self {
        self.lock.slots = slots;
        self
    }

    /// Requests a shared (read) lock, which can have many holders but excludes exclusive (write)
    /// holders.
    ///
    /// There is no upgrade: a shared holder must release before it requests the exclusive lock, or
    /// it waits for itself. [`Lease::downgrade`] downgrades an exclusive lock.
    pub fn shared(mut self) -> Self {
        self.lock.is_shared = true;
        self
    }

    /// Adds another name to lock. All names are acquired together or not at all, as one lease with
    /// one fencing token.
    ///
    /// A request can have up to 64 names, with at most 16 KiB in total. Callers that list the same
    /// names in a different order do not deadlock.
    pub fn and(mut self, name: impl Into<String>) -> Self {
        self.lock.more_names.push(name.into());
        self
    }

    /// Treats the lock name as a hierarchical path, and also locks all names below it. For example,
    /// a subtree lock on `//warehouse/eu` covers `//warehouse/eu/berlin`.
    ///
    /// Only names that start with `//` are paths.
    pub fn subtree(mut self) -> Self {
        self.lock.is_subtree = true;
        self
    }

    /// Prevents other callers from acquiring the lock for `period`, even if it is released earlier.
    ///
    /// The period starts when the lock is granted, so callers that [`wait`](Self::wait) start one
    /// period apart. Use it to run a job at most once per period on machines whose clocks differ.
    /// By default, a released lock is free immediately.
    ///
    /// Failed work ends the period, so that others can retry it. In [`Client::with_lock`] and
    /// [`Client::lead`], the work reports a failure with `Err`. Otherwise, call
    /// [`Lease::release_at_once`].
    ///
    /// The period can be up to the proxy's `limits.max_hold` (35 days by default), and `None` sets
    /// no period. Requires an exclusive lock on one name, without [`subtree`](Self::subtree).
    ///
    /// ```compile_fail,E0277
    /// # async fn example(client: redlock_client::Client, day: std::time::Duration) {
    /// // A `bool` does not say whether the period counts.
    /// client.with_lock(client.lock("report").at_most_every(day), async |_| false).await;
    /// # }
    /// ```
    pub fn at_most_every(mut self, period: impl Into<Option<Duration>>) -> LockRequest<Periodic> {
        self.lock.min_hold = period.into();
        self.into_kind()
    }

    /// Reuses the existing lease if this client, or a clone of it, already holds the same names.
    /// The request's other options are then ignored.
    ///
    /// A shared lease is reused only for shared requests, and a semaphore lease only for requests
    /// with at least as many [`slots`](Self::slots). A lease without a fencing token is reused
    /// only with [`best_effort_token`](Self::best_effort_token). Any other request is an ordinary
    /// acquire.
    ///
    /// The new guard has the same fencing token and TTL, and the lock is released when the last
    /// guard is dropped. Tasks that share a client and must exclude each other must not use this
    /// option.
    pub fn reentrant(mut self) -> Self {
        self.is_reentrant = true;
        self
    }

    /// Makes [`Client::lead`] rejoin the leader election after the leader's work has completed,
    /// instead of returning.
    pub fn repeat(mut self) -> Self {
        self.repeats = true;
        self
    }

    /// Acquires the lock like [`acquire`](Self::acquire), but returns `None` if another caller
    /// holds it. An unreachable service is still an error.
    pub async fn try_acquire(self) -> Result<Option<Lease>, AcquireError> {
        match self.acquire().await {
            Err(AcquireError::Contended(_)) => Ok(None),
            acquired => acquired.map(Some),
        }
    }

    /// Acquires the lock.
    ///
    /// If the connection breaks, or the proxy lacks a quorum or is overloaded, the client retries
    /// for up to [`patience`](crate::ClientBuilder::patience) beyond the wait. A retry is never
    /// blocked by the client's own earlier attempt.
    ///
    /// Dropping the future cancels the request. If the lock is granted anyway, the client releases
    /// it.
    pub async fn acquire(self) -> Result<Lease, AcquireError> {
        self.client.clone().acquire(self.into_kind()).await
    }

    pub(super) fn validate(&self) -> Result<(), AcquireError> {
        let lock = &self.lock;
        if lock.ttl < MIN_TTL || lock.max_hold.is_some_and(|max_hold| max_hold < MIN_TTL) {
            return Err(AcquireError::Invalid(format!(
                "ttl and max_hold must be at least {MIN_TTL:?}"
            )));
        }

        let is_plain = !lock.is_shared && !lock.is_subtree && lock.more_names.is_empty();
        if lock.min_hold.is_some() && !is_plain {
            // The proxy would grant the lock and reject only the release, leaving it held.
            let message = "`at_most_every` requires an exclusive lock on one name; do not combine \
                it with `shared`, `and` or `subtree`";
            return Err(AcquireError::Invalid(message.to_owned()));
        }

        if lock.takes_over {
            take_over::check(is_plain && lock.slots <= 1, self.wait)
                .map_err(|problem| AcquireError::Invalid(format!("take_over: {problem}")))?;
        }
        Ok(())
    }

    pub(super) fn to_options(&self, now: Instant, default_owner: &str) -> AcquireOptions {
        let ttl = self.lock.ttl;
        let notice = self.notice.unwrap_or_else(|| (ttl / 20).min(Duration::from_millis(500)));
        let max_notice = ttl.min(self.lock.max_hold.unwrap_or(Duration::MAX)) / 2;

        // The first TTL covers the minimum hold, plus clock drift, even if this process dies.
        let first_ttl = match self.lock.min_hold {
            Some(period) => ttl.max(period.saturating_add(period / 100 + CLOCK_CORRECTION_MARGIN)),
            None => ttl,
        };

        AcquireOptions {
            lock: self.lock.clone(),
            first_ttl,
            wait_deadline: now.checked_add(self.wait),
            owner: self.owner.clone().unwrap_or_else(|| default_owner.to_owned()),
            notice: notice.min(max_notice),
        }
    }
}
