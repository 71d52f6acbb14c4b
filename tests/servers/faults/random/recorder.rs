//! Records the history of a run on real servers, and hosts the fenced register that clients write
//! to.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

use redlockd_engine::fencing::Token;

use super::lease_history::{
    Claim, EndKind, Exchange, LeaseEnd, LeaseHistory, Observation, Operation,
};
use crate::oracle::history::{
    Call, ExtraKey, Fault, HeldInterval, History, Lease, LeaseId, RunTime, SlotGrant,
    StaleLockIdUse, SubtreeGrant, ValidityPromise, Write,
};
use crate::oracle::resource::FencedRegisters;
use crate::support::recorder::Recorder;

/// A cloneable handle through which clients and the fault injector record a run's history.
pub type HistoryRecorder = Recorder<RecorderState>;

pub struct RecorderState {
    pub history: History,
    pub leases: LeaseHistory,
    /// The time of the first confirmed release or revocation of each lease.
    pub first_ends: BTreeMap<LeaseId, RunTime>,
    register: FencedRegisters,
    /// The numbers of grants and refusals for each lock type.
    pub kinds: BTreeMap<&'static str, LockTypeCounts>,
    /// The counts of other client events, for the report.
    pub counts: BTreeMap<String, usize>,
    /// The number of completed faults of each type.
    pub faults: BTreeMap<String, usize>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct LockTypeCounts {
    pub grants: usize,
    /// The number of requests refused because another client held the lock.
    pub refusals: usize,
}

impl fmt::Display for LockTypeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} granted, {} refused", self.grants, self.refusals)
    }
}

impl HistoryRecorder {
    pub fn new() -> Self {
        Self::starting_now(RecorderState {
            history: History::verbose(),
            leases: LeaseHistory::default(),
            first_ends: BTreeMap::new(),
            register: FencedRegisters::default(),
            kinds: BTreeMap::new(),
            counts: BTreeMap::new(),
            faults: BTreeMap::new(),
        })
    }

    pub fn note(&self, what: fmt::Arguments<'_>) {
        self.state().history.note(self.now(), what);
    }

    pub fn count(&self, what: &str) {
        *self.state().counts.entry(what.to_owned()).or_default() += 1;
    }

    pub fn count_fault(&self, kind: &str) {
        *self.state().faults.entry(kind.to_owned()).or_default() += 1;
    }

    pub fn kind(&self, kind: &'static str, count: impl FnOnce(&mut LockTypeCounts)) {
        count(self.state().kinds.entry(kind).or_default());
    }

    pub fn loss(&self, how: &'static str) {
        *self.state().history.losses.entry(how).or_default() += 1;
    }

    pub fn call(&self, call: Call) {
        self.state().history.calls.push(call);
    }

    pub fn lease(&self, lease: Lease) -> LeaseId {
        let mut state = self.state();
        let id = state.history.leases.len();
        state.history.note(self.now(), format_args!("lease {id}: {lease:?}"));
        state.history.leases.push(lease);
        id
    }

    /// Records that a lease is a subtree lock.
    pub fn tree(&self, tree: SubtreeGrant) {
        self.state().history.trees.push(tree);
    }

    /// Records the additional keys of a multi-key lease, each with whether it is shared.
    pub fn extra_keys(&self, lease: LeaseId, others: Vec<(String, bool)>) {
        let others = others.into_iter().map(|(name, shared)| ExtraKey { lease, name, shared });
        self.state().history.extra_keys.extend(others);
    }

    /// Records a downgrade as a new shared lease, and returns the ID of that lease.
    pub fn downgrade(&self, lease: LeaseId, from: Instant, until: Instant) -> LeaseId {
        let held = HeldInterval { from: self.at(from), until: self.at(until) };
        let mut state = self.state();
        let id = state.history.downgrade(lease, held);
        state.history.note(
            self.now(),
            format_args!("lease {lease}: goes on as lease {id}, which others may share: {held:?}"),
        );
        id
    }

    /// Records that a lease holds a semaphore slot.
    pub fn slot(&self, slot: SlotGrant) {
        self.state().history.slots.push(slot);
    }

    /// Changes the time until which the client relies on a lease.
    pub fn until(&self, lease: LeaseId, instant: Instant, why: &str) {
        let until = self.at(instant);
        let mut state = self.state();
        state.history.note(self.now(), format_args!("lease {lease}: until {until:?}, {why}"));
        if let Some(HeldInterval { until: held, .. }) = &mut state.history.leases[lease].held {
            *held = until;
        }
    }

    /// Writes to the register, or reads it if `reads` is set. Returns whether it accepted the
    /// token.
    pub fn write(&self, lease: LeaseId, name: &str, token: u64, reads: bool) -> bool {
        let fencing_token = Token::new(token).expect("a grant has a good token");
        let mut state = self.state();
        let at = self.now();
        let accepted = if reads {
            state.register.read(name, fencing_token)
        } else {
            state.register.write(name, fencing_token)
        };

        state.history.note(
            at,
            format_args!("lease {lease}: write to {name}, or read ({reads}), accepted: {accepted}"),
        );
        state.history.writes.push(Write {
            at,
            name: name.to_owned(),
            lease,
            token,
            reads,
            accepted,
        });
        accepted
    }

    /// Records a reported validity together with the time until which a quorum stores the lease.
    pub fn promise(&self, lease: LeaseId, until: Instant, kept_until: Instant) {
        let until = self.at(until);
        let kept_until = self.at(kept_until);
        self.state().history.promises.push(ValidityPromise { lease, until, kept_until });
    }

    /// Returns the exchange for a request that was sent at `sent` and has just been answered.
    pub fn exchange(&self, proxy: usize, sent: Instant) -> Exchange {
        Exchange { proxy, sent: self.at(sent), answered: self.now() }
    }

    /// Records a definite response about a lease. See [`Observation`] for the arguments.
    pub fn observe(
        &self,
        lease: LeaseId,
        operation: Operation,
        exchange: Exchange,
        held: bool,
        claim: Option<Claim>,
    ) {
        self.note(format_args!(
            "lease {lease}: {operation:?} at proxy {}, held: {held}",
            exchange.proxy + 1
        ));
        self.state().leases.observations.push(Observation {
            lease,
            operation,
            exchange,
            held,
            claim,
        });
    }

    /// Records a confirmed release or revocation.
    pub fn end(&self, lease: LeaseId, kind: EndKind, exchange: Exchange) {
        self.note(format_args!("lease {lease}: ended by {kind:?} at proxy {}", exchange.proxy + 1));
        let mut state = self.state();
        state.first_ends.entry(lease).or_insert(exchange.answered);
        state.leases.ends.push(LeaseEnd { lease, kind, exchange });
    }

    /// Records the lock ID that an adoption gave to a lease.
    pub fn add_lock_id(&self, lease: LeaseId, lock_id: &str) {
        self.state()
            .leases
            .leases
            .get_mut(&lease)
            .expect("a granted lease")
            .lock_ids
            .push(lock_id.to_owned());
    }

    pub fn stale_id_use(&self, lease: LeaseId, what: &str, worked: bool) {
        let at = self.now();
        self.note(format_args!("lease {lease}: {what} by a dead lock id, worked: {worked}"));
        self.state().history.stale_id_uses.push(StaleLockIdUse {
            at,
            lease,
            what: what.to_owned(),
            worked,
        });
    }

    pub fn fault(&self, fault: Fault) {
        self.note(format_args!("{}: {} since {:?} is over", fault.to, fault.what, fault.from));
        self.state().history.faults.push(fault);
    }
}
