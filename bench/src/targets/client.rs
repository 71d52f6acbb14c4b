//! The lock client interface that every benchmark target implements.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use redlockd::client::address::reason;
use redlockd_cluster::coordinator::lock_id::LockId;
use tokio::time::Instant;
use tonic::{Code, Status};

/// The expiry and fencing token of a lease, as seen by the client that holds it.
#[derive(Clone, Copy, Debug)]
pub struct ObservedLease {
    /// The time at which the client must consider the lease expired.
    pub expires_at: Instant,
    /// The fencing token, or `None` if the target does not issue tokens.
    pub token: Option<u64>,
}

/// The TTL and wait timeout that a benchmark client uses for each acquire.
#[derive(Clone, Copy, Debug)]
pub struct LockOptions {
    /// The lock's time to live, in whole milliseconds.
    pub ttl: Duration,
    /// How long to wait for a held lock. Zero means a single attempt.
    pub wait: Duration,
}

/// A client of one benchmark target. Runs one acquire or release at a time.
pub trait LockClient: Send + Sync + 'static {
    /// The handle needed to release an acquired lock.
    type Held: Send + Sync;

    /// Acquires the lock and validates the response.
    fn acquire(
        &mut self,
        name: &str,
    ) -> impl Future<Output = Result<(Self::Held, ObservedLease), OperationError>> + Send;

    /// Renews the lease and returns its new expiry, or `None` if this client sends no renewals.
    fn renew(
        &mut self,
        _held: &Self::Held,
    ) -> impl Future<Output = Result<Option<Instant>, OperationError>> + Send {
        async { Ok(None) }
    }

    /// Returns the lease's current expiry if the server has renewed it by itself.
    fn renewed_expiry(&self, _held: &Self::Held) -> Option<Instant> {
        None
    }

    /// Returns the lock ID of the latest grant, `held`, or `None` if no coordinator has issued it.
    fn lock_id(&self, _held: &Self::Held) -> Option<LockId> {
        None
    }

    /// Releases the lock. Fails if this client no longer holds it.
    fn release(
        &mut self,
        held: Self::Held,
    ) -> impl Future<Output = Result<(), OperationError>> + Send;
}

/// An error from an acquire or release operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationError {
    /// A low-cardinality category for grouping errors, such as `acquire: unavailable`.
    pub kind: Cow<'static, str>,
    /// The full error message.
    pub message: String,
    pub class: ErrorClass,
}

/// The meaning of an [`OperationError`] for the verdict of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The lock is held. This is a correct response.
    Contended,
    /// The target cannot serve requests, as opposed to being overloaded.
    Unavailable,
    /// The client no longer holds the lease.
    Lost,
    /// The request failed for another reason.
    Failure,
    /// The response was invalid, which is a safety violation.
    Violation,
}

impl OperationError {
    /// Creates an ordinary error, which does not count as a safety violation.
    pub fn new(kind: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        Self { kind: kind.into(), message: message.into(), class: ErrorClass::Failure }
    }

    /// Creates the outcome of an acquire that found the lock held.
    pub fn contended() -> Self {
        Self {
            kind: "acquire: contended".into(),
            message: "acquire: another client holds the lock".to_owned(),
            class: ErrorClass::Contended,
        }
    }

    /// Creates the error of an `operation` on a lease that has ended.
    pub fn not_held(operation: &str) -> Self {
        Self {
            kind: format!("{operation}: not held").into(),
            message: format!("{operation}: the lease had already expired or been lost"),
            class: ErrorClass::Lost,
        }
    }

    /// Creates an error for a response that violates the API's guarantees.
    pub fn invalid_response(message: impl Into<String>) -> Self {
        Self {
            kind: "senseless answer".into(),
            message: message.into(),
            class: ErrorClass::Violation,
        }
    }

    /// Creates an error from the gRPC status that `operation` returned.
    pub fn from_status(operation: &'static str, status: &Status) -> Self {
        match std::error::Error::source(status) {
            // Only a transport error has a source. Its own code and message are uninformative.
            Some(cause) => {
                let message = format!("the connection failed: {}", reason(cause));
                Self::from_code(operation, Code::Unavailable, &message)
            }
            None => Self::from_code(operation, status.code(), status.message()),
        }
    }

    /// Creates an error from a gRPC status code and message.
    pub fn from_code(operation: &'static str, code: Code, message: &str) -> Self {
        let kind = format!("{operation}: {}", code_name(code));
        let class =
            if code == Code::Unavailable { ErrorClass::Unavailable } else { ErrorClass::Failure };
        Self { message: format!("{kind}: {message}"), kind: kind.into(), class }
    }
}

impl fmt::Display for OperationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for OperationError {}

/// Returns the lowercase name of a gRPC status code.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid argument",
        Code::DeadlineExceeded => "deadline exceeded",
        Code::NotFound => "not found",
        Code::AlreadyExists => "already exists",
        Code::PermissionDenied => "permission denied",
        Code::ResourceExhausted => "resource exhausted",
        Code::FailedPrecondition => "failed precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out of range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_a_category_and_a_message() {
        let failure = OperationError::from_status("acquire", &Status::unavailable("2 of 5 nodes"));
        assert_eq!(
            (failure.kind.as_ref(), failure.class),
            ("acquire: unavailable", ErrorClass::Unavailable)
        );
        assert_eq!(failure.to_string(), "acquire: unavailable: 2 of 5 nodes");
        assert_eq!(OperationError::invalid_response("no validity").class, ErrorClass::Violation);
    }
}
