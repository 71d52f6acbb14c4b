//! Guards: placeholder values that block a lock on a recovering node.
//!
//! A node's recovery writes a guard when it cannot determine who holds the lock.
//!
//! A guard blocks conflicting acquires until it expires, and no caller can release it. A guard
//! might stand for any lease, so it is no evidence for or against a particular lease.
//! `lua/values.lua` has the same formats.

/// The prefix of the guard value that blocks an exclusive lock on a recovering node. 32 random hex
/// digits follow it.
pub const PREFIX: &str = "blocked:";

/// The guard value for a shared lock.
///
/// A node's recovery adds it to the lock's set of holders when it cannot identify all of them.
///
/// The value starts with 32 hex digits, like every other member of the set.
pub const SHARED: &str = "00000000000000000000000000000000.blocked";

/// Returns whether a stored value is a guard, which only blocks the key, rather than a real lease.
pub fn is_guard(value: &[u8]) -> bool {
    value.starts_with(PREFIX.as_bytes()) || value == SHARED.as_bytes()
}
