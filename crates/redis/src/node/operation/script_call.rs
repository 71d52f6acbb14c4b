//! The untyped form of a named call, in which the link queues and sends it.
//!
//! [`crate::node::calls`] builds the calls and decodes their replies.

use std::sync::Arc;

use redlockd_engine::lease::LockValue;

use super::Key;
use super::ordering::OrderingConstraint;

/// A Lua function of the batch script that takes named calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the constructors in `calls` describe the functions")]
pub enum Function {
    ExtendHold,
    CopyHold,
    DropHold,
    DropGuard,
    DropMovedHold,
    ReadHoldIndex,
    UpdateHoldIndex,
    WatchOverflowMarker,
    ClearOverflowMarker,
    ReadKeys,
    ReadLocks,
    ScanPrefix,
    ScanHolders,
    WriteNote,
    WriteListedNote,
    DeleteNotes,
    ReadNotes,
    SetWriterIntent,
    ClearWriterIntent,
    ResyncLock,
    ResyncDrop,
    ResyncShare,
    ResyncUnshare,
    ExtendLocks,
    ReadTombstones,
    UpdateBallot,
    UpdateIdentity,
    TestPermissions,
    ProbeWrites,
}

impl Function {
    /// Returns the function's name in the `operations` table of `dispatch.lua`.
    pub(in crate::node) fn name(self) -> &'static str {
        match self {
            Self::ExtendHold => "extend_hold",
            Self::CopyHold => "copy_hold",
            Self::DropHold => "drop_hold",
            Self::DropGuard => "drop_guard",
            Self::DropMovedHold => "drop_moved_hold",
            Self::ReadHoldIndex => "read_hold_index",
            Self::UpdateHoldIndex => "update_hold_index",
            Self::WatchOverflowMarker => "watch_overflow_marker",
            Self::ClearOverflowMarker => "clear_overflow_marker",
            Self::ReadKeys => "read_keys",
            Self::ReadLocks => "read_locks",
            Self::ScanPrefix => "scan_prefix",
            Self::ScanHolders => "scan_holders",
            Self::WriteNote => "write_note",
            Self::WriteListedNote => "write_listed_note",
            Self::DeleteNotes => "delete_notes",
            Self::ReadNotes => "read_notes",
            Self::SetWriterIntent => "set_writer_intent",
            Self::ClearWriterIntent => "clear_writer_intent",
            Self::ResyncLock => "resync_lock",
            Self::ResyncDrop => "resync_drop",
            Self::ResyncShare => "resync_share",
            Self::ResyncUnshare => "resync_unshare",
            Self::ExtendLocks => "extend_locks",
            Self::ReadTombstones => "read_tombstones",
            Self::UpdateBallot => "update_ballot",
            Self::UpdateIdentity => "update_identity",
            Self::TestPermissions => "test_permissions",
            Self::ProbeWrites => "probe_writes",
        }
    }
}

/// An argument of a Lua function, which receives either kind as a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Argument {
    /// A string.
    Text(Arc<str>),
    /// An integer, sent in decimal.
    Number(u64),
}

impl From<Arc<str>> for Argument {
    fn from(text: Arc<str>) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Argument {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

impl From<&LockValue> for Argument {
    fn from(value: &LockValue) -> Self {
        value.as_str().into()
    }
}

impl From<u64> for Argument {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

/// The layout of a Lua function's reply, if that is a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyFormat {
    /// One of the usual entries that `batch.lua` describes.
    Status,
    /// `{text, ms, text, ms, ..}`.
    Entries,
    /// A cursor and locks, as `scan.lua` describes.
    Locks,
    /// A ballot and its age, as `migration_ballot.lua` describes.
    Ballot,
}

/// A call of a Lua function by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptCall {
    pub(in crate::node) function: Function,
    pub(in crate::node) key: Key,
    /// The function's parameters after the key.
    pub(in crate::node) arguments: Arc<[Argument]>,
    /// The items of the function's last parameter, which is a table.
    pub(in crate::node) list: Arc<[Argument]>,
    pub(in crate::node) ordering: OrderingConstraint,
    pub(in crate::node) reply_format: ReplyFormat,
}
