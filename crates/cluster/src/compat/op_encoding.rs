//! Converts between [`Operation`] and the released enum [`Op`], which cannot gain variants.
//!
//! Only the released functions and foreign connections convert. For them, each newer operation is
//! stored in a variant whose reply has the same form, marked by a reserved key or prefix.

use std::sync::Arc;

use redlockd_engine::recovery::resync_writes::ResyncOp;

use crate::node::operation::{HOLDER_CURSOR, Operation};
use crate::node::reserved_keys::{BALLOT_KEY, HOLD_INDEX_KEY, IDENTITY_KEY, TOMBSTONE_KEY};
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

/// The marker prefix that makes an [`Op::Slots`] an estimate. It goes in the `request` field.
const ESTIMATE: &str = "estimate:";

/// Implements both conversions from the list of variants that the two enums have in common.
macro_rules! conversions {
    ($($released:ident $released_fields:tt = $live:ident $live_fields:tt,)*) => {
        impl From<&Op> for Operation {
            fn from(op: &Op) -> Self {
                decode_newer(op).unwrap_or_else(|| match op.clone() {
                    $(Op::$released $released_fields => Self::$live $live_fields,)*
                })
            }
        }

        impl From<&Operation> for Op {
            fn from(operation: &Operation) -> Self {
                match operation.clone() {
                    $(Operation::$live $live_fields => Self::$released $released_fields,)*
                    Operation::AddTombstones { key, members, ms, packed_keys } => {
                        Self::Note { key, text: members, ms, list: packed_keys }
                    }
                    Operation::TestPermissions { key, has_quorum_counter } => {
                        let text = if has_quorum_counter { "1" } else { "0" };
                        note(key, text.into(), 0, PERMISSION_TEST)
                    }
                    Operation::ProbeWrites { key, probed_key, has_quorum_counter } => {
                        note(key, probed_key, has_quorum_counter.into(), WRITE_PROBE)
                    }
                    Operation::ReadTombstones { key, skip: keys }
                    | Operation::Identity { key, packed_update: keys }
                    | Operation::Ballot { key, request: keys }
                    | Operation::ReadHoldIndex { key, cursor: keys } => {
                        Self::ReadNotes { key, keys }
                    }
                    Operation::UpdateHoldIndex { key, packed_members } => {
                        Self::Look { key, keys: packed_members }
                    }
                    Operation::WriteHold { key, action, value, ms } => Self::Teach {
                        key,
                        mark: format!("{HOLD_ACTION}{action}").into(),
                        lesson: ResyncOp::Hold(value, ms),
                    },
                    Operation::EstimateSlots { key, slots, request } => {
                        Self::Slots { key, slots, request: format!("{ESTIMATE}{request}").into() }
                    }
                    Operation::ScanHolders { key, cursor } => {
                        Self::Scan { key, from: cursor, all: true }
                    }
                }
            }
        }

        impl Op {
            /// Returns the main Redis key that the operation accesses.
            pub fn key(&self) -> &Key {
                match self {
                    $(Self::$released { key, .. })|* => key,
                }
            }
        }
    };
}

conversions! {
    Acquire { key, value, ttl, bucket } = Acquire { key, value, ttl, bucket },
    RaiseBucket { key, value, bucket, token } = RaiseBucket { key, value, bucket, token },
    TellCounters { key, from } = ReadCounters { key, from },
    LiftCounters { key, mark: recovery_id, base, numbers }
        = RaiseCounters { key, recovery_id, base, numbers },
    Release { key, value, wake } = Release { key, value, wake },
    HandOver { key, old, new, ttl, bucket, wake } = HandOver { key, old, new, ttl, bucket, wake },
    Renew { key, value, ttl } = Renew { key, value, ttl },
    Adopt { key, old, new, ttl } = Adopt { key, old, new, ttl },
    Half { key, value, before, ttl, bucket, mode }
        = CopyLease { key, value, before, ttl, bucket, mode },
    Revoke { key, old, new } = Revoke { key, old, new },
    Keep { key, value, keeper, ms } = EndLease { key, value, keeper, ms },
    Repair { key, value, ends_at } = Repair { key, value, ends_at },
    Join { key, value, ttl, waited_ms, bucket }
        = AcquireShared { key, value, ttl, waited_ms, bucket },
    Leave { key, value, wake } = ReleaseShared { key, value, wake },
    Prolong { key, value, ttl } = RenewShared { key, value, ttl },
    Restore { key, value, ends_at } = RepairShared { key, value, ends_at },
    Swap { key, old, new, ttl } = ReplaceShared { key, old, new, ttl },
    GoFirst { key, who: waiter_id, waited_ms, ms }
        = WriterIntent { key, waiter_id, waited_ms, ms },
    Check { key, value } = Check { key, value },
    Inspect { key } = Inspect { key },
    Scan { key, from, all } = Scan { key, from, all },
    Look { key, keys } = ReadLocks { key, keys },
    Slots { key, slots, request } = Slots { key, slots, request },
    Note { key, text, ms, list } = WriteNote { key, text, ms, list },
    Describe { key, line, ms, before } = WriteMetadata { key, line, ms, before },
    ReadNotes { key, keys } = ReadNotes { key, keys },
    Tokens { key, count } = Tokens { key, count },
    GiveBlock { key, count, end, replid } = AssignBlock { key, count, end, replid },
    RaiseBlock { key, end, owner } = RaiseBlock { key, end, owner },
    Record { key, change } = Record { key, change },
    Teach { key, mark: recovery_id, lesson: resync_op } = Resync { key, recovery_id, resync_op },
    Lengthen { key, mark: recovery_id, ms, from } = ExtendLocks { key, recovery_id, ms, from },
    Replication { key } = Replication { key },
}

fn note(key: Key, text: Arc<str>, ms: u64, list: &str) -> Op {
    Op::Note { key, text, ms, list: list.into() }
}

/// Returns the newer operation that `op` stores, or `None` if it has no marker.
fn decode_newer(op: &Op) -> Option<Operation> {
    Some(match op.clone() {
        Op::Note { key, text, ms, list } => match (&*key, &*list) {
            (TOMBSTONE_KEY, _) => {
                Operation::AddTombstones { key, members: text, ms, packed_keys: list }
            }
            (_, PERMISSION_TEST) => {
                Operation::TestPermissions { key, has_quorum_counter: &*text == "1" }
            }
            (_, WRITE_PROBE) => {
                Operation::ProbeWrites { key, probed_key: text, has_quorum_counter: ms > 0 }
            }
            _ => return None,
        },
        Op::ReadNotes { key, keys } => match &*key {
            TOMBSTONE_KEY => Operation::ReadTombstones { key, skip: keys },
            IDENTITY_KEY => Operation::Identity { key, packed_update: keys },
            BALLOT_KEY => Operation::Ballot { key, request: keys },
            HOLD_INDEX_KEY => Operation::ReadHoldIndex { key, cursor: keys },
            _ => return None,
        },
        Op::Look { key, keys } if &*key == HOLD_INDEX_KEY => {
            Operation::UpdateHoldIndex { key, packed_members: keys }
        }
        Op::Teach { key, mark, lesson: ResyncOp::Hold(value, ms) } => {
            let action = mark.strip_prefix(HOLD_ACTION)?.into();
            Operation::WriteHold { key, action, value, ms }
        }
        Op::Slots { key, slots, request } => {
            Operation::EstimateSlots { key, slots, request: request.strip_prefix(ESTIMATE)?.into() }
        }
        Op::Scan { key, from, .. } if from.starts_with(HOLDER_CURSOR) => {
            Operation::ScanHolders { key, cursor: from }
        }
        _ => return None,
    })
}

impl Op {
    /// Returns every string that can become a script argument of this operation.
    pub(crate) fn texts(&self) -> Vec<&str> {
        let mut texts: Vec<&str> = match self {
            Self::Release { value, wake, .. } | Self::Leave { value, wake, .. } => {
                vec![value.as_str(), wake.as_ref().map_or("", |wake| &wake.sender)]
            }
            Self::TellCounters { from: text, .. }
            | Self::GoFirst { who: text, .. }
            | Self::Scan { from: text, .. }
            | Self::Look { keys: text, .. }
            | Self::ReadNotes { keys: text, .. }
            | Self::GiveBlock { replid: text, .. }
            | Self::RaiseBlock { owner: text, .. } => vec![text],
            Self::Slots { request, .. } => vec![request.strip_prefix(ESTIMATE).unwrap_or(request)],
            Self::LiftCounters { mark, numbers, .. } => vec![mark, numbers],
            Self::Lengthen { mark, from, .. } => vec![mark, from],
            Self::Note { text, list, .. } => vec![text, list],
            Self::Describe { line, before, .. } => vec![line, before.as_deref().unwrap_or("")],
            Self::Record { change, .. } => {
                vec![&change.expected, &change.new, change.lift.as_deref().unwrap_or("")]
            }
            Self::Teach { mark, lesson, .. } => {
                let (ResyncOp::Hold(value, _)
                | ResyncOp::Share(value, _)
                | ResyncOp::Drop(value)
                | ResyncOp::Unshare(value)) = lesson;
                vec![mark, mark.strip_prefix(HOLD_ACTION).unwrap_or(""), value]
            }
            _ => Vec::new(),
        };

        texts.extend(self.ordered_values().map(|value| value.as_str()));
        texts
    }
}
