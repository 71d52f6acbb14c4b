//! Decodes facts that the released protocol carries only as text.

/// Returns whether a proxy's reason for not renewing a lease is its maximum hold time.
///
/// `SessionAtRisk` has no typed reason, unlike `SessionLost`.
pub(crate) fn is_max_hold_warning(detail: &str) -> bool {
    detail.ends_with("(max_hold)")
}
