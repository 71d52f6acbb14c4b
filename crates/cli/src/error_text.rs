//! Decodes facts that a proxy's errors carry only as text.

/// Returns whether an `UNAVAILABLE` error says that the nodes look new.
pub(crate) fn needs_bootstrap(error: &str) -> bool {
    error.contains("`redlockd bootstrap`")
}

/// Replaces the request field `hold_for` in an error with the `flag` that sets it, or removes it if
/// no flag does.
pub(crate) fn rename_hold_for(error: &str, flag: Option<&str>) -> String {
    error.replace("hold_for: ", &flag.map(|flag| format!("{flag}: ")).unwrap_or_default())
}

/// Returns whether a proxy's message quotes a Redis server that forbids or lacks a command.
pub(crate) fn is_refused_by_redis(message: &str) -> bool {
    ["NOPERM", "ACL failure", "The user executing", "Unknown Redis command", "unknown command"]
        .iter()
        .any(|sign| message.contains(sign))
}
