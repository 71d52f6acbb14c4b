//! What is asked for.

use std::time::Duration;

use tokio::time::Instant;

use super::command::Wish;
use super::lease::Lease;
use super::outcome::AcquireError;
use super::{Client, DEFAULT_TTL};

/// What clocks of nodes may be corrected by.
const CLOCKS: Duration = Duration::from_millis(20);

/// A lock to take: made by [`Client::lock`], taken by [`LockRequest::acquire`] or [`Client::with_lock`].
#[derive(Clone, Debug)]
#[must_use = "nothing is locked until `acquire` is awaited"]
pub struct LockRequest {
    pub(super) client: Client,
    pub(super) name: String,
    pub(super) more_names: Vec<String>,
    pub(super) is_subtree: bool,
    pub(super) ttl: Duration,
    pub(super) wait: Duration,
    pub(super) max_hold: Option<Duration>,
    pub(super) best_effort_token: bool,
    pub(super) owner: Option<String>,
    pub(super) notice: Option<Duration>,
    pub(super) is_reentrant: bool,
    pub(super) keep: Option<Duration>,
    pub(super) slots: u32,
    pub(super) is_shared: bool,
    pub(super) reason: String,
    pub(super) takes_over: bool,
    pub(super) while_holding: Vec<String>,
}

impl LockRequest {
    pub(super) fn new(client: Client, name: String) -> Self {
        Self {
            client,
            name,
            more_names: Vec::new(),
            is_subtree: false,
            ttl: DEFAULT_TTL,
            wait: Duration::ZERO,
            max_hold: None,
            best_effort_token: false,
            owner: None,
            notice: None,
            is_reentrant: false,
            keep: None,
            slots: 1,
            is_shared: false,
            reason: String::new(),
            takes_over: false,
            while_holding: Vec::new(),
        }
    }

    /// How long the lease lasts without a renewal: 10 ms to the proxy's `limits.max_ttl` (5 minutes unless configured).
    /// Default: 10 s. It is renewed in the background: the TTL says how soon the lock of a program that died is free, and how
    /// long an outage a lease survives.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// How long to wait in line if another caller holds the lock. Default: 0, try once. `Duration::MAX`: for ever.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// For how long the lock is held at most, 10 ms or more: then it is lost. Default: for as long as it is wanted.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.max_hold = Some(max_hold);
        self
    }

    /// Takes the lock also if no fencing token can be had. Default: without a token there is no grant.
    pub fn best_effort_token(mut self) -> Self {
        self.best_effort_token = true;
        self
    }

    /// Public label of the holder, for callers that find the lock taken: at most 128 bytes without control characters and `;`.
    /// Default: that of the client.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// The newest wins: whoever has the lock is told that it is lost, and has the rest of its lease to stop. Needs a [`wait`](Self::wait), and the right `force`.
    pub fn take_over(mut self) -> Self {
        self.takes_over = true;
        self
    }

    /// Why the lock is wanted, for everyone who asks who has it: at most 256 bytes without control characters. Default: none.
    pub fn reason(mut self, reason: impl Into<String>) -> Self {
        self.reason = reason.into();
        self
    }

    /// What its caller has while it waits for this lock, by its lock id ([`Lease::lock_id`]); may be said several times, for 64 leases at most. If the
    /// holder of this lock waits for one of these, maybe over others, nobody could ever go on: then the one who came last gets
    /// [`AcquireError::Deadlock`] within about a second, and gives back what it has. Proxies of version 0.1 ignore it.
    pub fn while_holding(mut self, lock_id: impl Into<String>) -> Self {
        self.while_holding.push(lock_id.into());
        self
    }

    /// How long before its validity ends a lease that could not be renewed is given up ([`Lease::lost`]): the time that its
    /// holder has to stop. At most half of the TTL counts, and of the longest hold. Default: a twentieth of the TTL, 500 ms at most.
    pub fn notice(mut self, notice: Duration) -> Self {
        self.notice = Some(notice);
        self
    }

    /// Any of so many slots will do, 1 to 1,000: so many callers hold the name at a time, and never more than the greatest number among their
    /// requests. [`Lease::slot`] says which one it is. Tokens rise for each slot: guard a resource for each, or none. Default: 1, a plain lock.
    ///
    /// Proxies of version 0.1 know of the first slot only.
    pub fn slots(mut self, slots: u32) -> Self {
        self.slots = slots;
        self
    }

    /// Shares the lock with others who ask for the same; no caller has it alone meanwhile. For those who read what others write under the lock alone.
    ///
    /// A program that has it already, and asks for it alone, waits for itself: it gives it back first. [`Lease::let_others_in`] goes the other way.
    /// Proxies of version 0.1 refuse such a request.
    pub fn shared(mut self) -> Self {
        self.is_shared = true;
        self
    }

    /// Takes this name too: all that were named or none, as one lease with one token. At most 64 with at most 16 KiB. Callers who name the same locks in
    /// another order do not wait for each other for ever.
    ///
    /// Proxies of version 0.1 refuse such a request, if it is not for [`LockRequest::shared`] locks.
    pub fn and(mut self, name: impl Into<String>) -> Self {
        self.more_names.push(name.into());
        self
    }

    /// With everything below: `//warehouse/eu` and all of `//warehouse/eu/..`. Names that begin with `//` stand in such a tree.
    ///
    /// Proxies of version 0.1 refuse such a request, and lock below all the same: use it when all proxies know it.
    pub fn subtree(mut self) -> Self {
        self.is_subtree = true;
        self
    }

    /// For work that is to be done once in a while, on machines whose clocks differ: no other caller gets the lock for so long after it was asked
    /// for, however soon it is given back. [`Lease::release_at_once`] lets others try after a failure. The lease lasts a little longer than that from
    /// the beginning, so it is at most the proxy's `limits.max_ttl` less a hundredth. Default: the lock is free when it is given back.
    ///
    /// Proxies of version 0.1 refuse such a request.
    pub fn at_most_every(mut self, period: Duration) -> Self {
        self.keep = Some(period);
        self
    }

    /// If this client (or a clone of it) holds the lock already, joins that lease: same token, same TTL, released when the
    /// last of its guards is gone. What else this request says does not count then. So tasks that shall exclude each other
    /// must not ask for this with the same client.
    pub fn reentrant(mut self) -> Self {
        self.is_reentrant = true;
        self
    }

    /// Takes the lock. A broken connection is made up for by other proxies: a retry is safe, and never finds this client's
    /// own first try.
    ///
    /// Dropping the future gives the request up: a lock that is granted all the same is released.
    pub async fn acquire(self) -> Result<Lease, AcquireError> {
        self.client.clone().acquire(self).await
    }

    /// Who joins a lease that is there asks for the same.
    pub(super) fn asked_for(&self) -> String {
        // No name has a line break.
        let more = self.more_names.iter().map(|name| format!("\n{name}"));
        let tree = if self.is_subtree { "\n" } else { "" };
        format!("{}{}{tree}", self.name, more.collect::<String>())
    }

    pub(super) fn to_wish(&self, now: Instant, default_owner: &str) -> Wish {
        let ttl = self.ttl;
        let notice = self.notice.unwrap_or_else(|| (ttl / 20).min(Duration::from_millis(500)));
        Wish {
            name: self.name.clone(),
            more_names: self.more_names.clone(),
            is_subtree: self.is_subtree,
            ttl,
            // Also if this program dies: clocks may run apart meanwhile.
            first_ttl: self.keep.map_or(ttl, |keep| ttl.max(keep + keep / 100 + CLOCKS)),
            wait_ends: now.checked_add(self.wait),
            max_hold: self.max_hold,
            best_effort_token: self.best_effort_token,
            owner: self.owner.clone().unwrap_or_else(|| default_owner.to_owned()),
            notice: notice.min(ttl.min(self.max_hold.unwrap_or(Duration::MAX)) / 2),
            keep: self.keep,
            slots: self.slots,
            is_shared: self.is_shared,
            reason: self.reason.clone(),
            takes_over: self.takes_over,
            while_holding: self.while_holding.clone(),
        }
    }
}
