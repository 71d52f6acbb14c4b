//! The operations for which the released enum [`Op`] has no variant.
//!
//! A tombstone records that a lease has ended. A long hold is a lock key that outlives its lease,
//! and the hold index is the sorted set in which a node lists its long holds.

use std::sync::Arc;

use redlockd_engine::lease::LockValue;
use redlockd_engine::long_hold::HoldWrite;

use super::Op;
use super::reserved_keys::{BALLOT_KEY, HOLD_INDEX_KEY, RECORD_KEY, TOMBSTONE_KEY};

/// The precondition for copying a long hold to a node.
pub(crate) enum CopyPrecondition {
    Always,
    /// The node's routing table shows a migration in progress.
    Migrating,
    /// The node's current recovery from data loss has this ID.
    Recovering(Arc<str>),
}

/// The prefix of a cursor that pages through the holders of one shared lock.
pub(crate) const HOLDER_CURSOR: char = '@';

/// The decoded form of an [`Op`], with a separate variant for each kind of operation.
///
/// Each variant is documented on the `Op` constructor of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation<'a> {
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
    /// Builds the operation that stores tombstones.
    ///
    /// `members` lists the tombstones, separated by spaces. They last for `ms` milliseconds.
    ///
    /// `packed_keys` is empty, or has the lock key of each tombstone (see [`pack`]). The tombstone
    /// of a long hold lasts as long as its key.
    pub(crate) fn add_tombstones(members: Arc<str>, ms: u64, packed_keys: Arc<str>) -> Self {
        Operation::AddTombstones { members: &members, ms, packed_keys: &packed_keys }
            .on(TOMBSTONE_KEY)
    }

    /// Builds the operation that tests the Redis user's permissions. It runs `permissions.lua` on
    /// the scratch key `key`, and deletes that key.
    #[doc(hidden)]
    pub fn test_permissions(key: Arc<str>, has_quorum_counter: bool) -> Self {
        let text = if has_quorum_counter { "1" } else { "0" };
        Operation::TestPermissions { has_quorum_counter: text }.on(key)
    }

    /// Builds the operation that tests whether the server accepts writes.
    ///
    /// It runs `write_probe.lua` on the unused key `key_prefix` + `key`.
    #[doc(hidden)]
    pub fn probe_writes(key_prefix: &str, key: &str, has_quorum_counter: bool) -> Self {
        Operation::ProbeWrites { key: &[key_prefix, key].concat(), has_quorum_counter }.on(key)
    }

    /// Builds the operation that runs `action` from `holds.lua` on the lock `key`.
    fn write_hold(key: Arc<str>, action: &str, value: Arc<str>, ms: u64) -> Self {
        Operation::WriteHold { action, value: &value, ms }.on(key)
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
        Operation::ReadHoldIndex { cursor: &from }.on(HOLD_INDEX_KEY)
    }

    /// Builds the operation that updates the node's hold index.
    ///
    /// Each entry has a TTL in milliseconds. A TTL of zero removes the entry.
    pub(crate) fn update_hold_index(members: &[(Arc<str>, u64)]) -> Self {
        let words: Vec<Arc<str>> = members
            .iter()
            .flat_map(|(member, ms)| [member.clone(), ms.to_string().into()])
            .collect();
        Operation::UpdateHoldIndex { packed_members: &pack(&words) }.on(HOLD_INDEX_KEY)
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
        Operation::ReadTombstones { skip: &skip.to_string() }.on(TOMBSTONE_KEY)
    }

    /// Builds the operation that reads or updates the decision to commit or abort a migration.
    ///
    /// See `migration_ballot.lua`.
    pub(crate) fn ballot(request: String) -> Self {
        Operation::Ballot { request: &request }.on(BALLOT_KEY)
    }

    /// Builds the operation that reads one page of the holders of the shared lock `key`. `from` is
    /// the cursor, or `None` for the first page.
    pub(crate) fn scan_holders(key: Arc<str>, from: Option<Arc<str>>) -> Self {
        let cursor = from.unwrap_or_else(|| format!("{HOLDER_CURSOR}0").into());
        Operation::ScanHolders { cursor: &cursor }.on(key)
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
