//! Calls that write long holds and the hold index (`holds.lua`).
//!
//! A long hold is a lock key that outlives its lease. The hold index is the sorted set in which a
//! node lists its long holds. A guard is a value that node recovery writes to block a lock.

use std::sync::Arc;

use redlockd_engine::lease::LockValue;
use redlockd_engine::operations::long_hold::HoldWrite;
use redlockd_engine::voting::reply::Reply;

use super::replies::next_page;
use super::{Call, CallReply, ExpiringEntries, WriteOutcome};
use crate::node::operation::{Argument, CopyPrecondition, Function, Key, ReplyFormat};
use crate::node::reserved_keys::HOLD_INDEX_KEY;

/// Turns the lease `value` into a long hold: extends the key's TTL to `ms`, and adds the key to the
/// hold index.
pub fn extend(key: Key, value: &LockValue, ms: u64) -> Call<WriteOutcome> {
    Call::new(Function::ExtendHold, key, [value.into(), ms.into()])
}

/// Copies a long hold to a node that meets `precondition`. Skipped if the hold has ended there.
pub fn copy(key: Key, write: &HoldWrite, precondition: &CopyPrecondition) -> Call<WriteOutcome> {
    let (condition, recovery_id) = match precondition {
        CopyPrecondition::Always if write.may_be_released => ("copy", ""),
        CopyPrecondition::Always => ("restore", ""),
        CopyPrecondition::Migrating => ("migrate", ""),
        CopyPrecondition::Recovering(recovery_id) => ("recover", &**recovery_id),
    };
    let arguments = [
        (&write.value).into(),
        write.min_ms.into(),
        write.max_ms.unwrap_or(0).into(),
        write.replaces.clone().unwrap_or_default().into(),
        condition.into(),
        recovery_id.into(),
    ];
    Call::new(Function::CopyHold, key, arguments)
}

/// Deletes `key` if it contains `value`.
pub fn delete(key: Key, value: Arc<str>) -> Call<WriteOutcome> {
    Call::new(Function::DropHold, key, [value.into()])
}

/// Deletes `key` if it contains a guard that has more than `ms` milliseconds left.
pub fn delete_guard(key: Key, ms: u64) -> Call<WriteOutcome> {
    Call::new(Function::DropGuard, key, [ms.into()])
}

/// Deletes a long hold that has migrated to another group, and its `entry` in the hold index.
///
/// Skipped unless the node stores version `table` of the routing table.
pub fn delete_moved(key: Key, entry: Arc<str>, table: u64) -> Call<WriteOutcome> {
    Call::new(Function::DropMovedHold, key, [entry.into(), table.into()])
}

/// One page of a node's hold index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldIndexPage {
    /// The members on this page.
    pub members: ExpiringEntries,
    /// The cursor of the next page, or `None` after the last page.
    pub next: Option<Arc<str>>,
}

impl CallReply for HoldIndexPage {
    const FORMAT: ReplyFormat = ReplyFormat::Entries;

    fn from_reply(reply: Reply) -> Option<Self> {
        let mut members = ExpiringEntries::from_reply(reply)?;
        let next = members.pop().and_then(|(cursor, _)| next_page(cursor));
        Some(Self { members, next })
    }
}

/// Reads one page of the hold index.
pub fn read_index(cursor: Arc<str>) -> Call<HoldIndexPage> {
    Call::new(Function::ReadHoldIndex, HOLD_INDEX_KEY, [cursor.into()])
}

/// Raises the TTL of each member of the hold index, in milliseconds. Zero removes the member.
pub fn update_index(members: &[(Arc<str>, u64)]) -> Call<()> {
    let pairs =
        members.iter().flat_map(|(member, ms)| [member.clone().into(), Argument::from(*ms)]);
    Call::new(Function::UpdateHoldIndex, HOLD_INDEX_KEY, []).with_list(pairs)
}

/// Stores `canary` in the hold index, to detect a later pruning.
pub fn watch_overflow_marker(canary: Arc<str>) -> Call<()> {
    Call::new(Function::WatchOverflowMarker, HOLD_INDEX_KEY, [canary.into()])
}

/// Deletes the hold index's overflow marker, unless the node has pruned since it stored `canary`.
pub fn clear_overflow_marker(canary: Arc<str>) -> Call<()> {
    Call::new(Function::ClearOverflowMarker, HOLD_INDEX_KEY, [canary.into()])
}
