//! Keeps the first release's gRPC error constructors available for backward compatibility. Each
//! wraps the corresponding error from `api::error`.

use std::time::Duration;

use redlockd_cluster::coordinator::NoQuorum;
use redlockd_cluster::coordinator::acquire::request::AcquireFailure;
use redlockd_cluster::metrics::RequestOutcome;
use tonic::Status;

use super::coordinator::listing::ListFailure;
use crate::admission::{LimitExceeded, LimitedResource, MAX_LISTS, MAX_SESSIONS, MAX_WATCHES};
use crate::api::error::ApiError as ApiFailure;
use crate::session::InvalidField;

/// The usual delay before a client may retry a failed request.
#[deprecated = "use the `retry_after` field of `api::error::ApiError`"]
pub const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A failed request: the gRPC status for the client and the outcome label for metrics.
#[deprecated = "use `api::error::ApiError`, which converts into `Status`"]
pub struct Failure {
    /// The value of the `outcome` label in the request metrics.
    pub outcome: RequestOutcome,
    /// The gRPC status to return to the client.
    pub status: Status,
}

fn convert(failure: impl Into<ApiFailure>) -> Failure {
    let failure = failure.into();
    Failure { outcome: failure.outcome(), status: failure.into() }
}

fn limit_reached(pool: LimitedResource, bound: usize) -> Failure {
    convert(LimitExceeded { pool, bound, of: None })
}

impl From<InvalidField> for Failure {
    fn from(bad_field: InvalidField) -> Self {
        convert(bad_field)
    }
}

impl From<NoQuorum> for Failure {
    fn from(no_quorum: NoQuorum) -> Self {
        convert(no_quorum)
    }
}

impl From<ListFailure> for Failure {
    fn from(failure: ListFailure) -> Self {
        match failure {
            ListFailure::TooMany => limit_reached(LimitedResource::Lists, MAX_LISTS),
            ListFailure::NoQuorum(no_quorum) => convert(no_quorum),
        }
    }
}

/// Converts a failed acquire to a gRPC status and a metrics label.
#[deprecated = "use `api::error::ApiError::from`"]
pub fn acquire_failure(failure: AcquireFailure) -> Failure {
    convert(failure)
}

/// Returns the failure for a request whose deadline has passed.
#[deprecated = "use `api::error::ApiError::deadline_exceeded`"]
pub fn deadline_exceeded() -> Failure {
    convert(ApiFailure::deadline_exceeded())
}

/// Returns a `RESOURCE_EXHAUSTED` failure with a retry delay.
#[deprecated = "use `api::error::ApiError::exhausted`"]
pub fn exhausted(message: String, retry_after: Duration) -> Failure {
    convert(ApiFailure { retry_after: Some(retry_after), ..ApiFailure::exhausted(message) })
}

/// Returns the error for a request that would exceed the limit on concurrent requests,
/// `limits.max_inflight`.
#[deprecated = "convert `admission::LimitExceeded` into `api::error::ApiError`"]
pub fn overloaded(max_inflight: usize) -> Failure {
    limit_reached(LimitedResource::Requests, max_inflight)
}

/// Returns the error for a new session that would exceed `MAX_SESSIONS`.
#[deprecated = "convert `admission::LimitExceeded` into `api::error::ApiError`"]
pub fn too_many_sessions() -> Failure {
    limit_reached(LimitedResource::Sessions, MAX_SESSIONS)
}

/// Returns the error for a new watch that would exceed `MAX_WATCHES`.
#[deprecated = "convert `admission::LimitExceeded` into `api::error::ApiError`"]
pub fn too_many_watch() -> Failure {
    limit_reached(LimitedResource::Watches, MAX_WATCHES)
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_types::StatusExt as _;

    use super::*;

    #[test]
    fn limits_keep_their_code_and_retry_delay() {
        let cases = [
            (overloaded(7), RETRY_AFTER),
            (too_many_sessions(), RETRY_AFTER),
            (too_many_watch(), RETRY_AFTER),
            (ListFailure::TooMany.into(), Duration::from_secs(1)),
            (exhausted("full".to_owned(), Duration::from_secs(3)), Duration::from_secs(3)),
        ];
        for (Failure { outcome, status }, delay) in cases {
            assert_eq!(
                (outcome, status.code()),
                (RequestOutcome::ResourceExhausted, Code::ResourceExhausted)
            );
            assert_eq!(
                status.get_details_retry_info().unwrap().retry_delay,
                Some(delay),
                "{status}"
            );
        }
    }

    #[test]
    fn other_failures_keep_their_code() {
        let codes = |failure: Failure| (failure.outcome, failure.status.code());
        assert_eq!(
            codes(deadline_exceeded()),
            (RequestOutcome::DeadlineExceeded, Code::DeadlineExceeded)
        );
        assert_eq!(
            codes(acquire_failure(AcquireFailure::Draining)),
            (RequestOutcome::Unavailable, Code::Unavailable)
        );
    }
}
