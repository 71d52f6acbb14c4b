//! Converts API errors to gRPC statuses with machine-readable error details.

use std::collections::HashMap;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::error::{ApiError, ApiErrorDetail};
use crate::session::InvalidField;

/// The `domain` of every `google.rpc.ErrorInfo`.
const DOMAIN: &str = "redlockd";

/// Maximum total length of the Redis node names and errors in one gRPC status, in characters.
///
/// A status contains three copies of the errors and is sent as headers, which many clients limit to
/// 8 KB.
const MAX_DIAGNOSTIC_CHARS: usize = 1_700;

impl From<ApiError> for Status {
    fn from(mut failure: ApiError) -> Self {
        // Both enums use the numbers of `google.rpc.Code`.
        let code = Code::from_i32(failure.code as i32);
        if let ApiErrorDetail::Nodes(_, diagnostics) = &mut failure.detail {
            let names: usize = diagnostics.iter().map(|diagnostic| diagnostic.node.len()).sum();
            let longest = MAX_DIAGNOSTIC_CHARS.saturating_sub(names) / diagnostics.len().max(1);
            for diagnostic in diagnostics {
                shorten(diagnostic.message_mut(), longest);
            }
        }

        let mut details = ErrorDetails::new();
        if failure.retry_after.is_some() {
            details.set_retry_info(failure.retry_after);
        }

        let text = failure.text();
        match failure.detail {
            ApiErrorDetail::None if failure.retry_after.is_none() => return Self::new(code, text),
            ApiErrorDetail::None => {}
            ApiErrorDetail::Field(InvalidField { field, problem }) => {
                details.add_bad_request_violation(field, problem);
            }
            ApiErrorDetail::Facts(reason, fields) => {
                let fields = fields.into_iter().map(|(key, value)| (key.to_owned(), value));
                details.set_error_info(reason, DOMAIN, fields.collect::<HashMap<_, _>>());
            }
            ApiErrorDetail::Nodes(reason, diagnostics) => {
                let fields = diagnostics
                    .into_iter()
                    .map(|it| (it.node.to_string(), it.message().to_owned()));
                details.set_error_info(reason, DOMAIN, fields.collect::<HashMap<_, _>>());
            }
        }
        Self::with_error_details(code, text, details)
    }
}

/// Shortens an error text to `longest` characters by removing its middle.
///
/// The text starts with the problem and ends with the remedy, so both ends are kept.
fn shorten(text: &mut String, longest: usize) {
    let count = text.chars().count();
    if count <= longest {
        return;
    }

    let half = longest / 2;
    let begin: String = text.chars().take(half).collect();
    let end: String = text.chars().skip(count - half).collect();
    *text = format!("{begin} .. {end}");
}

#[cfg(test)]
mod tests {
    use redlockd_cluster::coordinator::{NoQuorum, NodeDiagnostic};

    use super::*;

    fn no_quorum_status(nodes: usize, message: &str) -> Status {
        no_quorum_status_in("redis.production.svc.cluster.local", nodes, message)
    }

    fn no_quorum_status_in(domain: &str, nodes: usize, message: &str) -> Status {
        let diagnostic =
            |n| NodeDiagnostic::new(format!("redis-{n}.{domain}:6379").into(), message.to_owned());
        ApiError::from(NoQuorum {
            needed: nodes / 2 + 1,
            nodes: (0..nodes).map(diagnostic).collect(),
        })
        .into()
    }

    #[test]
    fn diagnostics_of_nine_nodes_fit_in_the_header_limit() {
        let message = format!(
            "MISCONF {}and now do this",
            "Redis is configured to save snapshots, and it can not persist to disk. ".repeat(9)
        );
        for domain in [
            "example",
            "redis.production.svc.cluster.local",
            "redis-headless.production-europe-west.svc.cluster.local",
        ] {
            let status = no_quorum_status_in(domain, 9, &message);
            assert_eq!(status.message().matches("do this").count(), 9, "{}", status.message());
            let size: usize =
                status.into_http::<()>().headers().values().map(http::HeaderValue::len).sum();
            assert!((4_000..8_000).contains(&size), "{domain}: {size}");
        }
    }

    #[test]
    fn typical_diagnostics_of_five_nodes_are_not_truncated() {
        let message = format!(
            "quarantined for another 300.0 s: {}",
            redlockd_engine::membership::RecoveryReason::Missing
        );
        assert_eq!(no_quorum_status(5, &message).message().matches(&message).count(), 5);
    }
}
