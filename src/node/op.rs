//! What a node can be asked to do.

use std::slice;
use std::sync::Arc;

use crate::engine::lease::{LockValue, Mode, Ttl};
use crate::engine::lessons::Lesson;
use crate::engine::membership::RecordChange;

use super::NodeTime;

/// How a release is told to other proxies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakeUp {
    /// Which proxy says so: it knows already.
    pub sender: Arc<str>,
}

/// A lock's key on a node: prefix and name.
pub type Key = Arc<str>;

/// One operation: a node does all of it, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Set our value unless another one is there.
    Acquire {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// From now.
        ttl: Ttl,
        /// With the quorum counter: which of the node's buckets counts.
        bucket: Option<u16>,
    },
    /// Raise a bucket of the quorum counter while our value is there.
    RaiseBucket {
        /// The lock's.
        key: Key,
        /// Ours.
        value: LockValue,
        /// Which.
        bucket: u16,
        /// To this at least.
        token: u64,
    },
    /// Tell a part of the quorum counter.
    TellCounters {
        /// The counters' key.
        key: Key,
        /// Where the last part ended; `0` at first.
        from: Arc<str>,
    },
    /// Bring a part of a newcomer's quorum counter up.
    LiftCounters {
        /// The counters' key.
        key: Key,
        /// The newcomer's; empty: whoever it is.
        mark: Arc<str>,
        /// What buckets that were never used stand at.
        base: u64,
        /// Buckets to these numbers at least: `bucket=number`, with commas between them.
        numbers: Arc<str>,
    },
    /// Delete our value.
    Release {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// Who is told of it; `None`, if it was no lease.
        wake: Option<WakeUp>,
    },
    /// Give a lock that is being released to a waiter. Carries the release: see [`Op::release_of`].
    HandOver {
        /// Where.
        key: Key,
        /// What is released.
        old: LockValue,
        /// The waiter's.
        new: LockValue,
        /// Of the waiter, from now.
        ttl: Ttl,
        /// With the quorum counter: which of the node's buckets counts.
        bucket: Option<u16>,
        /// Who is told if nothing but the release is left of it.
        wake: WakeUp,
    },
    /// Let the TTL of our value count from now.
    Renew {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// From now.
        ttl: Ttl,
    },
    /// Let the lease of one value go on as another's.
    Adopt {
        /// Where.
        key: Key,
        /// What the lease has been known by.
        old: LockValue,
        /// What it is to be known by.
        new: LockValue,
        /// From now.
        ttl: Ttl,
    },
    /// Let a lease stand here too, whose lock is on its way from one group of nodes to another.
    Half {
        /// Where.
        key: Key,
        /// What it is known by.
        value: LockValue,
        /// What it was known by before.
        before: LockValue,
        /// From now.
        ttl: Ttl,
        /// With the quorum counter: which of the node's buckets counts.
        bucket: Option<u16>,
        /// Alone, or with others.
        mode: Mode,
    },
    /// Let a lease run out that no renewal finds any more.
    Revoke {
        /// Where.
        key: Key,
        /// What the lease has been known by.
        old: LockValue,
        /// What takes its place for the time that is left.
        new: LockValue,
    },
    /// Give a lock back that no caller gets for a while still.
    Keep {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// What no caller can release.
        keeper: LockValue,
        /// From now.
        ms: u64,
    },
    /// Put our value back where it is missing.
    Repair {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// When the lease ends, on this node's own clock.
        ends_at: NodeTime,
    },
    /// Share a lock with others who do, unless somebody has it alone or goes first.
    Join {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// From now.
        ttl: Ttl,
        /// For how long we have waited.
        waited_ms: u64,
        /// With the quorum counter: which of the node's buckets counts.
        bucket: Option<u16>,
    },
    /// Share it no more.
    Leave {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// Who is told of it if we were the last; `None`, if it was no lease.
        wake: Option<WakeUp>,
    },
    /// Let our share last for a TTL from now.
    Prolong {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// From now; `None`: only look.
        ttl: Option<Ttl>,
    },
    /// Put our share back where it is missing.
    Restore {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
        /// When the lease ends, on this node's own clock.
        ends_at: NodeTime,
    },
    /// Let a lease, alone or shared, go on as a share under another value.
    Swap {
        /// Where.
        key: Key,
        /// What the lease has been known by.
        old: LockValue,
        /// What it is to be known by.
        new: LockValue,
        /// From now; `None`: for the time that it has.
        ttl: Option<Ttl>,
    },
    /// Keep those out who want to share a lock and have waited for less time.
    GoFirst {
        /// Where.
        key: Key,
        /// Who waits.
        who: Arc<str>,
        /// For how long.
        waited_ms: u64,
        /// For how long they are told; 0: not any more.
        ms: u64,
    },
    /// Look whether our value is there.
    Check {
        /// Where.
        key: Key,
        /// Ours.
        value: LockValue,
    },
    /// Look what is there.
    Inspect {
        /// Where.
        key: Key,
    },
    /// Tell a part of the locks whose keys begin alike.
    Scan {
        /// How they begin.
        key: Key,
        /// Where the last part ended; `0` at first.
        from: Arc<str>,
        /// Each of those who share a lock, and not only the last.
        all: bool,
    },
    /// Tell some locks, as a scan does, with all who share them.
    Look {
        /// How their keys begin: whatever comes first of them.
        key: Key,
        /// Their keys, as [`super::script::pack`] packs them.
        keys: Arc<str>,
    },
    /// Tell which slots of a semaphore are taken.
    Slots {
        /// The first slot's.
        key: Key,
        /// How many it has.
        slots: u32,
        /// What the values of one request begin with; empty: of none.
        request: Arc<str>,
    },
    /// Leave a note for other proxies.
    Note {
        /// Where.
        key: Key,
        /// What it says.
        text: Arc<str>,
        /// For how long it stands.
        ms: u64,
        /// Where all such notes are listed.
        list: Key,
    },
    /// Leave a note about a lease.
    Describe {
        /// Where.
        key: Key,
        /// What it says. Below the first line stays what was there, if this has one line.
        line: Arc<str>,
        /// For how long it stands.
        ms: u64,
        /// The note about the same lease when it had another value.
        before: Option<Key>,
    },
    /// Read notes.
    ReadNotes {
        /// The first one's.
        key: Key,
        /// Their keys, as [`super::script::pack`] packs them.
        keys: Arc<str>,
    },
    /// Take fencing tokens.
    Tokens {
        /// The counter's key.
        key: Key,
        /// How many; none only looks.
        count: usize,
    },
    /// Let the counter count in a new block, and take tokens of it.
    GiveBlock {
        /// The counter's key.
        key: Key,
        /// How many.
        count: usize,
        /// Where the block ends.
        end: u64,
        /// Whose data the server has.
        replid: Arc<str>,
    },
    /// Enter the end of a new block.
    RaiseBlock {
        /// Where.
        key: Key,
        /// If it is later.
        end: u64,
        /// The process that it is for.
        owner: Arc<str>,
    },
    /// Change what a node keeps about itself, and the block end with it that it may vote with.
    Record {
        /// Where.
        key: Key,
        /// From what to what.
        change: RecordChange,
    },
    /// Give a newcomer a lock that the others hold, or take one away that they do not hold any more.
    Teach {
        /// Where.
        key: Key,
        /// The newcomer's.
        mark: Arc<str>,
        /// What the others hold, or do not hold any more.
        lesson: Lesson,
    },
    /// Let a part of the locks of a node last longer whose clock was set ahead.
    Lengthen {
        /// How their keys begin.
        key: Key,
        /// The node's.
        mark: Arc<str>,
        /// By so much.
        ms: u64,
        /// Where the last part ended; `0` at first.
        from: Arc<str>,
    },
    /// Tell whose data the node has.
    Replication {
        /// None that it acts on.
        key: Key,
    },
}

/// What is done to a lease depends on how its lock is held.
impl Op {
    /// Deletes our value.
    pub fn release(mode: Mode, key: Key, value: LockValue, wake: Option<WakeUp>) -> Self {
        match mode {
            Mode::Alone => Self::Release { key, value, wake },
            Mode::Shared => Self::Leave { key, value, wake },
        }
    }

    /// Lets our value last for `ttl` from now.
    pub fn renew(mode: Mode, key: Key, value: LockValue, ttl: Ttl) -> Self {
        match mode {
            Mode::Alone => Self::Renew { key, value, ttl },
            Mode::Shared => Self::Prolong { key, value, ttl: Some(ttl) },
        }
    }

    /// Puts our value back where it is missing.
    pub fn repair(mode: Mode, key: Key, value: LockValue, ends_at: NodeTime) -> Self {
        match mode {
            Mode::Alone => Self::Repair { key, value, ends_at },
            Mode::Shared => Self::Restore { key, value, ends_at },
        }
    }

    /// Lets the lease go on under another value.
    pub fn adopt(mode: Mode, key: Key, old: LockValue, new: LockValue, ttl: Ttl) -> Self {
        match mode {
            Mode::Alone => Self::Adopt { key, old, new, ttl },
            Mode::Shared => Self::Swap { key, old, new, ttl: Some(ttl) },
        }
    }

    /// Lets the lease run out under a value that no renewal finds.
    pub fn revoke(mode: Mode, key: Key, old: LockValue, new: LockValue) -> Self {
        match mode {
            Mode::Alone => Self::Revoke { key, old, new },
            Mode::Shared => Self::Swap { key, old, new, ttl: None },
        }
    }

    /// Looks whether our value is there.
    pub fn check(mode: Mode, key: Key, value: LockValue) -> Self {
        match mode {
            Mode::Alone => Self::Check { key, value },
            Mode::Shared => Self::Prolong { key, value, ttl: None },
        }
    }

    /// Where it acts. What is about one of these keys keeps its place before or behind it.
    pub fn keys(&self) -> &[Key] {
        slice::from_ref(self.key())
    }

    /// The first of them, and for most operations the only one.
    pub fn key(&self) -> &Key {
        match self {
            Self::Acquire { key, .. }
            | Self::HandOver { key, .. }
            | Self::Release { key, .. }
            | Self::Renew { key, .. }
            | Self::Adopt { key, .. }
            | Self::Half { key, .. }
            | Self::Revoke { key, .. }
            | Self::Keep { key, .. }
            | Self::Repair { key, .. }
            | Self::Join { key, .. }
            | Self::Leave { key, .. }
            | Self::Prolong { key, .. }
            | Self::Restore { key, .. }
            | Self::Swap { key, .. }
            | Self::GoFirst { key, .. }
            | Self::Check { key, .. }
            | Self::Inspect { key }
            | Self::Scan { key, .. }
            | Self::Slots { key, .. }
            | Self::Note { key, .. }
            | Self::Describe { key, .. }
            | Self::ReadNotes { key, .. }
            | Self::Tokens { key, .. }
            | Self::Record { key, .. }
            | Self::Look { key, .. }
            | Self::Teach { key, .. }
            | Self::Lengthen { key, .. }
            | Self::Replication { key }
            | Self::GiveBlock { key, .. }
            | Self::RaiseBlock { key, .. }
            | Self::RaiseBucket { key, .. }
            | Self::TellCounters { key, .. }
            | Self::LiftCounters { key, .. } => key,
        }
    }

    /// For how long a lease shall last by it, if it grants or prolongs one.
    pub fn grants_for(&self) -> Option<Ttl> {
        match self {
            Self::Acquire { ttl, .. }
            | Self::HandOver { ttl, .. }
            | Self::Renew { ttl, .. }
            | Self::Adopt { ttl, .. }
            | Self::Half { ttl, .. }
            | Self::Join { ttl, .. } => Some(*ttl),
            Self::Prolong { ttl, .. } | Self::Swap { ttl, .. } => *ttl,
            _ => None,
        }
    }

    /// Whether it does nothing but free a key: goes first.
    pub fn is_release(&self) -> bool {
        matches!(self, Self::Release { .. } | Self::Leave { .. })
    }

    /// The release in it, which survives the loss of a connection.
    pub fn release_of(&self) -> Option<Self> {
        match self {
            // One that comes late keeps the lock no longer than its lease would have.
            Self::Release { .. } | Self::Leave { .. } | Self::Keep { .. } => Some(self.clone()),
            Self::HandOver { key, old, wake, .. } => {
                Some(Self::Release { key: key.clone(), value: old.clone(), wake: Some(wake.clone()) })
            }
            _ => None,
        }
    }

    /// The values that have to be as they were when this was posted: a release of them must not be sent before.
    pub fn goes_before_release_of(&self) -> impl Iterator<Item = &LockValue> {
        let (one, other) = match self {
            Self::HandOver { old, new, .. }
            | Self::Adopt { old, new, .. }
            | Self::Revoke { old, new, .. }
            | Self::Swap { old, new, .. } => (Some(new), Some(old)),
            Self::Keep { value, keeper, .. } => (Some(value), Some(keeper)),
            Self::Half { value, before, .. } => (Some(value), Some(before)),
            Self::Acquire { value, .. }
            | Self::Repair { value, .. }
            | Self::Renew { value, .. }
            | Self::RaiseBucket { value, .. }
            | Self::Join { value, .. }
            | Self::Prolong { value, .. }
            | Self::Restore { value, .. }
            | Self::Check { value, .. } => (Some(value), None),
            _ => (None, None),
        };
        one.into_iter().chain(other)
    }
}
