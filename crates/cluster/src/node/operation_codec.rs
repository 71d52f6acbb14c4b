//! Encodes newer operations as existing [`Op`] variants, and decodes them again.
//!
//! `Op` is public API, so adding a variant would be a breaking change. Each newer operation reuses
//! a variant whose reply has the same form, and is marked by a reserved key or prefix. The
//! constructors here add those marks, and [`Op::view`] decodes them into an [`Operation`].
//!
//! A tombstone records that a lease has ended. A long hold is a lock key that outlives its lease,
//! and the hold index is the sorted set in which a node lists its long holds.

use std::sync::Arc;

use redlockd_engine::lease::LockValue;
use redlockd_engine::long_hold::HoldWrite;
use redlockd_engine::resync_writes::ResyncOp;

use super::Op;
use super::reserved_keys::{IDENTITY_KEY, RECORD_KEY};

/// The key of the sorted set in which a node stores tombstones (see `redlockd_engine::tombstone`).
const TOMBSTONE_KEY: &str = "redlockd:ended";

/// The key that stores the decision to commit or abort the migration of a lock name prefix.
///
/// See `redlockd_engine::migration`.
const BALLOT_KEY: &str = "redlockd:migration";

/// The key of the hold index (see `redlockd_engine::long_hold`).
const HOLD_INDEX_KEY: &str = "redlockd:holds";

/// The marker prefix that makes an [`Op::Teach`] run `holds.lua`.
///
/// It goes in the `mark` field, and the operation then writes a long hold. Without the prefix, the
/// field is a recovery ID.
const HOLD_ACTION: &str = "hold:";

/// The marker that makes an [`Op::Note`] run `permissions.lua`. It goes in the `list` field.
const PERMISSION_TEST: &str = "redlockd:check";

/// The marker that makes an [`Op::Note`] run `write_probe.lua`. It goes in the `list` field.
pub(super) const WRITE_PROBE: &str = "redlockd:probe";

/// The precondition for copying a long hold to a node.
pub(crate) enum CopyPrecondition {
    Always,
    /// The node's routing table shows a migration in progress.
    Migrating,
    /// The node's current recovery from data loss has this ID.
    Recovering(Arc<str>),
}

/// The prefix of a cursor that pages through the holders of one shared lock.
const HOLDER_CURSOR: char = '@';

/// The decoded form of an [`Op`], with a separate variant for each kind of operation.
///
/// Each variant is documented on the `Op` constructor of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation<'a> {
    /// An ordinary operation, which needs no decoding.
    Plain(&'a Op),
    AddTombstones {
        members: &'a str,
        ms: u64,
        packed_keys: &'a str,
    },
    ReadTombstones {
        skip: &'a str,
    },
    TestPermissions {
        has_quorum_counter: &'a str,
    },
    ProbeWrites {
        key: &'a str,
        has_quorum_counter: bool,
    },
    Ballot {
        request: &'a str,
    },
    /// See [`super::identity::operation`].
    Identity {
        packed_update: &'a str,
    },
    ReadHoldIndex {
        cursor: &'a str,
    },
    UpdateHoldIndex {
        packed_members: &'a str,
    },
    WriteHold {
        action: &'a str,
        value: &'a str,
        ms: u64,
    },
    ScanHolders {
        cursor: &'a str,
    },
}

impl Op {
    /// Decodes this `Op` into a typed [`Operation`].
    ///
    /// The scans built by [`Op::read_keys`] and [`Op::scan_prefix`] stay [`Operation::Plain`].
    // Inlined, this costs a plain acquire or release one comparison.
    #[inline(always)]
    pub(super) fn view(&self) -> Operation<'_> {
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

    /// Builds the operation that stores tombstones.
    ///
    /// `members` lists the tombstones, separated by spaces. They last for `ms` milliseconds.
    ///
    /// `packed_keys` is empty, or has the lock key of each tombstone (see [`pack`]). The tombstone
    /// of a long hold lasts as long as its key.
    pub(crate) fn add_tombstones(members: Arc<str>, ms: u64, packed_keys: Arc<str>) -> Self {
        Self::Note { key: TOMBSTONE_KEY.into(), text: members, ms, list: packed_keys }
    }

    /// Builds the operation that tests the Redis user's permissions. It runs `permissions.lua` on
    /// the scratch key `key`, and deletes that key.
    #[doc(hidden)]
    pub fn test_permissions(key: Arc<str>, has_quorum_counter: bool) -> Self {
        let text = if has_quorum_counter { "1" } else { "0" };
        Self::Note { key, text: text.into(), ms: 0, list: PERMISSION_TEST.into() }
    }

    /// Builds the operation that tests whether the server accepts writes.
    ///
    /// It runs `write_probe.lua` on the unused key `key_prefix` + `key`.
    pub(super) fn probe_writes(key_prefix: &str, key: &str, has_quorum_counter: bool) -> Self {
        let text = [key_prefix, key].concat().into();
        Self::Note {
            key: key.into(),
            text,
            ms: has_quorum_counter.into(),
            list: WRITE_PROBE.into(),
        }
    }

    /// Builds the operation that runs `action` from `holds.lua` on the lock `key`.
    fn write_hold(key: Arc<str>, action: &str, value: Arc<str>, ms: u64) -> Self {
        Self::Teach {
            key,
            mark: format!("{HOLD_ACTION}{action}").into(),
            lesson: ResyncOp::Hold(value, ms),
        }
    }

    /// Builds the operation that turns a lock key into a long hold.
    ///
    /// It extends the key's TTL to `ms`, and adds the key to the hold index.
    pub(crate) fn extend_hold(key: Arc<str>, value: &LockValue, ms: u64) -> Self {
        Self::write_hold(key, "extend", value.as_str().into(), ms)
    }

    /// Builds the operation that copies a long hold to a node, if the node meets `condition`.
    pub(crate) fn copy_hold(
        key: Arc<str>,
        write: &HoldWrite,
        condition: &CopyPrecondition,
    ) -> Self {
        let verb = match condition {
            CopyPrecondition::Always => {
                if write.may_be_released { "copy" } else { "restore" }.to_owned()
            }
            CopyPrecondition::Migrating => "migrate".to_owned(),
            CopyPrecondition::Recovering(recovery_id) => format!("joining={recovery_id}"),
        };
        let action = format!(
            "{verb} {} {}",
            write.max_ms.unwrap_or(0),
            write.replaces.as_deref().unwrap_or_default()
        );
        Self::write_hold(key, &action, write.value.as_str().into(), write.min_ms)
    }

    /// Builds the operation that deletes `key` if it contains `value`.
    ///
    /// An empty `value` matches any guard that has more than `ms` milliseconds left. A guard is a
    /// value that node recovery writes to block a lock.
    pub(crate) fn drop_hold(key: Arc<str>, value: Arc<str>, ms: u64) -> Self {
        Self::write_hold(key, "drop", value, ms)
    }

    /// Builds the operation that deletes a long hold after it has migrated to another group.
    ///
    /// It also deletes `entry` from the hold index. The node must store version `table` of the
    /// routing table.
    pub(crate) fn drop_moved_hold(key: Arc<str>, entry: Arc<str>, table: u64) -> Self {
        Self::write_hold(key, &format!("moved {table}"), entry, 1)
    }

    /// Builds the operation that reads one page of the node's hold index.
    ///
    /// The first cursor is `0`.
    pub(crate) fn read_hold_index(from: Arc<str>) -> Self {
        Self::ReadNotes { key: HOLD_INDEX_KEY.into(), keys: from }
    }

    /// Builds the operation that updates the node's hold index.
    ///
    /// Each entry has a TTL in milliseconds. A TTL of zero removes the entry.
    pub(crate) fn update_hold_index(members: &[(Arc<str>, u64)]) -> Self {
        let words: Vec<Arc<str>> = members
            .iter()
            .flat_map(|(member, ms)| [member.clone(), ms.to_string().into()])
            .collect();
        Self::Look { key: HOLD_INDEX_KEY.into(), keys: pack(&words) }
    }

    /// Builds the operation that reads the given lock keys. For a shared lock, the reply has only
    /// one holder.
    pub(crate) fn read_keys(keys: &[Arc<str>]) -> Self {
        Self::Scan { key: RECORD_KEY.into(), from: format!("={}", pack(keys)).into(), all: false }
    }

    /// Builds the operation that reads one page of the locks under `prefix`, with all their
    /// holders.
    ///
    /// The prefix is not passed as a key, because an ACL that denies it would fail the whole batch.
    pub(crate) fn scan_prefix(prefix: &str, cursor: &str) -> Self {
        Self::Scan { key: RECORD_KEY.into(), from: format!("{cursor} {prefix}").into(), all: true }
    }

    /// Builds the operation that reads one page of tombstones.
    ///
    /// They are ordered by latest expiry first. The page starts at offset `skip`.
    pub(crate) fn read_tombstones(skip: usize) -> Self {
        Self::ReadNotes { key: TOMBSTONE_KEY.into(), keys: skip.to_string().into() }
    }

    /// Builds the operation that reads or updates the decision to commit or abort a migration.
    ///
    /// See `migration_ballot.lua`.
    pub(crate) fn ballot(request: String) -> Self {
        Self::ReadNotes { key: BALLOT_KEY.into(), keys: request.into() }
    }

    /// Builds the operation that reads one page of the holders of the shared lock `key`. `from` is
    /// the cursor, or `None` for the first page.
    pub(crate) fn scan_holders(key: Arc<str>, from: Option<Arc<str>>) -> Self {
        Self::Scan {
            key,
            from: from.unwrap_or_else(|| format!("{HOLDER_CURSOR}0").into()),
            all: true,
        }
    }
}

/// Encodes several keys as one script argument. Each key is prefixed with its length and a colon,
/// because keys can contain any character.
pub fn pack<'a>(keys: impl IntoIterator<Item = &'a Arc<str>>) -> Arc<str> {
    let mut packed = String::new();
    for key in keys {
        packed.extend([&*key.len().to_string(), ":", key]);
    }
    packed.into()
}
