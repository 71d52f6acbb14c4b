//! Result and error types for acquiring, holding and releasing a lease, and the [`LockId`] type.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redlock_proto as proto;
use redlock_proto::duration;

use crate::error_text::with_option_names;

/// Opaque, secret ID of a lease.
///
/// With it, any proxy can check or release the lease, or move it to another session.
///
/// Keep it secret: anyone who has it can release the lock. The `Debug` output omits it.
#[derive(Clone, PartialEq, Eq)]
pub struct LockId(Arc<str>);

impl LockId {
    pub(super) fn new(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the ID as a string. Do not log it.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for LockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LockId(..)")
    }
}

/// Reason why a lease was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossReason {
    /// A quorum of nodes no longer holds the lease.
    NotHeld,
    /// The lease was not renewed in time according to the local clock, because no proxy or too few
    /// nodes were reachable.
    NotRenewed,
    /// The lease reached the maximum hold time that was set with
    /// [`max_hold`](crate::LockRequest::max_hold).
    MaxHold,
    /// A proxy refused to renew the lease or to move it to a new session, for example because the
    /// client lost its permission.
    Refused,
    /// An operator revoked the lease.
    Revoked,
    /// The client was shut down.
    Closed,
    /// The lease was [detached](crate::Lease::detach), so another process is responsible for it.
    Detached,
}

/// Error indicating that a lease was lost before it was released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lost {
    /// Machine-readable reason for the loss.
    pub reason: LossReason,
    /// Human-readable reason for the loss.
    pub detail: String,
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the lease is lost: {}", self.detail)
    }
}

impl std::error::Error for Lost {}

/// Outcome of a successful release call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// A quorum of nodes held the lease and deleted it.
    ///
    /// Also returned if the lease was valid when the release began, but was gone when a proxy
    /// processed the release. In that case, either an earlier release attempt deleted the lease, or
    /// it expired in the meantime.
    Freed,
    /// The lease had already ended. Another caller might have held the lock during the protected
    /// work.
    NotHeld,
    /// The lock was not released, because a [reentrant](super::LockRequest::reentrant) acquire in
    /// this client still holds the same lease.
    Shared,
}

/// Error indicating that a release could not be confirmed. The lock becomes free when its TTL
/// expires, at the latest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseError(pub(super) String);

impl fmt::Display for ReleaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "could not confirm the release; the lock becomes free when its TTL or hold expires: {}",
            self.0
        )
    }
}

impl std::error::Error for ReleaseError {}

/// Details of a failed attempt to acquire a lock that another caller holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contended {
    /// Owner label of the holder, if known.
    pub owner: Option<String>,
    /// Suggested delay before retrying, usually the remaining TTL of the holder's lease.
    pub retry_after: Duration,
    /// Number of waiters ahead of this caller in the proxy's wait queue.
    pub place_in_line: u32,
    /// Estimated time until this caller would get the lock, if the proxy has an estimate.
    pub expected_wait: Option<Duration>,
}

impl From<proto::Contended> for Contended {
    fn from(contended: proto::Contended) -> Self {
        Self {
            owner: if contended.owner.is_empty() { None } else { Some(contended.owner) },
            retry_after: duration(contended.retry_after),
            place_in_line: contended.place_in_line,
            expected_wait: contended.expected_wait.map(|wait| duration(Some(wait))),
        }
    }
}

/// Error returned when a lock could not be acquired.
///
/// The caller holds no lease. If a proxy acquired the lock but failed before responding, the lock
/// stays unavailable until its TTL expires, at the latest.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AcquireError {
    /// Another caller holds the lock.
    Contended(Contended),
    /// The request is invalid and will fail again if retried.
    Invalid(String),
    /// The request timed out because no proxy or too few nodes responded, or no fencing token could
    /// be issued. A retry may succeed.
    Unavailable {
        /// Description of the failure: either each Redis node's reply, or the error from connecting
        /// to the proxy.
        message: String,
        /// Delay before retrying, if the proxy suggested one.
        retry_after: Option<Duration>,
    },
    /// The proxy or this client has reached a capacity limit. A later retry may succeed.
    Busy {
        /// Error message that names the limit.
        message: String,
        /// Delay before retrying, if the proxy suggested one.
        retry_after: Option<Duration>,
    },
    /// The client is not authenticated, or the proxy's access control rules do not allow it to
    /// acquire this lock. The message names the missing permission.
    NotAllowed(String),
    /// The request was aborted to break a deadlock. Release the locks you hold and start over.
    ///
    /// The proxy aborts the newest waiter in the cycle, and the message describes the cycle. See
    /// [`LockRequest::while_holding`](crate::LockRequest::while_holding).
    Deadlock(String),
    /// The client was shut down.
    Closed,
    /// The proxy returned any other error.
    Failed {
        /// Numeric gRPC status code.
        code: u32,
        /// Error message from the proxy.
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
            Self::Unavailable { message, .. } => {
                write!(f, "UNAVAILABLE: {}", with_option_names(message))
            }
            Self::Busy { message, .. } => write!(f, "RESOURCE_EXHAUSTED: {message}"),
            Self::NotAllowed(message) => write!(f, "not allowed: {message}"),
            Self::Deadlock(message) => write!(f, "ABORTED: {message}"),
            Self::Closed => write!(f, "the client was shut down"),
            Self::Failed { code, message } => {
                write!(f, "the proxy returned gRPC status {code}: {message}")
            }
        }
    }
}

impl std::error::Error for AcquireError {}

/// Error returned by [`Lease::detach`](crate::Lease::detach).
#[derive(Debug)]
#[non_exhaustive]
pub enum DetachError {
    /// The lease was lost before it could be detached.
    Lost(Lost),
    /// The lock was acquired with `at_most_every`, so its lease cannot be detached.
    ///
    /// Another process could not enforce that minimum period. The lease is returned and is still
    /// held.
    MinimumHold(crate::Lease),
    /// The lease is shared with a [reentrant](crate::LockRequest::reentrant) acquire. The lease is
    /// returned and is still held.
    Reentered(crate::Lease),
}

impl fmt::Display for DetachError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(lost) => lost.fmt(f),
            Self::MinimumHold(_) => f.write_str("a lease with `at_most_every` cannot be detached"),
            Self::Reentered(_) => f.write_str(
                "a reentrant acquire also holds this lease; drop its guard before detaching",
            ),
        }
    }
}

impl std::error::Error for DetachError {}

/// Error returned by [`Client::with_lock`](crate::Client::with_lock) when the work did not run to
/// completion under the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WithLockError {
    /// The lock could not be acquired, so the work never started.
    Acquire(AcquireError),
    /// The lease was lost. Either the work was cancelled, or it completed and the release found
    /// that the lease had ended.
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
