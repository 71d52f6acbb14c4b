//! Guards: values that keep a lock blocked on a recovering node when its holder cannot be
//! determined.
//!
//! A guard refuses conflicting acquires until it expires, and no caller can release it. It may
//! replace any lease, so it neither confirms nor denies one. `lua/values.lua` has the same formats.

/// The prefix of the guard value that blocks an exclusive lock on a recovering node. 32 random hex
/// digits follow it.
pub const PREFIX: &str = "blocked:";

/// The guard value that a recovery adds to a shared lock's set of holders when it cannot identify
/// all of them.
///
/// It starts with 32 hex digits, because proxies of format 2 maintain a set's expiry only if its
/// members do.
pub const SHARED: &str = "00000000000000000000000000000000.blocked";

/// Returns whether a stored value is a guard, which only blocks the key, rather than a real lease.
pub fn is_guard(value: &[u8]) -> bool {
    value.starts_with(PREFIX.as_bytes()) || value == SHARED.as_bytes()
}
