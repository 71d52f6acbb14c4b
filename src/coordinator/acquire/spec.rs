//! What is asked for, and why it may not be had.

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::coordinator::{NoQuorum, NodeWord};
use crate::engine::bundle::Key;
use crate::engine::circles::Circle;
use crate::engine::lease::{LockName, LockValue, Mode, Owner, Ttl};
use crate::engine::line::Full;
use crate::trace::Trace;

pub use crate::coordinator::about::About;

/// What a caller wants; every field is within its bounds.
#[derive(Clone, Debug)]
pub struct AcquireSpec {
    /// What to lock.
    pub name: LockName,
    /// Alone, or with others who share it.
    pub mode: Mode,
    /// It is a semaphore with so many slots, of which any will do; 1: a plain lock.
    pub slots: u32,
    /// For how long.
    pub ttl: Ttl,
    /// How long to wait for it.
    pub wait: Duration,
    /// The public label.
    pub owner: Option<Owner>,
    /// Whether a grant without a token is of no use.
    pub token_required: bool,
    /// The client's request id and its number of the try.
    pub request: Option<(Vec<u8>, u32)>,
    /// The least validity that is of use, in milliseconds.
    pub min_validity_ms: u64,
    /// When the request came.
    pub received: Instant,
    /// When the client stops listening.
    pub deadline: Option<Instant>,
    /// If several locks are wanted: all of them.
    pub bundle: Option<Arc<[Key]>>,
    /// What it says of itself.
    pub about: Arc<About>,
    /// Who follows the call.
    pub trace: Trace,
    /// Whether it has to be had in two groups of nodes.
    pub half: Half,
}

/// While a lock is on its way from one group of nodes to another, to have it takes both (protocol section 12).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Half {
    /// It is in one group.
    #[default]
    Whole,
    /// What is had first, where it was.
    First,
    /// The same value, where it will be.
    Second(LockValue),
}

/// What is asked about a lease, apart from the lease.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// When the request came.
    pub received: Instant,
    /// Its lock is on its way from one group of nodes to another: the other one is asked, too.
    pub is_half: bool,
}

impl From<Instant> for Demand {
    fn from(received: Instant) -> Self {
        Self { received, is_half: false }
    }
}

impl AcquireSpec {
    /// Whether an earlier try of the same request may have it.
    pub(crate) fn is_retry(&self) -> bool {
        self.request.as_ref().is_some_and(|(_, attempt)| *attempt > 1)
    }

    /// What its caller named.
    pub fn names(&self) -> impl Iterator<Item = &LockName> {
        let (one, several) = match &self.bundle {
            Some(keys) => (None, &keys[..]),
            None => (Some(&self.name), &[][..]),
        };
        // What is around them is held otherwise.
        let asked_for = several.iter().filter(|key| key.mode == self.mode && key.name.top().is_none());
        one.into_iter().chain(asked_for.map(|key| &key.name))
    }
}

/// Why a lock was not taken. Nothing of ours stays on the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AcquireFailure {
    /// Another caller has it.
    Contended {
        /// The holder's label.
        owner: Option<Owner>,
        /// When it may be free.
        retry_after: Duration,
        /// A quorum of the nodes has named the same holder: it keeps the lock until it gives it back, or its lease ends.
        settled: bool,
        /// How many share it; 0: one caller has it alone.
        sharers: u32,
        /// Those who wait for it at this proxy.
        line: LineView,
        /// Of several names: which one.
        name: Option<LockName>,
    },
    /// Too many wait already.
    LineFull(Full),
    /// So many want other locks that it could not be served before its deadline.
    Overloaded {
        /// How long it would have waited for its attempt to begin.
        expected: Duration,
    },
    /// Too few nodes replied.
    NoQuorum(NoQuorum),
    /// The fencing counter did not answer.
    NoToken(NodeWord),
    /// The votes or the token came so late that too little was left of the TTL.
    TooLate {
        /// From the start of the try to the last reply.
        elapsed: Duration,
        /// What the lease would have lasted.
        ttl: Ttl,
    },
    /// It waits for others who wait for it, and goes so that they can go on.
    Circle(Arc<Circle>),
    /// The client's deadline passed.
    Deadline,
    /// The proxy is shutting down.
    Draining,
}

/// Those who wait for a lock at this proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LineView {
    /// How many are in line before the caller.
    pub before: usize,
    /// How long it may have to wait, judged by how long the last holders kept it; `None` if no waiter of this line has had it.
    pub expected: Option<Duration>,
}

/// Of the name and the request id.
pub(crate) fn request_hash(spec: &AcquireSpec) -> Option<u128> {
    let (request_id, _) = spec.request.as_ref()?;
    Some(digest([spec.name.as_str().as_bytes(), request_id]))
}

/// Of two parts that are not taken for two others.
pub(crate) fn digest([first, second]: [&[u8]; 2]) -> u128 {
    let digest = Sha256::new().chain_update((first.len() as u64).to_be_bytes()).chain_update(first).chain_update(second);
    digest.finalize().iter().take(16).fold(0_u128, |number, byte| number << 8 | u128::from(*byte))
}
