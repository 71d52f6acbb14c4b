//! Decoded replies from Redis nodes, and the errors that keep a node from voting.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::format_duration;

use crate::lease::resync_guard::is_guard;
use crate::lease::{LockValue, OwnerLabel};
use crate::membership::{ReplicationInfo, ServerState, VoteStatus};

/// One node's reply to one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The operation succeeded: the node set, deleted or restored the caller's value.
    Yes,
    /// The node stores the caller's value.
    Held {
        /// The key's remaining time before the operation, in milliseconds.
        left_ms: u64,
    },
    /// The lock's key contains a value other than the caller's.
    ///
    /// For an acquire, this is a refusal. For a lookup, it describes the current holder.
    Other(StoredLock),
    /// The node does not store the caller's value (release or renewal), or the lock is free
    /// (lookup).
    Absent,
    /// The counter server issued a range of consecutive fencing tokens.
    Tokens {
        /// The highest token in the range.
        last: u64,
        /// The highest token that the counter server may issue before a new block must be reserved.
        block_end: u64,
        /// The counter server's Redis `run_id`.
        run_id: Arc<str>,
    },
    /// The node granted the lock and incremented the lock's fencing token counter.
    Counted {
        /// The new value of the node's fencing token counter for the lock.
        number: u64,
    },
    /// The node deleted the caller's value and published a release notification.
    Released {
        /// The number of subscribers that received the notification. `None` if the node denied
        /// `PUBLISH`.
        subscribers: Option<u32>,
    },
    /// The node passed a released lock directly to the next waiter, by replacing the holder's value
    /// with the waiter's.
    HandedOver {
        /// Whether the node still stored the previous holder's value. If `false`, the key was
        /// missing.
        released: bool,
        /// The new value of the node's fencing token counter for the lock. `None` if the lock nodes
        /// do not issue the fencing tokens.
        number: Option<u64>,
        /// The reason why the node did not vote for the next holder, or `None` if it did.
        ///
        /// Either storing the next holder's value failed, or the node cannot vote.
        no_vote: Option<NodeErrorKind>,
    },
    /// One page of a scan of the node's fencing token counters.
    Counters {
        /// The initial value of each of the node's fencing token counters.
        base: u64,
        /// The cursor for the next page. `0` after the last page.
        next: Arc<str>,
        /// The fencing token counters on this page, as `(bucket, value)` pairs. Lock names are
        /// hashed into buckets, and each bucket has one counter.
        numbers: Vec<(u16, u64)>,
    },
    /// One page of a scan of the locks with a given key prefix.
    Scanned {
        /// The cursor for the next page. `0` after the last page.
        next: Arc<str>,
        /// The keys on this page and their contents. Long values are truncated.
        locks: Vec<(Arc<str>, StoredLock)>,
    },
    /// The state of each slot of a semaphore.
    Slots {
        /// One byte per semaphore slot: `0` if free, `1` if taken, `2` if taken by an earlier
        /// attempt of the same request.
        taken: Arc<[u8]>,
        /// Milliseconds until the first semaphore slot expires, if all slots are taken. `None` if a
        /// slot is free or none expires.
        full_for_ms: Option<u64>,
    },
    /// The values of the requested metadata keys, each with its remaining TTL in milliseconds.
    ///
    /// Such keys store lease metadata or a proxy's list of waiters.
    ///
    /// The values are in request order. A missing key has an empty value.
    Notes(Vec<(Arc<str>, u64)>),
    /// The ballot that decides whether a migration commits or aborts.
    Ballot {
        /// The version of the routing table that started the migration, or 0 if there is no ballot.
        number: u64,
        /// The counter in favour of a commit.
        commit: u32,
        /// The counter in favour of an abort.
        abort: u32,
        /// The time for which the node has stored that routing table.
        age: Duration,
    },
    /// The node's replication state and the input of the safety checks, from `INFO`.
    Replication(ReplicationInfo, Box<ServerState>),
    /// The `run_id` of the process that a replica has followed. Empty if there is none.
    ReplicaFlag(Arc<str>),
    /// The counter server needs a new block of fencing tokens: it has too few left, or no block.
    NoBlock {
        /// The counter server's Redis `run_id`.
        run_id: Arc<str>,
    },
    /// The request failed, and the operation may or may not have taken effect.
    Unknown(NodeError),
}

/// The content of one lock key on one node.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoredLock {
    /// The lock value, which is the holder's secret. For a shared lock, the value of the lease that
    /// expires last.
    ///
    /// `None` if the key has another Redis type. Empty if the lock is free but reserved for a
    /// caller that has waited longer.
    pub value: Option<Arc<[u8]>>,
    /// Milliseconds until the key expires. `None` if it has no expiry.
    pub left_ms: Option<u64>,
    /// The number of shared holders. 0 for an exclusive lock.
    pub shared_holders: u32,
}

impl StoredLock {
    /// Returns whether the key expires in more than `ms` milliseconds, or never.
    pub fn outlasts(&self, ms: u64) -> bool {
        self.left_ms.is_none_or(|left_ms| left_ms > ms)
    }

    /// Returns whether the value is a guard, a placeholder for an unknown holder.
    ///
    /// A node's recovery writes it to keep the key blocked.
    pub(crate) fn is_guard(&self) -> bool {
        if mutant!("guards-deny") {
            return false;
        }
        self.value.as_deref().is_some_and(is_guard)
    }

    /// Returns whether the stored value is exactly `value`.
    pub(crate) fn is(&self, value: &LockValue) -> bool {
        self.value.as_deref() == Some(value.as_str().as_bytes())
    }

    /// Returns the holder's public owner label, if the value has one.
    pub fn owner(&self) -> Option<OwnerLabel> {
        LockValue::public_label(self.value.as_deref()?)
    }
}

impl fmt::Debug for StoredLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredLock")
            .field("owner", &self.owner())
            .field("wrong_type", &self.value.is_none())
            .field("left_ms", &self.left_ms)
            .field("shared_holders", &self.shared_holders)
            .finish()
    }
}

/// A failure to get a vote from a node, and whether the operation might have reached it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeError {
    /// The cause of the failure.
    pub kind: NodeErrorKind,
    /// `false` only if the operation was certainly never sent, so that there is nothing to clean
    /// up.
    pub may_have_landed: bool,
}

/// The reason why a node did not vote on an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeErrorKind {
    /// The node did not reply within this timeout.
    Timeout(Duration),
    /// An earlier request to the node has timed out. Nothing more is sent until the node replies.
    Silent,
    /// The proxy is not connected to the node. Contains the last connection error.
    Down(Arc<str>),
    /// The connection broke while the operation was in flight.
    ConnectionLost(Arc<str>),
    /// The server cannot be used as a node, for example because it is a replica. Contains the
    /// reason.
    Unfit(Arc<str>),
    /// The node replied but is not allowed to vote, for example because it lost data or its clock
    /// jumped.
    NoVote(VoteStatus),
    /// The circuit breaker has suspended the node after repeated timeouts. A successful probe
    /// restores it.
    Suspended,
    /// The proxy's request queue for this node is full.
    QueueFull,
    /// The server replied with an error.
    ServerError(Arc<str>),
    /// The attempt ended before the operation was sent or answered.
    NotAwaited,
}

impl NodeErrorKind {
    /// Returns the value of the metric label for this error.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Timeout(_) => "timeout",
            Self::Silent => "silent",
            Self::Down(_) => "down",
            Self::ConnectionLost(_) => "connection_lost",
            Self::Unfit(_) => "unfit",
            Self::NoVote(_) => "no_vote",
            Self::Suspended => "suspended",
            Self::QueueFull => "mailbox_full",
            Self::ServerError(_) => "server_error",
            Self::NotAwaited => "not_awaited",
        }
    }
}

/// The part of a timeout error that names the setting to raise.
const TIMEOUT_SETTING: &str = "see nodes.timeout, or fencing.timeout for a counter server";

impl fmt::Display for NodeErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timeout(after) => {
                write!(
                    f,
                    "timeout: no answer within {} ({TIMEOUT_SETTING})",
                    format_duration(*after)
                )
            }
            Self::Silent => {
                write!(f, "timeout: an earlier request is still unanswered ({TIMEOUT_SETTING})")
            }
            Self::Down(what) => write!(f, "down: {what}"),
            Self::ConnectionLost(what) => write!(f, "connection lost: {what}"),
            Self::Unfit(what) => write!(f, "unfit: {what}"),
            Self::NoVote(status) => status.fmt(f),
            Self::Suspended => {
                write!(
                    f,
                    "suspended: several consecutive requests timed out ({TIMEOUT_SETTING}); the \
                     proxy probes the node twice a second"
                )
            }
            Self::QueueFull => write!(f, "the proxy's request queue for this node is full"),
            Self::ServerError(what) => write!(f, "error from the server: {what}"),
            Self::NotAwaited => {
                write!(f, "not awaited: the attempt ended before this node replied")
            }
        }
    }
}
