//! The released methods that take or return an [`Op`]. They convert it, and call the method for
//! [`Operation`].

use std::slice;
use std::sync::Arc;

use futures::future::BoxFuture;
use redlockd_engine::lease::{HoldMode, LockValue, Ttl};
use redlockd_engine::membership::VoteStatus;
use tokio::time::Instant;

use crate::node::link::NodeLink;
use crate::node::link::operation_queue::{OperationQueue, QueueEntry, QueuePermit, ReplyHandler};
use crate::node::link::write_probe::WriteProbe;
use crate::node::membership::VoteEligibility;
use crate::node::pipeline::{CommandTransport, PipelinePlanner};
use crate::node::{
    BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, Key, NodeTimestamp, Op,
    Operation, ReleaseNotification,
};

/// An operation that is queued or in flight, with its reply handler.
pub struct QueuedOp {
    /// The operation.
    pub op: Arc<Op>,
    /// The handler that receives the node's reply.
    pub reply_to: Arc<dyn ReplyHandler>,
    posted_at: Instant,
    permit: QueuePermit,
}

impl Op {
    /// Builds the operation that releases an exclusive or shared lease.
    pub fn release(
        mode: HoldMode,
        key: Key,
        value: LockValue,
        wake: Option<ReleaseNotification>,
    ) -> Self {
        Self::from(&Operation::release(mode, key, value, wake))
    }

    /// Builds the operation that renews an exclusive or shared lease for `ttl`.
    pub fn renew(mode: HoldMode, key: Key, value: LockValue, ttl: Ttl) -> Self {
        Self::from(&Operation::renew(mode, key, value, ttl))
    }

    /// Builds the operation that restores a lease on a node that has lost it.
    pub fn repair(mode: HoldMode, key: Key, value: LockValue, ends_at: NodeTimestamp) -> Self {
        Self::from(&Operation::repair(mode, key, value, ends_at))
    }

    /// Builds the operation that moves a lease to another session by replacing the lease's secret
    /// value.
    pub fn adopt(mode: HoldMode, key: Key, old: LockValue, new: LockValue, ttl: Ttl) -> Self {
        Self::from(&Operation::adopt(mode, key, old, new, ttl))
    }

    /// Builds the operation that revokes a lease, so that it expires without further renewals.
    pub fn revoke(mode: HoldMode, key: Key, old: LockValue, new: LockValue) -> Self {
        Self::from(&Operation::revoke(mode, key, old, new))
    }

    /// Builds the operation that checks whether a node still holds a lease.
    pub fn check(mode: HoldMode, key: Key, value: LockValue) -> Self {
        Self::from(&Operation::check(mode, key, value))
    }

    /// Returns the keys that the operation accesses. Batching uses them to preserve the order of
    /// operations on one key.
    pub fn keys(&self) -> &[Key] {
        slice::from_ref(self.key())
    }

    /// Returns the requested TTL if the operation grants or extends a lease.
    pub fn granted_ttl(&self) -> Option<Ttl> {
        Operation::from(self).granted_ttl()
    }

    /// Returns whether the operation only releases a lease. Such operations are sent first.
    pub fn is_release(&self) -> bool {
        Operation::from(self).is_release()
    }

    /// Returns only the lock release in this operation, or `None` if it releases no lock.
    ///
    /// Only the release is resent after a lost connection.
    pub fn release_of(&self) -> Option<Self> {
        Operation::from(self).release_of().as_ref().map(Self::from)
    }

    /// Returns the secret lease values that this operation reads or writes.
    ///
    /// When a batch is reordered, a release of one of these values must stay behind this operation.
    pub fn ordered_values(&self) -> impl Iterator<Item = &LockValue> {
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

    #[doc(hidden)]
    pub fn test_permissions(key: Arc<str>, has_quorum_counter: bool) -> Self {
        Self::from(&Operation::test_permissions(key, has_quorum_counter))
    }

    #[doc(hidden)]
    pub fn probe_writes(key_prefix: &str, key: &str, has_quorum_counter: bool) -> Self {
        Self::from(&Operation::probe_writes(key_prefix, key, has_quorum_counter))
    }

    pub(crate) fn from_batch(batch: &[&Operation]) -> Vec<Self> {
        batch.iter().copied().map(Self::from).collect()
    }

    pub(crate) fn to_batch(batch: &[&Self]) -> Vec<Operation> {
        batch.iter().copied().map(Operation::from).collect()
    }

    /// Implements `call` for a connection that overrides `execute`.
    #[doc(hidden)]
    pub fn execute_on<'a>(
        connection: &'a dyn Connection,
        batch: &'a [&'a Self],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        Box::pin(async move {
            let operations = Self::to_batch(batch);
            connection.execute(&Vec::from_iter(&operations), limit).await
        })
    }

    /// Implements `call_overlapping` for a connection that overrides `execute_overlapping`.
    pub(crate) fn execute_overlapping_on<'a>(
        connection: &'a dyn Connection,
        batch: &'a [&'a Self],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        Box::pin(async move {
            let operations = Self::to_batch(batch);
            connection.execute_overlapping(&Vec::from_iter(&operations), limit).await
        })
    }
}

fn convert(op: impl Into<Arc<Op>>) -> Operation {
    Operation::from(&*op.into())
}

impl NodeLink {
    /// Queues an operation. If the queue is full or the node is unreachable, the handler
    /// immediately receives an unknown result.
    pub fn post(&self, op: impl Into<Arc<Op>>, reply_to: Arc<dyn ReplyHandler>, now: Instant) {
        self.submit(convert(op), reply_to, now);
    }

    /// Queues an acquire, and reserves capacity for its release. Returns `None` if the queue is
    /// full.
    pub fn post_acquire(
        &self,
        op: impl Into<Arc<Op>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) -> Option<QueuePermit> {
        self.submit_acquire(convert(op), reply_to, now)
    }

    /// Queues an operation with a permit from [`Self::post_acquire`].
    pub fn post_reserved(
        &self,
        permit: QueuePermit,
        op: impl Into<Arc<Op>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        self.submit_reserved(permit, convert(op), reply_to, now);
    }
}

impl OperationQueue {
    /// Queues an operation. If the queue is full or the node is unreachable, the handler
    /// immediately receives an unknown result.
    pub fn post(&self, op: impl Into<Arc<Op>>, reply_to: Arc<dyn ReplyHandler>, now: Instant) {
        self.submit(convert(op), reply_to, now);
    }

    /// Queues an acquire, and reserves capacity for its release. Returns `None` if the queue is
    /// full.
    pub fn post_acquire(
        &self,
        op: impl Into<Arc<Op>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) -> Option<QueuePermit> {
        self.submit_acquire(convert(op), reply_to, now)
    }

    /// Queues an operation with a permit from [`Self::post_acquire`].
    pub fn post_reserved(
        &self,
        permit: QueuePermit,
        op: impl Into<Arc<Op>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        self.submit_reserved(permit, convert(op), reply_to, now);
    }

    /// Puts lock releases back at the front of the queue after the connection broke.
    pub fn requeue(&self, releases: Vec<QueuedOp>) {
        self.requeue_entries(releases.into_iter().map(QueuedOp::into_entry).collect());
    }

    /// Waits until the queue is not empty, and returns up to `max` operations with lock releases
    /// first. Cancel safe.
    pub async fn next_batch(&self, max: usize) -> Vec<QueuedOp> {
        self.next_entries(max).await.into_iter().map(QueuedOp::from_entry).collect()
    }
}

impl QueuedOp {
    /// Converts this operation to a plain lock release, or returns `None` if it releases no lock.
    pub fn into_release(self) -> Option<Self> {
        self.into_entry().into_release().map(Self::from_entry)
    }

    fn from_entry(entry: QueueEntry) -> Self {
        let QueueEntry { op, reply_to, posted_at, _permit: permit, .. } = entry;
        Self { op: Arc::new(Op::from(&*op)), reply_to, posted_at, permit }
    }

    fn into_entry(self) -> QueueEntry {
        let Self { op, reply_to, posted_at, permit } = self;
        QueueEntry {
            op: Arc::new(convert(op)),
            reply_to,
            posted_at,
            has_failed: false,
            _permit: permit,
        }
    }
}

impl PipelinePlanner {
    /// Runs a batch of operations. An error means that the outcome of every operation is unknown.
    pub async fn call(
        &self,
        wire: &impl CommandTransport,
        batch: &[&Op],
        limit: BatchRoundTripLimit,
    ) -> Result<BatchReplies, ConnectionError> {
        let operations = Op::to_batch(batch);
        self.execute(wire, &Vec::from_iter(&operations), limit).await
    }
}

impl VoteEligibility {
    /// Returns why the node's reply to `op` does not count as a vote, or `None` if it counts.
    pub fn rejection(&self, op: &Op, is_migrating: bool) -> Option<&VoteStatus> {
        self.rejection_of(&op.into(), is_migrating)
    }
}

impl WriteProbe {
    /// Returns a test write if one is due. If `periodic` is set, healthy servers are tested too.
    pub fn due(&self, now: Instant, periodic: bool, secret: impl FnOnce() -> u128) -> Option<Op> {
        self.due_operation(now, periodic, secret).as_ref().map(Op::from)
    }
}
