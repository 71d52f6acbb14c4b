//! Converts API errors to gRPC statuses with machine-readable error details.

use std::collections::HashMap;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::error::{ApiError, ApiErrorDetail};
use super::node_diagnostics::shorten;
use crate::session::InvalidField;

/// The `domain` of every `google.rpc.ErrorInfo`.
const DOMAIN: &str = "redlockd";

/// The size in bytes that the headers of a status with node diagnostics should not exceed.
///
/// By default, nginx responds with 502 if the headers of a response exceed 4 KiB in total.
const MAX_HEADER_BYTES: usize = 3_800;

/// The most characters of one node's diagnostic in each part of a status.
#[derive(Clone, Copy)]
struct DiagnosticLimits {
    message: usize,
    details: usize,
}

const NO_LIMITS: DiagnosticLimits = DiagnosticLimits { message: usize::MAX, details: usize::MAX };

/// The limits to try until a status fits. The details only repeat the message, so they shrink first.
const SHRINKING_LIMITS: [DiagnosticLimits; 4] = [
    DiagnosticLimits { message: 800, details: 160 },
    DiagnosticLimits { message: 400, details: 80 },
    DiagnosticLimits { message: 240, details: 40 },
    DiagnosticLimits { message: 60, details: 20 },
];

impl From<ApiError> for Status {
    fn from(failure: ApiError) -> Self {
        let mut status = to_status(&failure, NO_LIMITS);
        if let ApiErrorDetail::Nodes(..) = failure.detail {
            for limits in SHRINKING_LIMITS {
                if header_bytes(&status) <= MAX_HEADER_BYTES {
                    break;
                }
                status = to_status(&failure, limits);
            }
        }
        status
    }
}

/// Returns an upper bound on the size of the percent-encoded message and the base64 details.
fn header_bytes(status: &Status) -> usize {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-.:_".contains(byte);
    let escaped = status.message().bytes().filter(|byte| !is_plain(byte)).count();
    status.message().len() + 2 * escaped + 4 * status.details().len().div_ceil(3)
}

fn to_status(failure: &ApiError, limits: DiagnosticLimits) -> Status {
    // Both enums use the numbers of `google.rpc.Code`.
    let code = Code::from_i32(failure.code as i32);
    let text = failure.text_within(limits.message);

    let mut details = ErrorDetails::new();
    if failure.retry_after.is_some() {
        details.set_retry_info(failure.retry_after);
    }

    match &failure.detail {
        ApiErrorDetail::None if failure.retry_after.is_none() => return Status::new(code, text),
        ApiErrorDetail::None => {}
        ApiErrorDetail::Field(InvalidField { field, problem }) => {
            details.add_bad_request_violation(*field, problem);
        }
        ApiErrorDetail::ErrorInfo(reason, fields) => {
            let fields = fields.iter().map(|(key, value)| ((*key).to_owned(), value.clone()));
            details.set_error_info(*reason, DOMAIN, fields.collect::<HashMap<_, _>>());
        }
        ApiErrorDetail::Nodes(reason, diagnostics) => {
            let fields = diagnostics
                .iter()
                .map(|it| (it.node.to_string(), shorten(it.message.as_str(), limits.details)));
            details.set_error_info(*reason, DOMAIN, fields.collect::<HashMap<_, _>>());
        }
    }
    Status::with_error_details(code, text, details)
}
