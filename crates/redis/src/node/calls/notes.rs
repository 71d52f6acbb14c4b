//! Calls that write and read notes (`diagnostic_notes.lua`).
//!
//! A note is an expiring text that never affects a grant, such as a lease's metadata or a report of
//! a proxy's waiters.

use std::sync::Arc;

use super::{Call, ExpiringEntries};
use crate::node::operation::{Function, Key, OrderingConstraint};
use crate::node::reserved_keys::PROBE_KEY;

/// Stores a note for at least `ms` milliseconds.
///
/// A text of one line replaces only the first stored line. In a lease's metadata, this keeps the
/// reason for holding the lock.
pub fn write(key: Key, text: Arc<str>, ms: u64) -> Call<()> {
    Call::new(Function::WriteNote, key, [text.into(), ms.into(), Arc::<str>::default().into()])
        .with_ordering(OrderingConstraint::PerKey)
}

/// Like [`write()`], for the metadata of a renewed lease. Also records the renewal.
///
/// `previous` is the key of the lease's metadata before the renewal, which has the reason.
pub fn renew(key: Key, text: Arc<str>, ms: u64, previous: Key) -> Call<()> {
    let ordering =
        if previous == key { OrderingConstraint::PerKey } else { OrderingConstraint::Total };
    Call::new(Function::WriteNote, key, [text.into(), ms.into(), previous.into()])
        .with_ordering(ordering)
}

/// Stores a note for `ms` milliseconds, and lists it in `index` so that other proxies can find it.
pub fn write_listed(key: Key, text: Arc<str>, ms: u64, index: Key) -> Call<()> {
    Call::new(Function::WriteListedNote, key, [text.into(), ms.into(), index.into()])
        .with_ordering(OrderingConstraint::PerKey)
}

/// Deletes notes. Only the first key stays in order with its other operations.
pub fn delete(keys: &[Key]) -> Call<()> {
    Call::new(Function::DeleteNotes, declared_key(keys), [])
        .with_list(keys.iter().cloned())
        .with_ordering(OrderingConstraint::PerKey)
}

/// Reads notes in the order of `keys`. A missing note has an empty text.
pub fn read(keys: &[Key]) -> Call<ExpiringEntries> {
    Call::new(Function::ReadNotes, declared_key(keys), [])
        .with_list(keys.iter().cloned())
        .with_ordering(OrderingConstraint::Any)
}

/// Returns the key that stands for `keys` in the script's `KEYS`.
fn declared_key(keys: &[Key]) -> Key {
    keys.first().cloned().unwrap_or_else(|| PROBE_KEY.into())
}
