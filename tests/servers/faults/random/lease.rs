//! The state of a lease at the client that holds it.

use std::time::Instant;

use redlockd::proto;
use redlockd::proto::granted::Fencing;

use super::lease_history::{Claim, LeaseInfo};
use super::recorder::HistoryRecorder;
use super::requests::{extra_keys, is_shared, kind_of, migrates, protected, slot_name};
use super::sessions::Session;
use crate::oracle::history::{self, HeldInterval, LeaseId, SlotGrant, SubtreeGrant};
use crate::support::std_duration;

pub struct Lease {
    record: HistoryRecorder,
    /// The ID in the oracle's history, where a downgrade starts a new lease.
    pub id: LeaseId,
    /// The ID of the grant, which identifies the lease in the lease history.
    pub first_id: LeaseId,
    pub lock_id: String,
    pub name: String,
    /// The names of the resources that the holder writes or reads.
    pub protected: Vec<String>,
    pub reads: bool,
    pub token: Option<u64>,
    pub valid_until: Instant,
    /// The time from which other clients may hold the lock, regardless of the validity.
    exclusion_ends: Option<Instant>,
    /// The request that produced the lease.
    pub request: proto::AcquireRequest,
    pub session: Option<Session>,
    /// Whether a session owns or owned the lock ID. Unary renewals are then unsafe, because the
    /// session releases the lease without knowing of them.
    pub needs_session: bool,
    /// Whether an adoption was sent and has not been confirmed.
    pub adopting: bool,
    pub adopted: bool,
    /// Whether a release or revocation was sent.
    pub end_requested: bool,
    /// Whether the holder has stopped renewing, after a loss in a session or a failed adoption.
    pub given_up: bool,
}

impl Lease {
    /// Records a grant whose request was sent at `sent`.
    pub fn new(
        record: &HistoryRecorder,
        request: proto::AcquireRequest,
        granted: proto::Granted,
        sent: Instant,
        session: Option<Session>,
    ) -> Self {
        let valid_until = sent + std_duration(granted.served_for) + std_duration(granted.validity);
        let token = match granted.fencing {
            Some(Fencing::FencingToken(token)) => Some(token),
            _ => None,
        };
        let name = slot_name(&request.name, granted.slot);
        let reads = is_shared(&request);

        let held = HeldInterval { from: record.now(), until: record.at(valid_until) };
        let id = record.lease(history::Lease {
            shared: reads,
            name: name.clone(),
            client: request.owner.split('/').next().unwrap_or_default().to_owned(),
            token,
            not_before: record.at(sent),
            granted_by: held.from,
            held: Some(held),
        });

        record.extra_keys(id, extra_keys(&request));
        if request.subtree {
            record.tree(SubtreeGrant { lease: id, top: request.name.clone() });
        }
        if request.slots > 1 {
            record.slot(SlotGrant {
                lease: id,
                semaphore: request.name.clone(),
                slots: request.slots,
            });
        }

        let info = LeaseInfo {
            name: name.clone(),
            kind: kind_of(&request),
            migrates: migrates(&name),
            requested: record.at(sent),
            lock_ids: vec![granted.lock_id.clone()],
        };
        record.state().leases.leases.insert(id, info);

        Self {
            record: record.clone(),
            id,
            first_id: id,
            lock_id: granted.lock_id,
            name,
            protected: protected(&request, granted.slot),
            reads,
            token,
            valid_until,
            exclusion_ends: None,
            request,
            needs_session: session.is_some(),
            session,
            adopting: false,
            adopted: false,
            end_requested: false,
            given_up: false,
        }
    }

    /// Returns the holder's claim, or `None` if a request may have invalidated the lock ID.
    pub fn claim(&self) -> Option<Claim> {
        let claim = Claim {
            valid_until: self.record.at(self.valid_until),
            downgraded: self.id != self.first_id,
            adopted: self.adopted,
        };
        (!self.end_requested && !self.adopting).then_some(claim)
    }

    pub fn set_validity(&mut self, until: Instant, why: &str) {
        self.valid_until = until;
        self.record.until(self.id, self.excludes_until(), why);
    }

    /// Exempts the lease from the exclusion check from now on.
    pub fn end_exclusion(&mut self, why: &str) {
        self.exclusion_ends.get_or_insert_with(Instant::now);
        self.record.until(self.id, self.excludes_until(), why);
    }

    /// Treats the lease as shared from now on. Whether or not a downgrade reaches the nodes, the
    /// lease still excludes writers.
    pub fn start_downgrade(&mut self) {
        let now = Instant::now();
        let until = self.excludes_until();
        self.record.until(self.id, until.min(now), "downgrade requested");
        self.id = self.record.downgrade(self.id, now, until);
        self.reads = true;
    }

    fn excludes_until(&self) -> Instant {
        self.exclusion_ends.map_or(self.valid_until, |end| end.min(self.valid_until))
    }

    /// Returns the names that the lease holds, without the paths below a subtree's root.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(&self.request.more_names)
    }
}
