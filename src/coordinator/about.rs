//! What callers say of themselves.

use crate::engine::waits::Holds;

/// What a caller says of itself, for people and for those who wait for it. Never asked when a lock is granted.
#[derive(Clone, Debug, Default)]
pub struct About {
    /// From where it calls.
    pub peer: String,
    /// Why it wants the lock.
    pub reason: String,
    /// What it has meanwhile.
    pub holds: Vec<Holds>,
    /// It would rather be refused than wait in a circle.
    pub refuses: bool,
    /// It has the holder's lease revoked before it waits.
    pub takes_over: bool,
    /// It may see all locks.
    pub sees_all: bool,
}
