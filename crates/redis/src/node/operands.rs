//! The values that an operation on a Redis node carries, besides those of the engine.

use std::sync::Arc;

/// A request to announce a lock release over Redis pub/sub, which wakes waiters at other proxies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseNotification {
    /// The ID of the releasing proxy, which lets it ignore its own message.
    pub sender: Arc<str>,
}

/// The precondition for copying a long hold to a node.
pub enum CopyPrecondition {
    /// The copy needs no precondition.
    Always,
    /// The node's routing table shows a migration in progress.
    Migrating,
    /// The node's current recovery from data loss has this ID.
    Recovering(Arc<str>),
}

/// A Redis key. For a lock, this is the key prefix followed by the lock name.
pub type Key = Arc<str>;

/// A timestamp from a Redis node's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeTimestamp {
    /// Microseconds since the Unix epoch.
    pub micros: u64,
}

impl NodeTimestamp {
    /// Adds `ms` milliseconds, saturating on overflow.
    pub fn plus_millis(self, ms: u64) -> Self {
        Self { micros: self.micros.saturating_add(ms.saturating_mul(1_000)) }
    }

    /// Returns the Unix time in milliseconds, rounded down.
    pub fn as_millis(self) -> u64 {
        self.micros / 1_000
    }
}
