//! Decodes facts that a proxy sends only as text.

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
