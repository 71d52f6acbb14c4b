//! The released form of the operations on a Redis node. The proxy itself uses `Operation`.

use std::sync::Arc;

use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::MembershipRecordChange;
use redlockd_engine::recovery::resync_writes::ResyncOp;

use crate::node::operands::{Key, NodeTimestamp, ReleaseNotification};

/// An operation that runs atomically on one Redis node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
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
    TellCounters {
        /// The key of the Redis hash that stores the fencing token counters.
        key: Key,
        /// The `HSCAN` cursor, `0` for the first page.
        from: Arc<str>,
    },
    /// Raises several of the node's fencing token counters to given minimum values, usually while
    /// the node recovers from data loss.
    LiftCounters {
        /// The key of the Redis hash that stores the fencing token counters.
        key: Key,
        /// The ID of the node recovery that this operation is part of, or empty if there is none.
        ///
        /// If it is not empty, the node ignores the operation unless that recovery is in progress.
        mark: Arc<str>,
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
    /// Releases a lock and grants it to a waiter in one step. See also [`Op::release_of`].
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
    Half {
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
    Keep {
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
    Join {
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
    Leave {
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
    Prolong {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to renew or check.
        value: LockValue,
        /// The new TTL, or `None` to only check the lease.
        ttl: Option<Ttl>,
    },
    /// Restores a shared lease on a node that has lost it.
    Restore {
        /// The lock's Redis key.
        key: Key,
        /// The value of the lease to restore.
        value: LockValue,
        /// The lease's expiry time on this node's clock.
        ends_at: NodeTimestamp,
    },
    /// Replaces an exclusive or shared lease with a shared lease that has a new value.
    Swap {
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
    GoFirst {
        /// The lock's Redis key.
        key: Key,
        /// The ID of the waiting writer.
        who: Arc<str>,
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
    Look {
        /// A key or prefix that stands in for `keys` when operations are ordered within a batch.
        key: Key,
        /// The keys to read, encoded by [`crate::node::operation::pack`].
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
    /// Stores a diagnostic report about this proxy's waiters, with a TTL.
    ///
    /// Also lists the report in an index, so that other proxies can find it.
    Note {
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
    Describe {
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
        /// The Redis keys to read, encoded by [`crate::node::operation::pack`].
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
    GiveBlock {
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
    Teach {
        /// The lock's Redis key.
        key: Key,
        /// The ID of the node's current recovery from data loss. The node ignores the operation if
        /// the ID is out of date.
        mark: Arc<str>,
        /// The lease to write to the recovering node, or to delete from it.
        lesson: ResyncOp,
    },
    /// Extends lock TTLs to compensate for a forward jump of the node's clock.
    ///
    /// Each operation processes one `SCAN` page of keys.
    Lengthen {
        /// The prefix of all lock keys.
        key: Key,
        /// The ID of the node's current recovery from data loss. The node ignores the operation if
        /// the ID is out of date.
        mark: Arc<str>,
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
}
