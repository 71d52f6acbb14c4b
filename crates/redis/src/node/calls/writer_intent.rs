//! Calls that give a waiting writer priority over readers (`shared_lock.lua`).

use std::sync::Arc;

use super::{Call, WriteOutcome};
use crate::node::operation::{Function, Key, OrderingConstraint};

/// Stores a marker for `ms` milliseconds, which blocks the readers that have waited for less than
/// `waited_ms`. Skipped if the lock has the marker of an older writer.
pub fn set(key: Key, waiter_id: Arc<str>, waited_ms: u64, ms: u64) -> Call<WriteOutcome> {
    Call::new(Function::SetWriterIntent, key, [waiter_id.into(), waited_ms.into(), ms.into()])
        .with_ordering(OrderingConstraint::PerKey)
}

/// Deletes the lock's marker if it belongs to `waiter_id`.
pub fn clear(key: Key, waiter_id: Arc<str>) -> Call<WriteOutcome> {
    Call::new(Function::ClearWriterIntent, key, [waiter_id.into()])
        .with_ordering(OrderingConstraint::PerKey)
}
