//! The leases and the wait queue of a `FakeService`.

use std::sync::Arc;
use std::time::Duration;

use redlock_proto::{Holder, proto_duration};
use tokio::time::Instant;

use super::validation::is_path;
use crate::command::{AcquireOptions, AcquireResult, LockOptions, PendingCaller};
use crate::lease_state::LeaseState;
use crate::outcome::{AcquireError, Contended, LockId, LossReason, Lost, Released};
use crate::{Token, clock};

/// The validity of a lease that never needs a renewal.
const UNLIMITED: Duration = Duration::from_hours(10 * 365 * 24);

/// The identity of a request and its lease: the client's number and the ID that the client chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseKey {
    pub(super) client: u64,
    pub(super) id: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Shared,
    Exclusive,
    Subtree,
}

impl Mode {
    /// Returns whether a lock in this mode blocks a lock in mode `below` on a descendant path.
    fn blocks_descendant(self, below: Self) -> bool {
        self == Self::Subtree || (self == Self::Exclusive && below == Self::Subtree)
    }
}

/// The names that a lease locks, and their mode.
#[derive(Debug)]
struct Scope {
    names: Vec<String>,
    mode: Mode,
}

fn is_below(name: &str, top: &str) -> bool {
    is_path(name)
        && is_path(top)
        && name.strip_prefix(top).is_some_and(|rest| rest.starts_with('/'))
}

impl Scope {
    fn new(lock: &LockOptions, slot: u32) -> Self {
        let first = if slot == 0 { lock.name.clone() } else { format!("{}#{slot}", lock.name) };
        let mode = match (lock.is_shared, lock.is_subtree) {
            (true, _) => Mode::Shared,
            (_, true) => Mode::Subtree,
            _ => Mode::Exclusive,
        };
        Self { names: std::iter::once(first).chain(lock.more_names.clone()).collect(), mode }
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        let both_shared = self.mode == Mode::Shared && other.mode == Mode::Shared;
        self.names.iter().any(|ours| {
            other.names.iter().any(|theirs| {
                (ours == theirs && !both_shared)
                    || (is_below(theirs, ours) && self.mode.blocks_descendant(other.mode))
                    || (is_below(ours, theirs) && other.mode.blocks_descendant(self.mode))
            })
        })
    }

    fn holds(&self, name: &str) -> bool {
        // A subtree lock is also a shared holder of each ancestor.
        self.names
            .iter()
            .any(|own| own == name || (self.mode == Mode::Subtree && is_below(own, name)))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Held(LeaseKey),
    /// No client renews the lease, so it expires at this time.
    Unrenewed(Instant),
    /// The client has shut down, but the holder's release still decides about the `at_most_every`
    /// period. The lease expires at this time.
    Undecided(LeaseKey, Instant),
    /// The lease was released, but its `at_most_every` period still keeps the lock unavailable.
    Released,
}

#[derive(Debug)]
struct FakeLease {
    phase: Phase,
    scope: Scope,
    options: AcquireOptions,
    state: Arc<LeaseState>,
    hold_until: Option<Instant>,
}

impl FakeLease {
    fn is_live(&self, now: Instant) -> bool {
        match self.phase {
            Phase::Held(_) => self.state.valid_until() > now,
            Phase::Unrenewed(expiry) | Phase::Undecided(_, expiry) => {
                expiry.min(self.state.valid_until()) > now
            }
            Phase::Released => false,
        }
    }

    fn has_name(&self, name: &str) -> bool {
        self.options.lock.name == name || self.scope.names.iter().any(|own| own == name)
    }

    fn has_key(&self, key: LeaseKey) -> bool {
        matches!(self.phase, Phase::Held(own) | Phase::Undecided(own, _) if own == key)
    }

    fn blocks(&self, wanted: &Scope) -> bool {
        match self.phase {
            Phase::Released => wanted.names.contains(&self.scope.names[0]),
            _ => self.scope.conflicts_with(wanted),
        }
    }

    fn stop_renewing(&mut self) {
        let expiry = clock::now() + self.options.lock.ttl.min(UNLIMITED);
        self.phase = match self.phase {
            Phase::Held(key) if self.hold_until.is_some() => Phase::Undecided(key, expiry),
            _ => Phase::Unrenewed(expiry),
        };
    }
}

#[derive(Debug)]
struct Waiter {
    key: LeaseKey,
    options: AcquireOptions,
    caller: PendingCaller,
}

impl Waiter {
    /// Returns whether the request `later` must queue behind this waiter, even if no holder blocks
    /// it. Otherwise shared requests could starve an exclusive one, and requests for single names
    /// could starve a subtree request.
    fn has_priority_over(&self, later: &LockOptions) -> bool {
        let lock = &self.options.lock;
        (later.is_shared || lock.is_subtree)
            && lock.more_names.is_empty()
            && later.while_holding.is_empty()
            && Scope::new(lock, 0).conflicts_with(&Scope::new(later, 0))
    }
}

#[derive(Debug, Default)]
pub(super) struct LockTable {
    pub(super) is_unavailable: bool,
    pub(super) is_counter_unavailable: bool,
    leases: Vec<FakeLease>,
    /// The requests of all clients, in the order of their arrival.
    waiters: Vec<Waiter>,
    last_token: u64,
}

fn new_state(
    options: &AcquireOptions,
    name: String,
    token: Option<Token>,
    slot: u32,
    lock_id: &str,
) -> Arc<LeaseState> {
    let max_hold_deadline =
        options.lock.max_hold.and_then(|max_hold| clock::now().checked_add(max_hold));
    Arc::new(LeaseState::new(
        name,
        token,
        slot,
        options.notice,
        max_hold_deadline,
        LockId::new(lock_id),
        clock::now() + UNLIMITED,
    ))
}

fn lost(reason: LossReason, detail: &str) -> Lost {
    Lost { reason, detail: detail.to_owned() }
}

impl LockTable {
    pub(super) fn remove_expired(&mut self) {
        let now = clock::now();
        self.leases.retain(|lease| lease.hold_until > Some(now) || lease.is_live(now));
    }

    fn check_available(&self) -> Result<(), AcquireError> {
        if self.is_unavailable {
            return Err(AcquireError::unavailable(
                "the test has made the service unavailable".to_owned(),
                None,
            ));
        }
        Ok(())
    }

    pub(super) fn lose(&mut self, name: &str) {
        for lease in self.leases.extract_if(.., |lease| lease.has_name(name)) {
            lease.state.mark_lost(lost(LossReason::NotHeld, "the test has ended the lease"));
        }
    }

    pub(super) fn holder(&self, name: &str) -> Result<Option<Holder>, AcquireError> {
        self.check_available()?;
        let Some(lease) = self.leases.iter().find(|lease| lease.scope.holds(name)) else {
            return Ok(None);
        };

        let hold_left = lease.hold_until.and_then(|end| end.checked_duration_since(clock::now()));
        Ok(Some(Holder {
            owner: lease.options.owner.clone(),
            reason: lease.options.lock.reason.clone(),
            hold_left: hold_left.map(proto_duration),
            ..Holder::default()
        }))
    }

    pub(super) fn enqueue(
        &mut self,
        key: LeaseKey,
        options: AcquireOptions,
        caller: PendingCaller,
    ) {
        self.waiters.push(Waiter { key, options, caller });
    }

    /// Responds to every request that can be granted or whose wait has ended. Returns whether
    /// `client` still has a waiting request.
    pub(super) fn serve_waiters(&mut self, client: u64) -> bool {
        for waiter in std::mem::take(&mut self.waiters) {
            match self.try_acquire(waiter.key, &waiter.options) {
                Err(_) if waiter.options.wait_deadline.is_none_or(|ends| clock::now() < ends) => {
                    self.waiters.push(waiter)
                }
                // If the caller has gone, its drop guard releases the lease.
                result => drop(waiter.caller.reply.send(result)),
            }
        }
        self.waiters.iter().any(|waiter| waiter.key.client == client)
    }

    /// Returns a lease that keeps `lock` from being granted in `slot`.
    fn blocker(&self, lock: &LockOptions, slot: u32) -> Option<&FakeLease> {
        let wanted = Scope::new(lock, slot);
        self.leases.iter().find(|lease| lease.blocks(&wanted))
    }

    /// Returns the first slot in which `lock` can be granted, or `None` if the request must wait.
    fn free_slot(&self, lock: &LockOptions) -> Option<u32> {
        if self.waiters.iter().any(|waiter| waiter.has_priority_over(lock)) {
            return None;
        }
        (0..lock.slots.max(1)).find(|slot| self.blocker(lock, *slot).is_none())
    }

    fn try_acquire(&mut self, key: LeaseKey, options: &AcquireOptions) -> AcquireResult {
        self.check_available()?;
        let lock = &options.lock;
        let Some(slot) = self.free_slot(lock) else {
            let owner = self
                .blocker(lock, 0)
                .map(|lease| lease.options.owner.clone())
                .filter(|owner| !owner.is_empty());
            return Err(AcquireError::Contended(Contended {
                owner,
                retry_after: lock.ttl,
                ..Contended::default()
            }));
        };

        if self.is_counter_unavailable && !lock.best_effort_token {
            let message = "the test has made the counter server unavailable, so no fencing token \
                could be issued. Use best_effort_token() if a lock without a token is acceptable";
            return Err(AcquireError::unavailable(message.to_owned(), None));
        }

        self.last_token += 1;
        let state = new_state(
            options,
            lock.name.clone(),
            Token::new(self.last_token).filter(|_| !self.is_counter_unavailable),
            slot,
            &format!("fake-{}", self.last_token),
        );
        let hold_until = lock.min_hold.and_then(|period| clock::now().checked_add(period));

        self.leases.push(FakeLease {
            phase: Phase::Held(key),
            scope: Scope::new(lock, slot),
            options: options.clone(),
            state: state.clone(),
            hold_until,
        });
        Ok(state)
    }

    fn held(&mut self, key: LeaseKey) -> Result<&mut FakeLease, ()> {
        self.leases.iter_mut().find(|lease| lease.has_key(key)).ok_or(())
    }

    /// Releases a lease, or cancels its request.
    pub(super) fn release(&mut self, key: LeaseKey, skip_min_hold: bool) -> Released {
        self.waiters.retain(|waiter| waiter.key != key);
        let Ok(lease) = self.held(key) else { return Released::NotHeld };
        lease.phase = Phase::Released;
        if skip_min_hold {
            lease.hold_until = None;
        }
        Released::Freed
    }

    /// Makes an exclusive lease shared, which also ends its `at_most_every` period. Other leases do
    /// not change.
    pub(super) fn downgrade(&mut self, key: LeaseKey) -> Result<(), ()> {
        let lease = self.held(key)?;
        if lease.scope.mode == Mode::Exclusive {
            lease.scope.mode = Mode::Shared;
            lease.hold_until = None;
        }
        Ok(())
    }

    /// Returns whether a client that has shut down can still end an `at_most_every` period.
    pub(super) fn has_undecided_period(&self, client: u64) -> bool {
        self.leases
            .iter()
            .any(|lease| matches!(lease.phase, Phase::Undecided(key, _) if key.client == client))
    }

    pub(super) fn detach(&mut self, key: LeaseKey) -> Result<(), ()> {
        self.held(key)?.stop_renewing();
        Ok(())
    }

    pub(super) fn attach(
        &mut self,
        lock_id: &str,
        key: LeaseKey,
        options: &AcquireOptions,
    ) -> Result<Option<(Arc<LeaseState>, bool)>, AcquireError> {
        self.check_available()?;
        let found = self
            .leases
            .iter_mut()
            .find(|lease| lease.is_live(clock::now()) && lease.state.lock_id().as_str() == lock_id);
        let Some(lease) = found else { return Ok(None) };

        let old = &lease.state;
        old.mark_lost(lost(LossReason::NotHeld, "another client has attached the lease"));

        lease.state = new_state(options, old.name().to_owned(), old.token(), old.slot(), lock_id);
        lease.phase = Phase::Held(key);
        lease.options.lock.ttl = options.lock.ttl;
        Ok(Some((lease.state.clone(), lease.scope.mode == Mode::Shared)))
    }

    /// Ends a client's pending requests and marks its leases as lost. Their locks stay held until
    /// the leases expire.
    pub(super) fn close(&mut self, client: u64) {
        self.waiters.retain(|waiter| waiter.key.client != client);

        for lease in &mut self.leases {
            if let Phase::Held(key) = lease.phase
                && key.client == client
            {
                lease.state.mark_lost(lost(LossReason::Closed, "the client was shut down"));
                lease.stop_renewing();
            }
        }
    }
}
