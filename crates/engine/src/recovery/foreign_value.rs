//! Recognizes the data that other programs store under the key prefix.
//!
//! See `docs/design/protocol/recovery.md`, "Keys of other programs". `lua/values.lua` has the same
//! rules.

use std::time::Duration;

use crate::lease::LockValue;
use crate::lease::resync_guard;
use crate::voting::reply::StoredLock;

/// Parses a stored value. Returns `None` unless it is a lease of redlockd.
///
/// The first versions wrote 32 bare hex digits, as many other programs do. Such a value is no lease
/// if its key outlasts every lease.
pub fn parse_lease(value: &[u8], outlasts_leases: bool) -> Option<LockValue> {
    let lease = LockValue::parse(std::str::from_utf8(value).ok()?)?;
    if lease.is_bare() && outlasts_leases { None } else { Some(lease) }
}

/// Returns whether `stored` is neither a lease nor a guard. `longest_lease` is `max_ttl` plus drift.
pub fn is_foreign(stored: &StoredLock, longest_lease: Duration) -> bool {
    let Some(value) = stored.value.as_deref() else { return true };
    parse_lease(value, outlasts(stored, longest_lease)).is_none() && !is_complete_guard(value)
}

/// Returns whether `stored` is foreign, and lasts too long to be taken for another library's lock.
pub fn is_application_data(stored: &StoredLock, longest_lease: Duration) -> bool {
    outlasts(stored, longest_lease) && is_foreign(stored, longest_lease)
}

fn outlasts(stored: &StoredLock, time: Duration) -> bool {
    stored.left_ms.is_none_or(|left_ms| Duration::from_millis(left_ms) > time)
}

fn is_complete_guard(value: &[u8]) -> bool {
    match value.strip_prefix(resync_guard::PREFIX.as_bytes()) {
        Some(digits) => digits.len() == 32 && digits.iter().all(u8::is_ascii_hexdigit),
        None => value == resync_guard::SHARED.as_bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "0123456789abcdef0123456789abcdef";

    /// Applies `rule` to a value that expires with the longest lease, after it, and never.
    fn by_expiry(rule: fn(&StoredLock, Duration) -> bool, value: Option<&[u8]>) -> [bool; 3] {
        [Some(1_000), Some(1_001), None].map(|left_ms| {
            let stored = StoredLock { value: value.map(Into::into), left_ms, shared_holders: 0 };
            rule(&stored, Duration::from_secs(1))
        })
    }

    #[test]
    fn leases_and_guards_are_never_foreign() {
        let leases = [format!("{HEX};ann"), format!("{HEX}.1.2.{HEX}")];
        let guards = [format!("blocked:{HEX}"), resync_guard::SHARED.to_owned()];

        for value in leases.iter().chain(&guards) {
            assert_eq!(by_expiry(is_foreign, Some(value.as_bytes())), [false; 3], "{value}");
        }
    }

    #[test]
    fn bare_hex_digits_are_foreign_if_they_outlast_every_lease() {
        assert_eq!(by_expiry(is_foreign, Some(HEX.as_bytes())), [false, true, true]);
    }

    #[test]
    fn other_values_may_be_locks_unless_they_outlast_every_lease() {
        for value in [Some(&b"page"[..]), Some(b"blocked:yes"), Some(b"\xff"), Some(b""), None] {
            assert_eq!(by_expiry(is_foreign, value), [true; 3]);
            assert_eq!(by_expiry(is_application_data, value), [false, true, true]);
        }
    }
}
