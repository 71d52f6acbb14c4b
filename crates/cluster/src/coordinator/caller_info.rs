//! Caller details that accompany an acquire request.

use redlockd_engine::waiting::wait_report::HeldLease;

/// Details about the caller of an acquire, used mainly for diagnostics and deadlock detection.
#[derive(Clone, Debug, Default)]
pub struct CallerInfo {
    /// The caller's network address.
    pub peer: String,
    /// The caller's free-text reason for acquiring the lock.
    pub reason: String,
    /// The leases that the caller claims to hold while it waits.
    ///
    /// If they include a shared lease on the requested lock, the request skips ahead of waiting
    /// writers.
    pub holds: Vec<HeldLease>,
    /// Whether the caller allows its request to be aborted to break a deadlock.
    pub aborts_on_deadlock: bool,
    /// Whether to revoke the current holder's lease before waiting.
    pub takes_over: bool,
    /// Whether the caller has permission to see all locks.
    pub sees_all: bool,
}
