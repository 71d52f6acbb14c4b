//! Decodes facts that the released protocol and `ConnectError` carry only as text.

use redlock_types::tls_error::TlsProblem;

use crate::address::ConnectError;

/// The error of a session's channel when it tries to reconnect.
pub(crate) const CONNECTION_LOST: &str = "the session's connection was lost";

impl ConnectError {
    /// Returns the TLS error of any of the proxies.
    #[doc(hidden)]
    pub fn tls_problem(&self) -> Option<TlsProblem> {
        let Self::Unreachable(errors) = self else { return None };
        TlsProblem::decode(errors)
    }

    /// Returns whether a server has accepted the connection and then closed it.
    #[doc(hidden)]
    pub fn is_closed_by_server(&self) -> bool {
        let Self::Unreachable(errors) = self else { return false };
        errors.contains("reset by peer") || errors.contains(CONNECTION_LOST)
    }
}

/// Returns whether a proxy's message rejects the request field `ttl`.
///
/// `SessionFailed` names the invalid field only at the start of its message.
pub(crate) fn rejects_ttl(message: &str) -> bool {
    message.starts_with("ttl")
}

/// Returns whether a proxy's reason for not renewing a lease is its maximum hold time.
///
/// `SessionAtRisk` has no typed reason, unlike `SessionLost`.
pub(crate) fn is_max_hold_warning(detail: &str) -> bool {
    detail.ends_with("(max_hold)")
}

/// Replaces an API constant in a proxy's advice with this client's option.
pub(crate) fn with_option_names(message: &str) -> String {
    message
        .replace(redlock_proto::TokenRequirement::BestEffort.as_str_name(), "best_effort_token()")
}
