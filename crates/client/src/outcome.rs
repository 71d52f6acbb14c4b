//! How an acquire, a lease and a release can end, and the secret that stands for a lease.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redlock_proto as proto;
use redlock_proto::duration;

/// What any proxy needs to check, adopt or release a lease. A secret, which `Debug` does not show: its owner can release
/// the lock.
#[derive(Clone, PartialEq, Eq)]
pub struct LockId(Arc<str>);

impl LockId {
    pub(super) fn new(text: &str) -> Self {
        Self(text.into())
    }

    /// The secret.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for LockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LockId(..)")
    }
}

/// Why a lease is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossReason {
    /// A quorum of the nodes does not hold it any more.
    NotHeld,
    /// It could not be renewed in time, by this client's own clock: no proxy could be reached, or too few nodes.
    NotRenewed,
    /// Its `max_hold` is over.
    MaxHold,
    /// The proxies refuse it.
    Refused,
    /// An operator has taken it away.
    Revoked,
    /// The client was shut down.
    Closed,
}

/// The end of a lease that was not released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lost {
    /// Why.
    pub reason: LossReason,
    /// The same for people.
    pub detail: String,
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the lease is lost: {}", self.detail)
    }
}

impl std::error::Error for Lost {}

/// What a release did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// A quorum of the nodes held the lease and deleted it. Also where that had to be asked for again, because a proxy or a node
    /// went away meanwhile, if nothing was left then of a lease that was valid when it was given back, or if that has ended before a proxy heard of it.
    Freed,
    /// It had ended before: another caller may have had the lock at the same time.
    NotHeld,
    /// Another guard of the same lease still holds it (see [`super::LockRequest::reentrant`]).
    Shared,
}

/// A release that could not be proven: the lock becomes free with its TTL at the latest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseError(pub(super) String);

impl fmt::Display for ReleaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the release could not be proven, the lock becomes free with its TTL: {}", self.0)
    }
}

impl std::error::Error for ReleaseError {}

/// Another caller holds the lock, and the wait is over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contended {
    /// The public label of the holder, as far as one is known.
    pub owner: Option<String>,
    /// When the lock may be free at the earliest if its holder does nothing.
    pub retry_after: Duration,
    /// How many stand in line at the proxy that was asked.
    pub place_in_line: u32,
    /// How long a waiter in that place may have to wait, if that can be told.
    pub expected_wait: Option<Duration>,
}

impl From<proto::Contended> for Contended {
    fn from(contended: proto::Contended) -> Self {
        Self {
            owner: Some(contended.owner).filter(|owner| !owner.is_empty()),
            retry_after: duration(contended.retry_after),
            place_in_line: contended.place_in_line,
            expected_wait: contended.expected_wait.map(|wait| duration(Some(wait))),
        }
    }
}

/// Why a lock was not taken. Nothing is held, except that a lock whose answer was lost with its proxy stays taken until its
/// TTL at most.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AcquireError {
    /// Another caller has it.
    Contended(Contended),
    /// The request is wrong: the same one will be refused again.
    Invalid(String),
    /// No proxy, too few nodes, or no fencing token, until the wait was over. Trying again may help.
    Unavailable {
        /// What each node said, or what became of the connection.
        message: String,
        /// When to try again, if that was said.
        retry_after: Option<Duration>,
    },
    /// The proxy has too much to do. Trying again later may help.
    Busy {
        /// Which bound was met.
        message: String,
        /// When to try again, if that was said.
        retry_after: Option<Duration>,
    },
    /// Not by this client: the proxies' access file gives it no right to the lock, or does not know it. Says which right is missing.
    NotAllowed(String),
    /// Callers wait for each other, and this one came last ([`crate::LockRequest::while_holding`]): it gives back what it has, and begins anew. Says who
    /// waits for what.
    Deadlock(String),
    /// The client was shut down.
    Closed,
    /// The proxy refused for another reason.
    Failed {
        /// A status code of gRPC.
        code: u32,
        /// What the proxy said.
        message: String,
    },
}

impl AcquireError {
    pub(super) fn unavailable(message: String, retry_after: Option<Duration>) -> Self {
        Self::Unavailable { message, retry_after }
    }
}

impl fmt::Display for AcquireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Contended(contended) => {
                let owner = contended.owner.as_deref().unwrap_or("a caller without a label");
                write!(f, "contended: {owner} holds the lock")
            }
            Self::Invalid(message) => write!(f, "INVALID_ARGUMENT: {message}"),
            Self::Unavailable { message, .. } => write!(f, "UNAVAILABLE: {message}"),
            Self::Busy { message, .. } => write!(f, "RESOURCE_EXHAUSTED: {message}"),
            Self::NotAllowed(message) => write!(f, "not allowed: {message}"),
            Self::Deadlock(message) => write!(f, "ABORTED: {message}"),
            Self::Closed => write!(f, "the client was shut down"),
            Self::Failed { code, message } => write!(f, "the proxy answered with code {code}: {message}"),
        }
    }
}

impl std::error::Error for AcquireError {}

/// Why work under a lock was not done to its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WithLockError {
    /// It was not begun.
    Acquire(AcquireError),
    /// It was cancelled, before another caller could have the lock.
    Lost(Lost),
}

impl fmt::Display for WithLockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Acquire(error) => error.fmt(f),
            Self::Lost(lost) => lost.fmt(f),
        }
    }
}

impl std::error::Error for WithLockError {}
