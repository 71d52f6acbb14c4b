//! The operations that a proxy can run on a Redis node.
//!
//! A tombstone records that a lease has ended. A long hold is a lock key that outlives its lease,
//! and the hold index is the sorted set in which a node lists its long holds.

use std::sync::Arc;

use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::{MembershipRecordChange, ReplicaFlagAction};
use redlockd_engine::operations::long_hold::HoldWrite;
use redlockd_engine::recovery::resync_writes::ResyncOp;

use super::operands::NodeTimestamp;
use super::reserved_keys::{
    BALLOT_KEY, HOLD_INDEX_KEY, RECORD_KEY, REPLICA_FLAG_KEY, TOMBSTONE_KEY,
};

mod properties;

pub use super::operands::{Key, ReleaseNotification};

/// The precondition for copying a long hold to a node.
pub enum CopyPrecondition {
    /// The copy needs no precondition.
    Always,
    /// The node's routing table shows a migration in progress.
    Migrating,
    /// The node's current recovery from data loss has this ID.
    Recovering(Arc<str>),
}

/// The prefix of a cursor that pages through the holders of one shared lock.
pub(crate) const HOLDER_CURSOR: char = '@';

/// An operation that runs atomically on one Redis node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a constructor below describes the undocumented fields")]
pub enum Operation {
    /// Acquires an exclusive lock by setting its Redis key, unless another lease holds the lock.
    Acquire {
        /// The lock's Redis key.
        key: Key,
        /// The secret value of the new lease.
        value: LockValue,
        /// The TTL of the new lease.
        ttl: Ttl,
        /// The index of the fencing token counter to increment, or `None` if the node should not
        /// increment one.
        bucket: Option<u16>,
    },
    /// Raises a fencing token counter to at least `token`, if the node still holds the lease.
    RaiseBucket {
        /// The lock's Redis key.
        key: Key,
        /// The lease value that the key must hold.
        value: LockValue,
        /// The index of the fencing token counter to raise, derived from a hash of the lock name.
        bucket: u16,
        /// The fencing token that the counter must be raised to.
        token: u64,
    },
    /// Reads one page of the fencing token counters that the node stores.
    ReadCounters {
        /// The key of the Redis hash that stores the fencing token counters.
        key: Key,
        /// The `HSCAN` cursor, `0` for the first page.
        from: Arc<str>,
    },
    /// Raises several of the node's fencing token counters to given minimum values, usually while
    /// the node recovers from data loss.
    RaiseCounters {
        /// The key of the Redis hash that stores the fencing token counters.
        key: Key,
        /// The ID of the node recovery that this operation is part of, or empty if there is none.
        ///
        /// If it is not empty, the node ignores the operation unless that recovery is in progress.
        recovery_id: Arc<str>,
        /// The lowest value from which an unused fencing token counter may start.
        base: u64,
        /// The minimum values of the fencing token counters, as comma-separated `index=value`
        /// pairs.
        numbers: Arc<str>,
    },
    /// Releases an exclusive lock by deleting its Redis key, if the key still contains `value`.
    Release {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to release.
        value: LockValue,
        /// The pub/sub notification that wakes waiters at other proxies.
        ///
        /// `None` when cleaning up after a failed acquire attempt.
        wake: Option<ReleaseNotification>,
    },
    /// Releases a lock and grants it to a waiter in one step. See also [`Operation::release_of`].
    HandOver {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to release.
        old: LockValue,
        /// The value of the waiter's new lease.
        new: LockValue,
        /// The TTL of the waiter's new lease.
        ttl: Ttl,
        /// The index of the fencing token counter to increment, or `None` if the node should not
        /// increment one.
        bucket: Option<u16>,
        /// The notification that wakes other waiters if the handover falls back to a plain release.
        wake: ReleaseNotification,
    },
    /// Renews an exclusive lease by resetting the TTL of its Redis key, if the key still contains
    /// `value`.
    Renew {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to renew.
        value: LockValue,
        /// The new TTL, counted from when the node runs the operation.
        ttl: Ttl,
    },
    /// Replaces the value of an exclusive lease, so that another proxy can take the lease over.
    Adopt {
        /// The lock's Redis key.
        key: Key,
        /// The lease's current value.
        old: LockValue,
        /// The lease's new secret value, which replaces `old`.
        new: LockValue,
        /// The new TTL, counted from when the node runs the operation.
        ttl: Ttl,
    },
    /// Copies a lease to a second group of Redis nodes while its lock is migrating to that group.
    CopyLease {
        /// The lock's Redis key.
        key: Key,
        /// The lease's current value.
        value: LockValue,
        /// A previous value of the same lease, which the copy is allowed to overwrite.
        before: LockValue,
        /// The TTL of the copy, counted from when the node runs the operation.
        ttl: Ttl,
        /// The index of the fencing token counter to increment, or `None` if the node should not
        /// increment one.
        bucket: Option<u16>,
        /// Whether the lease is exclusive or shared.
        mode: HoldMode,
    },
    /// Revokes a lease by replacing its secret value, so that the holder cannot renew it.
    ///
    /// The TTL is unchanged. The operation also applies if the lease's value has changed because it
    /// moved to another session.
    Revoke {
        /// The lock's Redis key.
        key: Key,
        /// The lease's current value.
        old: LockValue,
        /// The placeholder value that marks the lease as revoked until it expires.
        new: LockValue,
    },
    /// Releases a lease, but keeps an exclusive lock unavailable for another `ms` milliseconds.
    ///
    /// A shared or revoked lease is released without that delay.
    EndLease {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to release.
        value: LockValue,
        /// The placeholder value that occupies the lock's key after the release. No caller can
        /// release it.
        keeper: LockValue,
        /// How long the lock stays unavailable after the release, in milliseconds.
        ms: u64,
    },
    /// Restores an exclusive lease on a node that has lost its key.
    Repair {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to restore.
        value: LockValue,
        /// The lease's expiry time on this node's clock.
        ends_at: NodeTimestamp,
    },
    /// Acquires a shared (read) lock, unless the lock is held exclusively or a waiting writer has
    /// priority.
    AcquireShared {
        /// The lock's Redis key.
        key: Key,
        /// The secret value of the new lease.
        value: LockValue,
        /// The TTL of the new lease.
        ttl: Ttl,
        /// How long this reader has waited for the lock, in milliseconds. Only writers that have
        /// waited longer have priority over it.
        waited_ms: u64,
        /// The index of the fencing token counter to increment, or `None` if the node should not
        /// increment one.
        bucket: Option<u16>,
    },
    /// Removes a holder from a shared lock.
    ReleaseShared {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to release.
        value: LockValue,
        /// The pub/sub notification that wakes waiters when the lock's last holder leaves.
        ///
        /// `None` when cleaning up after a failed acquire attempt.
        wake: Option<ReleaseNotification>,
    },
    /// Renews a shared lease, or only checks that it is still held.
    ///
    /// If the lease with this value is exclusive, a renewal also downgrades it to shared.
    RenewShared {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to renew or check.
        value: LockValue,
        /// The new TTL, or `None` to only check the lease.
        ttl: Option<Ttl>,
    },
    /// Restores a shared lease on a node that has lost it.
    RepairShared {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to restore.
        value: LockValue,
        /// The lease's expiry time on this node's clock.
        ends_at: NodeTimestamp,
    },
    /// Replaces an exclusive or shared lease with a shared lease that has a new value.
    ReplaceShared {
        /// The lock's Redis key.
        key: Key,
        /// The lease's current value.
        old: LockValue,
        /// The value that replaces the current one.
        new: LockValue,
        /// The new TTL, or `None` to keep the remaining TTL.
        ttl: Option<Ttl>,
    },
    /// Sets or removes a marker that gives a waiting writer priority over readers.
    ///
    /// The marker blocks only readers that have waited less time than the writer.
    WriterIntent {
        /// The lock's Redis key.
        key: Key,
        /// The ID of the waiting writer.
        waiter_id: Arc<str>,
        /// The time that the writer has waited, in milliseconds.
        waited_ms: u64,
        /// The TTL of the waiting writer's marker, in milliseconds. Zero removes the marker.
        ms: u64,
    },
    /// Checks whether a lease is still held, exclusively or shared. If the lease's value has
    /// changed, for example through a revocation or a move to another session, returns the new
    /// value.
    Check {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to check.
        value: LockValue,
    },
    /// Reads a key's value and remaining TTL.
    Inspect {
        /// The Redis key to read.
        key: Key,
    },
    /// Reads one page of the locks whose keys have a given prefix.
    Scan {
        /// The key prefix to match.
        key: Key,
        /// The `SCAN` cursor, `0` for the first page.
        from: Arc<str>,
        /// Whether to list every holder of a shared lock, instead of only the one that expires
        /// last.
        all: bool,
    },
    /// Reads the holders and remaining TTLs of the given locks, including every holder of a shared
    /// lock.
    ///
    /// The reply has the same format as that of `Scan`.
    ReadLocks {
        /// A key or prefix that stands in for `keys` when operations are ordered within a batch.
        key: Key,
        /// The keys to read, encoded by [`super::operation::pack`].
        keys: Arc<str>,
    },
    /// Reads which slots of a semaphore are taken.
    Slots {
        /// The semaphore's Redis key, which is also the lock key of its first slot.
        key: Key,
        /// The number of slots in the semaphore.
        slots: u32,
        /// The lease value prefix that identifies the current acquire request. May be empty.
        ///
        /// It identifies the semaphore slots that the request already holds.
        request: Arc<str>,
    },
    /// Like `Slots`, but only estimates when a slot of a large, full semaphore expires.
    EstimateSlots { key: Key, slots: u32, request: Arc<str> },
    /// Stores a diagnostic report about this proxy's waiters, with a TTL.
    ///
    /// Also lists the report in an index, so that other proxies can find it.
    WriteNote {
        /// The Redis key under which to store the diagnostic report.
        key: Key,
        /// The text of the diagnostic report.
        text: Arc<str>,
        /// The TTL of the diagnostic report, in milliseconds.
        ms: u64,
        /// The Redis key of the index that lists the diagnostic reports of all proxies.
        list: Key,
    },
    /// Stores diagnostic metadata about a lease.
    WriteMetadata {
        /// The Redis key of the lease's metadata.
        key: Key,
        /// The lease's diagnostic metadata, as lines of text.
        ///
        /// A single line replaces only the first stored line. This keeps the reason for holding the
        /// lock, which follows it.
        line: Arc<str>,
        /// The metadata's TTL in milliseconds.
        ms: u64,
        /// The key of the lease's old metadata, if the lease's secret value has changed.
        ///
        /// The reason for holding the lock is copied from there.
        before: Option<Key>,
    },
    /// Reads the diagnostic information that proxies have stored about waiters and leases, with the
    /// remaining TTL of each entry.
    ReadNotes {
        /// The first of the keys to read, used only to order the operation within its batch.
        key: Key,
        /// The Redis keys to read, encoded by [`super::operation::pack`].
        keys: Arc<str>,
    },
    /// Takes fencing tokens from the counter server.
    Tokens {
        /// The Redis key of the counter on the counter server.
        key: Key,
        /// The number of tokens to take. Zero only reads the counter.
        count: usize,
    },
    /// Assigns a newly reserved token range to the counter server, and takes `count` tokens from
    /// it.
    AssignBlock {
        /// The Redis key of the counter on the counter server.
        key: Key,
        /// The number of tokens to take.
        count: usize,
        /// The highest fencing token in the newly reserved range.
        end: u64,
        /// The current Redis replication ID of the counter server.
        ///
        /// It is stored with the token block, so that the block is not reused after a failover.
        replid: Arc<str>,
    },
    /// Reserves the fencing tokens up to `end`, by storing `end` on the node as the new upper
    /// limit.
    ///
    /// The stored value is never lowered.
    RaiseBlock {
        /// The Redis key that stores the highest fencing token reserved so far.
        key: Key,
        /// The highest fencing token in the newly reserved range.
        end: u64,
        /// The Redis `run_id` of the server that will issue the reserved fencing tokens.
        owner: Arc<str>,
    },
    /// Replaces the cluster membership data stored on the node, if it still has the expected value.
    ///
    /// Can also raise the stored upper end of the reserved range of fencing tokens.
    Record {
        /// The Redis key that stores the node's cluster membership data.
        key: Key,
        /// The membership data that the node is expected to store, and its replacement.
        change: MembershipRecordChange,
    },
    /// Copies one lease to a node that is recovering from data loss, or deletes the copy if the
    /// lease has ended.
    Resync {
        /// The lock's Redis key.
        key: Key,
        /// The ID of the node's current recovery from data loss. The node ignores the operation if
        /// the ID is out of date.
        recovery_id: Arc<str>,
        /// The lease to write to the recovering node, or to delete from it.
        resync_op: ResyncOp,
    },
    /// Extends lock TTLs to compensate for a forward jump of the node's clock.
    ///
    /// Each operation processes one `SCAN` page of keys.
    ExtendLocks {
        /// The prefix of all lock keys.
        key: Key,
        /// The ID of the node's current recovery from data loss. The node ignores the operation if
        /// the ID is out of date.
        recovery_id: Arc<str>,
        /// The time to add to each lock's TTL, in milliseconds.
        ms: u64,
        /// The `SCAN` cursor, `0` for the first page.
        from: Arc<str>,
    },
    /// Reads the node's replication state with `INFO`.
    Replication {
        /// An unused key. It exists only because every operation must have a key.
        key: Key,
    },
    /// Stores tombstones.
    AddTombstones { key: Key, members: Arc<str>, ms: u64, packed_keys: Arc<str> },
    /// Reads one page of tombstones.
    ReadTombstones { key: Key, skip: Arc<str> },
    /// Tests the Redis user's permissions.
    TestPermissions { key: Key, has_quorum_counter: bool },
    /// Tests whether the server accepts writes.
    ProbeWrites { key: Key, probed_key: Key, has_quorum_counter: bool },
    /// Reads or updates the decision to commit or abort a migration.
    Ballot { key: Key, request: Arc<str> },
    /// Updates and reads the flag that a replica has followed the server.
    ReplicaFlag { key: Key, action: ReplicaFlagAction },
    /// Updates and reads the server's identity.
    Identity { key: Key, packed_update: Arc<str> },
    /// Reads one page of the hold index.
    ReadHoldIndex { key: Key, cursor: Arc<str> },
    /// Adds or removes entries of the hold index.
    UpdateHoldIndex { key: Key, packed_members: Arc<str> },
    /// Extends, copies or deletes a long hold.
    WriteHold { key: Key, action: Arc<str>, value: Arc<str>, ms: u64 },
    /// Reads one page of the holders of a shared lock.
    ScanHolders { key: Key, cursor: Arc<str> },
}

impl Operation {
    /// Builds the operation that releases an exclusive or shared lease.
    pub fn release(
        mode: HoldMode,
        key: Key,
        value: LockValue,
        wake: Option<ReleaseNotification>,
    ) -> Self {
        match mode {
            HoldMode::Exclusive => Self::Release { key, value, wake },
            HoldMode::Shared => Self::ReleaseShared { key, value, wake },
        }
    }

    /// Builds the operation that renews an exclusive or shared lease for `ttl`.
    pub fn renew(mode: HoldMode, key: Key, value: LockValue, ttl: Ttl) -> Self {
        match mode {
            HoldMode::Exclusive => Self::Renew { key, value, ttl },
            HoldMode::Shared => Self::RenewShared { key, value, ttl: Some(ttl) },
        }
    }

    /// Builds the operation that restores a lease on a node that has lost it.
    pub fn repair(mode: HoldMode, key: Key, value: LockValue, ends_at: NodeTimestamp) -> Self {
        match mode {
            HoldMode::Exclusive => Self::Repair { key, value, ends_at },
            HoldMode::Shared => Self::RepairShared { key, value, ends_at },
        }
    }

    /// Builds the operation that moves a lease to another session by replacing the lease's secret
    /// value.
    pub fn adopt(mode: HoldMode, key: Key, old: LockValue, new: LockValue, ttl: Ttl) -> Self {
        match mode {
            HoldMode::Exclusive => Self::Adopt { key, old, new, ttl },
            HoldMode::Shared => Self::ReplaceShared { key, old, new, ttl: Some(ttl) },
        }
    }

    /// Builds the operation that checks whether a node still holds a lease.
    pub fn check(mode: HoldMode, key: Key, value: LockValue) -> Self {
        match mode {
            HoldMode::Exclusive => Self::Check { key, value },
            HoldMode::Shared => Self::RenewShared { key, value, ttl: None },
        }
    }

    /// Builds the operation that stores tombstones.
    ///
    /// `members` lists the tombstones, separated by spaces. They last for `ms` milliseconds.
    ///
    /// `packed_keys` is empty, or has the lock key of each tombstone (see [`pack`]). The tombstone
    /// of a long hold lasts as long as its key.
    pub fn add_tombstones(members: Arc<str>, ms: u64, packed_keys: Arc<str>) -> Self {
        Self::AddTombstones { key: TOMBSTONE_KEY.into(), members, ms, packed_keys }
    }

    /// Builds the operation that tests the Redis user's permissions. It runs `permissions.lua` on
    /// the scratch key `key`, and deletes that key.
    pub fn test_permissions(key: Arc<str>, has_quorum_counter: bool) -> Self {
        Self::TestPermissions { key, has_quorum_counter }
    }

    /// Builds the operation that tests whether the server accepts writes.
    ///
    /// It runs `write_probe.lua` on the unused key `key_prefix` + `key`.
    pub fn probe_writes(key_prefix: &str, key: &str, has_quorum_counter: bool) -> Self {
        Self::ProbeWrites {
            key: key.into(),
            probed_key: [key_prefix, key].concat().into(),
            has_quorum_counter,
        }
    }

    /// Builds the operation that runs `action` from `holds.lua` on the lock `key`.
    fn write_hold(key: Arc<str>, action: &str, value: Arc<str>, ms: u64) -> Self {
        Self::WriteHold { key, action: action.into(), value, ms }
    }

    /// Builds the operation that turns a lock key into a long hold.
    ///
    /// It extends the key's TTL to `ms`, and adds the key to the hold index.
    pub fn extend_hold(key: Arc<str>, value: &LockValue, ms: u64) -> Self {
        Self::write_hold(key, "extend", value.as_str().into(), ms)
    }

    /// Builds the operation that copies a long hold to a node, if the node meets `condition`.
    pub fn copy_hold(key: Arc<str>, write: &HoldWrite, condition: &CopyPrecondition) -> Self {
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
    pub fn drop_hold(key: Arc<str>, value: Arc<str>, ms: u64) -> Self {
        Self::write_hold(key, "drop", value, ms)
    }

    /// Builds the operation that deletes a long hold after it has migrated to another group.
    ///
    /// It also deletes `entry` from the hold index. The node must store version `table` of the
    /// routing table.
    pub fn drop_moved_hold(key: Arc<str>, entry: Arc<str>, table: u64) -> Self {
        Self::write_hold(key, &format!("moved {table}"), entry, 1)
    }

    /// Builds the operation that reads one page of the node's hold index.
    ///
    /// The first cursor is `0`.
    pub fn read_hold_index(from: Arc<str>) -> Self {
        Self::ReadHoldIndex { key: HOLD_INDEX_KEY.into(), cursor: from }
    }

    /// Builds the operation that updates the node's hold index.
    ///
    /// Each entry has a TTL in milliseconds. A TTL of zero removes the entry.
    pub fn update_hold_index(members: &[(Arc<str>, u64)]) -> Self {
        let words: Vec<Arc<str>> = members
            .iter()
            .flat_map(|(member, ms)| [member.clone(), ms.to_string().into()])
            .collect();
        Self::UpdateHoldIndex { key: HOLD_INDEX_KEY.into(), packed_members: pack(&words) }
    }

    /// Builds the operation that stores `canary` in the hold index, to detect a later pruning.
    pub fn watch_overflow_marker(canary: Arc<str>) -> Self {
        let packed_members = pack(&[canary, "watch".into()]);
        Self::UpdateHoldIndex { key: HOLD_INDEX_KEY.into(), packed_members }
    }

    /// Builds the operation that deletes the hold index's overflow marker, unless the node has
    /// pruned since it stored `canary`.
    pub fn clear_overflow_marker(canary: Arc<str>) -> Self {
        let packed_members = pack(&[canary, "clear".into()]);
        Self::UpdateHoldIndex { key: HOLD_INDEX_KEY.into(), packed_members }
    }

    /// Builds the operation that reads the given lock keys. For a shared lock, the reply has only
    /// one holder.
    pub fn read_keys(keys: &[Arc<str>]) -> Self {
        Self::Scan { key: RECORD_KEY.into(), from: format!("={}", pack(keys)).into(), all: false }
    }

    /// Builds the operation that reads one page of the locks under `prefix`, with all their
    /// holders.
    ///
    /// The prefix is not passed as a key, because an ACL that denies it would fail the whole batch.
    pub fn scan_prefix(prefix: &str, cursor: &str) -> Self {
        Self::Scan { key: RECORD_KEY.into(), from: format!("{cursor} {prefix}").into(), all: true }
    }

    /// Builds the operation that reads one page of tombstones.
    ///
    /// They are ordered by latest expiry first. The page starts at offset `skip`.
    pub fn read_tombstones(skip: usize) -> Self {
        Self::ReadTombstones { key: TOMBSTONE_KEY.into(), skip: skip.to_string().into() }
    }

    /// Builds the operation that applies `action` to the server's replica flag.
    pub fn replica_flag(action: ReplicaFlagAction) -> Self {
        Self::ReplicaFlag { key: REPLICA_FLAG_KEY.into(), action }
    }

    /// Builds the operation that reads or updates the decision to commit or abort a migration.
    ///
    /// See `migration_ballot.lua`.
    pub fn ballot(request: String) -> Self {
        Self::Ballot { key: BALLOT_KEY.into(), request: request.into() }
    }

    /// Builds the operation that reads one page of the holders of the shared lock `key`. `from` is
    /// the cursor, or `None` for the first page.
    pub fn scan_holders(key: Arc<str>, from: Option<Arc<str>>) -> Self {
        let cursor = from.unwrap_or_else(|| format!("{HOLDER_CURSOR}0").into());
        Self::ScanHolders { key, cursor }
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
