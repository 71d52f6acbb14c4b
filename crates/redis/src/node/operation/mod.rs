//! The operations that a proxy can run on a Redis node.
//!
//! A variant of [`Operation`] is for an operation that every lease needs, or that the link must
//! understand. All others are named calls (see [`super::calls`]).

use std::sync::Arc;

use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::{MembershipRecordChange, ReplicaFlagAction};

use super::operands::NodeTimestamp;
use super::reserved_keys::{REPLICA_FLAG_KEY, TOMBSTONE_KEY};

mod ordering;
mod properties;
mod script_call;

pub use super::operands::{CopyPrecondition, Key, ReleaseNotification};
pub(in crate::node) use ordering::OrderingConstraint;
pub use script_call::{Argument, Function, ReplyFormat, ScriptCall};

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
    /// Reads one page of the locks whose keys have a given prefix. A shared lock shows only the
    /// holder that expires last.
    Scan {
        /// The key prefix to match.
        key: Key,
        /// The `SCAN` cursor, `0` for the first page.
        from: Arc<str>,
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
    /// Reads the node's replication state with `INFO`.
    Replication {
        /// An unused key. It exists only because every operation must have a key.
        key: Key,
    },
    /// Stores tombstones, which record that leases have ended.
    AddTombstones { key: Key, members: Arc<str>, ms: u64, packed_keys: Arc<str> },
    /// Updates and reads the flag that a replica has followed the server.
    ReplicaFlag { key: Key, action: ReplicaFlagAction },
    /// Runs a named call.
    Call(ScriptCall),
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

    /// Builds the operation that applies `action` to the server's replica flag.
    pub fn replica_flag(action: ReplicaFlagAction) -> Self {
        Self::ReplicaFlag { key: REPLICA_FLAG_KEY.into(), action }
    }

    /// Returns the Lua function if the operation is a named call.
    pub fn function(&self) -> Option<Function> {
        if let Self::Call(call) = self { Some(call.function) } else { None }
    }

    /// Returns the arguments after the key if the operation is a named call of `function`.
    pub fn arguments_of(&self, function: Function) -> Option<&[Argument]> {
        let Self::Call(call) = self else { return None };
        (call.function == function).then_some(&call.arguments)
    }
}

/// Encodes the lock keys of tombstones as one script argument. Each key is prefixed with its length
/// and a colon, because keys can contain any character.
pub fn pack<'a>(keys: impl IntoIterator<Item = &'a Arc<str>>) -> Arc<str> {
    let mut packed = String::new();
    for key in keys {
        packed.extend([&*key.len().to_string(), ":", key]);
    }
    packed.into()
}
