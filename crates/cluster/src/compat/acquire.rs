//! The request and failure types of the released API. `acquire_encoding` converts them.

use std::sync::Arc;
use std::time::Duration;

use redlockd_engine::keyspace::multi_key::KeyToLock;
use redlockd_engine::lease::{HoldMode, LockName, OwnerLabel, Ttl};
use redlockd_engine::waiting::deadlock::DeadlockCycle;
use redlockd_engine::waiting::wait_queue::QueueFull;
use tokio::time::Instant;

use crate::coordinator::acquire::request::{CallerInfo, GroupMigrationRole, QueuePosition};
use crate::coordinator::{NoQuorum, NodeDiagnostic};
use crate::trace::Trace;

/// The validated parameters of an acquire request.
#[derive(Clone, Debug)]
pub struct AcquireSpec {
    /// The name of the lock.
    pub name: LockName,
    /// Whether to lock exclusively or shared.
    pub mode: HoldMode,
    /// The number of semaphore slots, any one of which satisfies the request. 1 for a plain lock.
    pub slots: u32,
    /// The requested lifetime of the lease.
    pub ttl: Ttl,
    /// The maximum time to wait for the lock. Zero means that the caller does not queue.
    pub wait: Duration,
    /// The caller's self-chosen owner label, which other clients can see.
    pub owner: Option<OwnerLabel>,
    /// Whether to fail instead of granting the lock without a fencing token.
    pub token_required: bool,
    /// The client's request ID and attempt number, which make retries idempotent.
    pub request: Option<(Vec<u8>, u32)>,
    /// The minimum validity that the caller accepts, in milliseconds.
    pub min_validity_ms: u64,
    /// The time at which the proxy received the request.
    pub received: Instant,
    /// The client's deadline, if it set one.
    pub deadline: Option<Instant>,
    /// All keys to lock for a multi-key lease, or `None` for a single key.
    pub bundle: Option<Arc<[KeyToLock]>>,
    /// The caller's address and reason, and the leases that it already holds.
    pub about: Arc<CallerInfo>,
    /// The trace context of the request.
    pub trace: Trace,
    /// Whether this request targets the old or the new node group, if the lock is migrating.
    pub half: GroupMigrationRole,
}

/// The reason why an acquire failed. Any values that the attempt wrote are cleaned up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AcquireFailure {
    /// Another caller holds the lock.
    Contended {
        /// The holder's owner label.
        owner: Option<OwnerLabel>,
        /// The estimated time until the lock might be free.
        retry_after: Duration,
        /// Whether a quorum reported the same holder. If so, the lock stays held until it is
        /// released or expires.
        settled: bool,
        /// The number of shared holders, or 0 for an exclusive lock.
        sharers: u32,
        /// The caller's position in this proxy's wait queue.
        line: QueuePosition,
        /// The name of the lock that is held by another caller, if the request was for several
        /// locks.
        name: Option<LockName>,
    },
    /// The lock's wait queue is full.
    LineFull(QueueFull),
    /// The proxy has too many queued requests to serve this one before its deadline.
    Overloaded {
        /// The estimated time that the request would have waited to be served.
        expected: Duration,
    },
    /// Too few nodes replied to reach a quorum.
    NoQuorum(NoQuorum),
    /// A fencing token was required, but the counter did not issue one.
    NoToken(NodeDiagnostic),
    /// The votes or the fencing token arrived so late that too little of the lease's TTL remained.
    TooLate {
        /// The time from the start of the attempt to the last reply.
        elapsed: Duration,
        /// The requested TTL.
        ttl: Ttl,
    },
    /// The request was aborted to break the given deadlock.
    Circle(Arc<DeadlockCycle>),
    /// The client's deadline passed.
    Deadline,
    /// The proxy is shutting down.
    Draining,
}
