//! Calls that restore the locks of a recovering node.
//!
//! A node skips a write unless `recovery_id` is the ID of its current recovery.

use std::sync::Arc;

use redlockd_engine::recovery::resync_writes::ResyncOp;

use super::{Call, ExpiringEntries, ScanPage, WriteOutcome};
use crate::node::operation::{Function, Key};
use crate::node::reserved_keys::TOMBSTONE_KEY;

/// Copies one lease to the node, or deletes the copy of a lease that has ended (`resync.lua`).
///
/// Blocked if another program uses the key.
pub fn resync(key: Key, recovery_id: Arc<str>, write: ResyncOp) -> Call<WriteOutcome> {
    let id = recovery_id.into();
    match write {
        ResyncOp::Hold(value, ms) => {
            Call::new(Function::ResyncLock, key, [id, value.into(), ms.into()])
        }
        ResyncOp::Drop(value) => Call::new(Function::ResyncDrop, key, [id, value.into()]),
        ResyncOp::Share(value, ms) => {
            Call::new(Function::ResyncShare, key, [id, value.into(), ms.into()])
        }
        ResyncOp::Unshare(value) => Call::new(Function::ResyncUnshare, key, [id, value.into()]),
    }
}

/// Adds `ms` milliseconds to one page of the locks under `prefix`, after the node's clock has
/// stepped forward (`clock_step.lua`). The reply has only the next cursor.
pub fn extend_locks(
    prefix: Key,
    recovery_id: Arc<str>,
    ms: u64,
    cursor: Arc<str>,
) -> Call<Option<ScanPage>> {
    Call::new(Function::ExtendLocks, prefix, [recovery_id.into(), ms.into(), cursor.into()])
}

/// Reads one page of tombstones, latest expiry first, after `skip` others (`tombstones.lua`).
pub fn read_tombstones(skip: usize) -> Call<ExpiringEntries> {
    Call::new(Function::ReadTombstones, TOMBSTONE_KEY, [(skip as u64).into()])
}
