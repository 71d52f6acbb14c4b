//! Converts between [`Operation`] and the released enum [`Op`], which cannot gain variants.
//!
//! The send queue and the `Connection` trait are released with `Op`. Each newer operation therefore
//! travels in a variant whose reply has the same form, marked by a reserved key or prefix.

use redlockd_engine::resync_writes::ResyncOp;

use crate::node::reserved_keys::{BALLOT_KEY, HOLD_INDEX_KEY, IDENTITY_KEY, TOMBSTONE_KEY};
use crate::node::typed_operation::{HOLDER_CURSOR, Operation};
use crate::node::{Key, Op};

/// The marker prefix that makes an [`Op::Teach`] run `holds.lua`.
///
/// It goes in the `mark` field, and the operation then writes a long hold. Without the prefix, the
/// field is a recovery ID.
const HOLD_ACTION: &str = "hold:";

/// The marker that makes an [`Op::Note`] run `permissions.lua`. It goes in the `list` field.
const PERMISSION_TEST: &str = "redlockd:check";

/// The marker that makes an [`Op::Note`] run `write_probe.lua`. It goes in the `list` field.
const WRITE_PROBE: &str = "redlockd:probe";

impl Operation<'_> {
    /// Returns the `Op` that runs this operation on `key`.
    pub(crate) fn on(self, key: impl Into<Key>) -> Op {
        let key = key.into();
        let op = match self {
            Self::Plain(op) => op.clone(),
            Self::AddTombstones { members, ms, packed_keys } => note(key, members, ms, packed_keys),
            Self::TestPermissions { has_quorum_counter } => {
                note(key, has_quorum_counter, 0, PERMISSION_TEST)
            }
            Self::ProbeWrites { key: probed, has_quorum_counter } => {
                note(key, probed, has_quorum_counter.into(), WRITE_PROBE)
            }
            Self::ReadTombstones { skip: text }
            | Self::Identity { packed_update: text }
            | Self::Ballot { request: text }
            | Self::ReadHoldIndex { cursor: text } => Op::ReadNotes { key, keys: text.into() },
            Self::UpdateHoldIndex { packed_members } => {
                Op::Look { key, keys: packed_members.into() }
            }
            Self::WriteHold { action, value, ms } => Op::Teach {
                key,
                mark: format!("{HOLD_ACTION}{action}").into(),
                lesson: ResyncOp::Hold(value.into(), ms),
            },
            Self::ScanHolders { cursor } => Op::Scan { key, from: cursor.into(), all: true },
        };

        debug_assert_eq!(op.view(), self);
        op
    }
}

fn note(key: Key, text: &str, ms: u64, list: &str) -> Op {
    Op::Note { key, text: text.into(), ms, list: list.into() }
}

impl Op {
    /// Decodes this `Op` into a typed [`Operation`].
    ///
    /// The scans built by [`Op::read_keys`] and [`Op::scan_prefix`] stay [`Operation::Plain`].
    // Inlined, this costs a plain acquire or release one comparison.
    #[inline(always)]
    pub(crate) fn view(&self) -> Operation<'_> {
        match self {
            Self::Note { key, text, ms, list } => match (&**key, &**list) {
                (TOMBSTONE_KEY, packed_keys) => {
                    Operation::AddTombstones { members: text, ms: *ms, packed_keys }
                }
                (_, PERMISSION_TEST) => Operation::TestPermissions { has_quorum_counter: text },
                (_, WRITE_PROBE) => {
                    Operation::ProbeWrites { key: text, has_quorum_counter: *ms > 0 }
                }
                _ => Operation::Plain(self),
            },
            Self::ReadNotes { key, keys } => match &**key {
                TOMBSTONE_KEY => Operation::ReadTombstones { skip: keys },
                IDENTITY_KEY => Operation::Identity { packed_update: keys },
                BALLOT_KEY => Operation::Ballot { request: keys },
                HOLD_INDEX_KEY => Operation::ReadHoldIndex { cursor: keys },
                _ => Operation::Plain(self),
            },
            Self::Look { key, keys } if **key == *HOLD_INDEX_KEY => {
                Operation::UpdateHoldIndex { packed_members: keys }
            }
            Self::Teach { mark, lesson: ResyncOp::Hold(value, ms), .. } => {
                mark.strip_prefix(HOLD_ACTION).map_or(Operation::Plain(self), |action| {
                    Operation::WriteHold { action, value, ms: *ms }
                })
            }
            Self::Scan { from, .. } if from.starts_with(HOLDER_CURSOR) => {
                Operation::ScanHolders { cursor: from }
            }
            _ => Operation::Plain(self),
        }
    }
}
