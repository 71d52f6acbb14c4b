//! The record from which [`lease_checks`](super::lease_checks) judges what proxies reported about
//! each lease.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use super::plan::{FaultAction, Target};
use crate::oracle::history::{LeaseId, RunTime};

/// The leases of a run, the responses about them, and the faults that can excuse a response.
#[derive(Debug, Default)]
pub struct LeaseHistory {
    /// All granted leases. A lease keeps its ID when it is downgraded or adopted.
    pub leases: BTreeMap<LeaseId, LeaseInfo>,
    pub observations: Vec<Observation>,
    pub ends: Vec<LeaseEnd>,
    pub faults: Vec<InjectedFault>,
    pub migrations: Vec<Migration>,
    pub migration_waits: Vec<MigrationWait>,
}

#[derive(Clone, Debug)]
pub struct LeaseInfo {
    pub name: String,
    /// The lock type, as named in [`KINDS`](super::requests::KINDS).
    pub kind: &'static str,
    /// Whether the lease's names migrate between the groups. Others stay in the default group.
    pub migrates: bool,
    /// The time at which the client sent the acquire request.
    pub requested: RunTime,
    /// The lock ID of the grant, followed by that of each adoption.
    pub lock_ids: Vec<String>,
}

/// An operation whose response states whether a lease, or its lock, is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A unary renewal or downgrade.
    Renew,
    /// A renewal or downgrade in a session.
    SessionRenew,
    Adopt,
    Check,
    Get,
    List,
}

impl Operation {
    pub fn label(self) -> &'static str {
        match self {
            Self::Renew => "Renew",
            Self::SessionRenew => "session renewal",
            Self::Adopt => "adoption",
            Self::Check => "Check",
            Self::Get => "Get",
            Self::List => "List",
        }
    }
}

/// The proxy that served a request, and an interval that contains all of its work on the request.
#[derive(Clone, Copy)]
pub struct Exchange {
    pub proxy: usize,
    pub sent: RunTime,
    pub answered: RunTime,
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "at {} from {:.3?} to {:.3?}",
            Target::Proxy(self.proxy),
            self.sent,
            self.answered
        )
    }
}

/// A definite response about a lease. Errors such as `UNAVAILABLE` are not recorded.
#[derive(Clone, Debug)]
pub struct Observation {
    pub lease: LeaseId,
    pub operation: Operation,
    pub exchange: Exchange,
    /// Whether the response reported the lease as held. For `Get` and `List`, whether it reported
    /// any holder of the lock.
    pub held: bool,
    /// The holder's claim. `None` if a release, a revocation or an unconfirmed adoption had been
    /// sent for the lease.
    pub claim: Option<Claim>,
}

/// The state of a lease as its holder knew it just before a response.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// The end of the validity on the holder's clock.
    pub valid_until: RunTime,
    pub downgraded: bool,
    pub adopted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndKind {
    Release,
    MinimumHold,
    Revoke,
    RevokeNow,
}

/// A release or revocation that a proxy confirmed.
#[derive(Clone, Debug)]
pub struct LeaseEnd {
    pub lease: LeaseId,
    pub kind: EndKind,
    pub exchange: Exchange,
}

/// A fault with the times at which it actually began and ended.
#[derive(Clone, Debug)]
pub struct InjectedFault {
    pub action: FaultAction,
    pub targets: Vec<Target>,
    /// The only proxy that the fault affects. `None` means all proxies.
    pub only_proxy: Option<usize>,
    /// The end is `RunTime::MAX` while the fault is active.
    pub during: Range<RunTime>,
}

/// A prefix migration that began while faults were being injected.
#[derive(Clone, Debug)]
pub struct Migration {
    pub to: &'static str,
    pub during: Range<RunTime>,
    /// Whether the prefix reached its destination. An aborted migration leaves it in the source.
    /// `None` if the faults ended first.
    pub completed: Option<bool>,
}

/// A wait, after the last fault, for a migration to end.
#[derive(Clone, Debug)]
pub struct MigrationWait {
    /// A description of the awaited state.
    pub what: String,
    /// The time at which the state was reached. `None` if it never was.
    pub reached: Option<RunTime>,
    pub due: RunTime,
}
