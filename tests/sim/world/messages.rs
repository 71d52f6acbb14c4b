//! Converts between the simulated clients' types and the API's protobuf messages.

use std::time::Duration;

use prost_types::Duration as ProtoDuration;
use redlock_proto::{self as proto, proto_duration};
use redlockd_api::api::error::{ApiError, ErrorCode};
use redlockd_cluster::coordinator::lease::{LeaseStatus, ReleaseOutcome};
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::lease::validity::Validity;
use redlockd_engine::lease::{HoldMode, Ttl};

use super::proxy::LockRequest;

pub fn acquire_request(want: &LockRequest) -> proto::AcquireRequest {
    let mode = match want.mode {
        _ if want.hold_for.is_some() => proto::LockMode::Hold,
        HoldMode::Shared => proto::LockMode::Shared,
        HoldMode::Exclusive if want.subtree || !want.more.is_empty() => proto::LockMode::All,
        HoldMode::Exclusive => proto::LockMode::Exclusive,
    };
    let (request_id, attempt) = want.request.clone().unwrap_or_default();

    proto::AcquireRequest {
        name: want.name.as_str().to_owned(),
        more_names: want.more.iter().map(|name| name.as_str().to_owned()).collect(),
        subtree: want.subtree,
        slots: want.slots,
        mode: mode.into(),
        ttl: ttl(want.ttl),
        wait: Some(proto_duration(want.wait)),
        waited: Some(proto_duration(want.waited)),
        further_wait: Some(proto_duration(want.further_wait)),
        hold_for: want.hold_for.map(proto_duration),
        request_id: request_id.into(),
        attempt,
        ..Default::default()
    }
}

pub fn ttl(ttl: Ttl) -> Option<ProtoDuration> {
    Some(proto_duration(ttl.as_duration()))
}

/// Returns the validity in `field`, or `None` if it is zero.
pub fn validity(field: Option<ProtoDuration>) -> Option<Validity> {
    Validity::from_millis(proto::duration(field).as_millis().try_into().unwrap())
}

pub fn lock_id(text: &str) -> LockId {
    LockId::decode(text).expect("the proxy must return a valid lock ID")
}

pub fn release_outcome(outcome: proto::ReleaseOutcome) -> ReleaseOutcome {
    match outcome {
        proto::ReleaseOutcome::Released => ReleaseOutcome::Released,
        proto::ReleaseOutcome::NotHeld => ReleaseOutcome::NotHeld,
        proto::ReleaseOutcome::Unspecified => panic!("a release must have an outcome"),
    }
}

pub fn renewal(response: proto::RenewResponse) -> LeaseStatus {
    use proto::renew_response::Outcome;
    let (held, revoked, left, served_for) = match response.outcome.unwrap() {
        Outcome::Renewed(it) => (true, false, it.validity, it.served_for),
        Outcome::Lost(it) => (false, it.revoked, it.validity, it.served_for),
    };
    LeaseStatus { held, revoked, validity: validity(left), served_for: proto::duration(served_for) }
}

pub fn check(response: proto::CheckResponse) -> LeaseStatus {
    use proto::check_response::Outcome;
    let (held, validity, served_for) = match response.outcome.unwrap() {
        Outcome::Held(it) => (true, validity(it.validity), proto::duration(it.served_for)),
        Outcome::NotHeld(_) => (false, None, Duration::ZERO),
    };
    LeaseStatus { held, revoked: false, validity, served_for }
}

/// Returns the name under which the history records the error of a call.
pub fn error_label(error: ApiError) -> &'static str {
    failure_label(error.code as u32, error.reason(), &error.message)
}

/// Returns the name under which the history records a failure with a gRPC status code and a reason.
///
/// Panics if the request was invalid, because the run would then test less than it claims.
pub fn failure_label(code: u32, reason: &str, message: &str) -> &'static str {
    let is = |expected: ErrorCode| code == expected as u32;
    match reason {
        "NO_QUORUM" => "no quorum",
        "NO_FENCING_TOKEN" => "no token",
        "TOO_LATE" => "too late",
        "SHUTTING_DOWN" => "draining",
        "DEADLOCK" => "deadlock",
        _ if is(ErrorCode::Cancelled) => "cancelled",
        _ if is(ErrorCode::DeadlineExceeded) => "deadline",
        _ if is(ErrorCode::NotFound) => "no such lease",
        _ if is(ErrorCode::ResourceExhausted) => "exhausted",
        _ if is(ErrorCode::FailedPrecondition) => "failed precondition",
        // A migration can put the names of one request into different groups.
        _ if message.starts_with("more_names: all lock names") => "split names",
        // An operator can lower `max_ttl` while a request is in flight.
        _ if message.starts_with("ttl: the requested TTL") => "ttl too long",
        _ => panic!("the proxy rejects a simulated request: {message}"),
    }
}
