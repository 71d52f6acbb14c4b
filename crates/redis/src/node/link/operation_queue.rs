//! The bounded, ordered queue of operations for one node. Operations fail immediately while the
//! node is unreachable, unless they wait for a late reply.
//!
//! Every operation holds a permit, and every `SET` also reserves one for the release that it might
//! need. A full queue can therefore reject a `SET`, but never loses its release.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use redlockd_engine::lease::LockValue;
use redlockd_engine::membership::preflight::FailureCause;
use redlockd_engine::mutant;
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use rustc_hash::{FxBuildHasher, FxHashSet};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::late_replies::LateReplyPolicy;
use crate::node::pipeline::is_plain_set;
use crate::node::{LinkError, Operation, ReplyMetadata};

/// The maximum number of lease releases queued for an unreachable node.
///
/// This bounds memory during an outage, and the keys of dropped releases expire anyway. Cleanups of
/// failed attempts are exempt.
const MAX_RELEASES_WHILE_DOWN: usize = 1_024;

/// The maximum number of lease releases queued for a node that is connected but has timed out.
///
/// The limit is higher than for a disconnected node, because the reply might arrive at any moment.
pub(super) const MAX_RELEASES_WHILE_SILENT: usize = 16_384;

/// The smallest number of operations that is efficient to send to Redis as one batch.
///
/// At this size, the operations cost Redis about as much time as the fixed overhead of the call.
const MIN_EFFICIENT_BATCH: usize = 24;

/// A callback that receives the reply to a node operation. It runs on the connection's task, so it
/// must be fast and must not block.
pub trait ReplyHandler: Send + Sync {
    /// Returns whether the operation should still be sent. Called just before sending.
    fn on_sending(&self, _node: NodeIndex) -> bool {
        true
    }

    /// Returns an up-to-date fencing token request to send in place of the queued one.
    ///
    /// Returns `None` if no more tokens are needed.
    ///
    /// Called just before sending.
    fn updated_token_request(&self) -> Option<Operation> {
        None
    }

    /// Returns whether the operation is for a lock that is migrating between two groups of Redis
    /// nodes.
    ///
    /// Such a lock must be held in both groups.
    fn is_migrating(&self) -> bool {
        false
    }

    /// Returns the reply handler to use if the operation falls back to a plain lock release.
    ///
    /// This applies to a handover, which releases a lock and grants it to the next waiter in one
    /// operation.
    fn for_release(&self) -> Option<Arc<dyn ReplyHandler>> {
        None
    }

    /// Handles a node's reply to an operation.
    ///
    /// After a timeout it may be called a second time, with the late reply. `metadata` is `None` if
    /// the operation is not known to have run.
    fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>);
}

/// A reply handler that discards the reply.
pub struct DiscardReplyHandler;

impl ReplyHandler for DiscardReplyHandler {
    fn on_reply(&self, _: NodeIndex, _: Reply, _: Option<ReplyMetadata>) {}
}

/// The state of the connection to a node, which decides whether operations are sent or fail
/// immediately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// The node is connected and responding.
    Up,
    /// A call has timed out. Until the node responds, other operations fail immediately, unless
    /// their quorum needs this node.
    Silent,
    /// The node is not connected. Contains the last connection error.
    Down(LinkError),
    /// The server is reachable but must not be used. Contains the reason.
    Unfit(Arc<str>),
    /// The circuit breaker is open after repeated timeouts. Only health checks are sent.
    Suspended,
}

impl Reachability {
    fn error_kind(&self) -> Option<NodeErrorKind> {
        match self {
            Self::Up => None,
            Self::Silent => Some(NodeErrorKind::Silent),
            Self::Down(what) => Some(NodeErrorKind::Down(what.message.clone())),
            Self::Unfit(what) => Some(NodeErrorKind::Unfit(what.clone())),
            Self::Suspended => Some(NodeErrorKind::Suspended),
        }
    }
}

/// A reservation of capacity for one operation in a node's queue, released on drop.
#[derive(Debug)]
pub struct QueuePermit {
    /// A shared `Arc` whose strong count tracks the number of permits in use.
    _taken: Arc<()>,
}

/// An operation that is queued or in flight, with its reply handler.
pub(crate) struct QueueEntry {
    /// The operation, shared by all nodes that it is sent to.
    pub op: Arc<Operation>,
    /// The handler that receives the node's reply.
    pub reply_to: Arc<dyn ReplyHandler>,
    pub(crate) posted_at: Instant,
    /// Whether the handler has received a failure. Only releases stay queued after that.
    pub(crate) has_failed: bool,
    pub(crate) _permit: QueuePermit,
}

impl QueueEntry {
    fn refresh_token_count(mut self) -> Self {
        if let Operation::Tokens { .. } = *self.op
            && let Some(more) = self.reply_to.updated_token_request()
        {
            self.op = more.into();
        }
        self
    }

    /// Converts this queued operation to a plain lock release, or returns `None` if the operation
    /// does not release a lock.
    pub(crate) fn into_release(mut self) -> Option<Self> {
        if !self.op.is_release() {
            self.op = self.op.release_of()?.into();
            self.reply_to =
                self.reply_to.for_release().unwrap_or_else(|| Arc::new(DiscardReplyHandler));
        }
        Some(self)
    }
}

/// The queue of operations that have not yet been sent to one node.
pub struct OperationQueue {
    node: NodeIndex,
    state: Mutex<OperationQueueState>,
    arrived: Notify,
    permits_in_use: Arc<()>,
    capacity: usize,
    /// How long to keep a lock release queued while the node is unreachable. This is the maximum
    /// lease TTL, after which the key has expired anyway.
    release_ttl: Duration,
    /// Unset until the node belongs to a coordinator. No operation then waits for a late reply.
    pub(super) late_replies: OnceLock<LateReplyPolicy>,
}

struct OperationQueueState {
    queue: VecDeque<QueueEntry>,
    reach: Reachability,
    /// True if the task that sends batches waits for an operation.
    is_sender_waiting: bool,
}

impl OperationQueue {
    /// Creates a queue for up to `capacity` operations. Lock releases that cannot be sent are
    /// dropped after `release_ttl`.
    pub fn new(node: NodeIndex, capacity: usize, release_ttl: Duration) -> Self {
        let reach = Reachability::Down(LinkError::new(FailureCause::Timeout, "not connected yet"));
        Self {
            node,
            state: Mutex::new(OperationQueueState {
                queue: VecDeque::new(),
                reach,
                is_sender_waiting: false,
            }),
            arrived: Notify::new(),
            permits_in_use: Arc::default(),
            capacity,
            release_ttl,
            late_replies: OnceLock::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, OperationQueueState> {
        // No critical section can panic halfway, so the data of a poisoned lock is consistent.
        self.state.lock()
    }

    /// Reserves room for one operation in the queue, if fewer than `capacity` permits are in use.
    ///
    /// The check is not atomic, so the limit can be exceeded by up to one permit per thread.
    fn try_reserve(&self, capacity: usize) -> Option<QueuePermit> {
        if self.permits_in_use() >= capacity {
            return None;
        }
        Some(QueuePermit { _taken: self.permits_in_use.clone() })
    }

    fn permits_in_use(&self) -> usize {
        Arc::strong_count(&self.permits_in_use) - 1
    }

    /// Returns the queue capacity that applies to `op`. Lock releases get twice the normal
    /// capacity, so that other operations cannot crowd them out.
    fn capacity_for(&self, op: &Operation) -> usize {
        if op.is_release() { 2 * self.capacity } else { self.capacity }
    }

    /// Queues an operation for the node.
    ///
    /// If the queue is full or the node is unreachable, the handler immediately receives an unknown
    /// result. A release for an unreachable node stays queued, up to a limit.
    pub fn submit(
        &self,
        op: impl Into<Arc<Operation>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        let op = op.into();
        match self.try_reserve(self.capacity_for(&op)) {
            Some(permit) => self.enqueue(op, reply_to, permit, now, MAX_RELEASES_WHILE_DOWN),
            None => self.refuse(&*reply_to, NodeErrorKind::QueueFull),
        }
    }

    /// Queues an operation that acquires a lock, and reserves queue capacity for releasing the lock
    /// later. Returns `None` if the queue is full.
    ///
    /// Pass the returned permit to [`OperationQueue::submit_reserved`].
    pub fn submit_acquire(
        &self,
        op: impl Into<Arc<Operation>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) -> Option<QueuePermit> {
        let op = op.into();
        let permit = self.try_reserve(self.capacity);
        let reserved = self.try_reserve(self.capacity);
        let Some((permit, reserved)) = permit.zip(reserved) else {
            self.refuse(&*reply_to, NodeErrorKind::QueueFull);
            // A handover must still release the old lease when there is no room for the new one.
            if let (Some(release), Some(to)) = (op.release_of(), reply_to.for_release()) {
                self.submit(release, to, now);
            }
            return None;
        };

        self.enqueue(op, reply_to, permit, now, MAX_RELEASES_WHILE_DOWN);
        Some(reserved)
    }

    /// Queues an operation with a reserved permit, so it cannot fail for lack of capacity.
    pub fn submit_reserved(
        &self,
        permit: QueuePermit,
        op: impl Into<Arc<Operation>>,
        reply_to: Arc<dyn ReplyHandler>,
        now: Instant,
    ) {
        self.enqueue(op.into(), reply_to, permit, now, usize::MAX);
    }

    /// Adds an operation to the queue, or fails it immediately if the node is unreachable.
    ///
    /// In that case, a lock release within the operation is still queued, provided that the queue
    /// is shorter than `keep`.
    fn enqueue(
        &self,
        op: Arc<Operation>,
        reply_to: Arc<dyn ReplyHandler>,
        permit: QueuePermit,
        now: Instant,
        keep: usize,
    ) {
        let entry = QueueEntry { op, reply_to, posted_at: now, has_failed: false, _permit: permit };
        let mut state = self.state();
        let Some(error_kind) = state.reach.error_kind() else {
            state.queue.push_back(entry);

            let is_sender_waiting = std::mem::take(&mut state.is_sender_waiting);
            drop(state);
            if is_sender_waiting {
                self.arrived.notify_one();
            }
            return;
        };

        let is_silent = state.reach == Reachability::Silent;
        if is_silent && self.waits_for_late_reply(&entry, now) {
            state.queue.push_back(entry);
            return;
        }

        let reply_to = entry.reply_to.clone();
        let keep = if is_silent { keep.max(MAX_RELEASES_WHILE_SILENT) } else { keep };
        if state.queue.len() < keep {
            state.queue.extend(QueueEntry { has_failed: true, ..entry }.into_release());
        }

        drop(state);
        self.refuse(&*reply_to, error_kind);
    }

    /// Returns whether `entry` keeps waiting, although a call to the node has timed out.
    pub(super) fn waits_for_late_reply(&self, entry: &QueueEntry, now: Instant) -> bool {
        let policy = self.late_replies.get();
        policy.is_some_and(|policy| policy.waits(&entry.op, entry.posted_at, now))
    }

    fn refuse(&self, reply_to: &dyn ReplyHandler, kind: NodeErrorKind) {
        reply_to.on_reply(
            self.node,
            Reply::Unknown(NodeError { kind, may_have_landed: false }),
            None,
        );
    }

    /// Updates the node's reachability. If the node is not up, the queued operations fail, unless
    /// they wait for a late reply. Releases stay queued after their failure.
    pub fn set_reach(&self, reach: Reachability, now: Instant) {
        let mut state = self.state();
        state.reach = reach;
        let Some(kind) = state.reach.error_kind() else {
            drop(state);
            self.arrived.notify_one();
            return;
        };

        // Handlers are called and dropped only after the mutex is unlocked.
        let mut unanswered = Vec::new();
        let mut dropped = Vec::new();
        let is_silent = state.reach == Reachability::Silent;
        for entry in std::mem::take(&mut state.queue) {
            if is_silent && self.waits_for_late_reply(&entry, now) {
                state.queue.push_back(entry);
                continue;
            }

            if !entry.has_failed {
                unanswered.push(entry.reply_to.clone());
            }

            if entry.op.release_of().is_some() && now - entry.posted_at < self.release_ttl {
                state.queue.extend(QueueEntry { has_failed: true, ..entry }.into_release());
            } else {
                dropped.push(entry);
            }
        }
        drop(state);

        for reply_to in &unanswered {
            self.refuse(&**reply_to, kind.clone());
        }
    }

    /// Puts lock releases back at the front of the queue after the connection broke.
    ///
    /// They are resent once the proxy has reconnected and checked the server.
    pub(crate) fn requeue_entries(&self, releases: Vec<QueueEntry>) {
        let mut state = self.state();
        for entry in releases.into_iter().rev() {
            state.queue.push_front(QueueEntry { has_failed: true, ..entry });
        }
    }

    /// Waits until an operation is queued. Cancel safe.
    pub(super) async fn wait_for_entry(&self) {
        while self.is_empty_and_register() {
            self.arrived.notified().await;
        }
    }

    /// Returns whether the queue is empty. If so, the next operation wakes the calling task.
    fn is_empty_and_register(&self) -> bool {
        let mut state = self.state();
        state.is_sender_waiting = state.queue.is_empty();
        state.is_sender_waiting
    }

    /// Waits until the queue is not empty, and returns up to `max` operations with lock releases
    /// first. Cancel safe.
    pub(crate) async fn next_entries(&self, max: usize) -> Vec<QueueEntry> {
        // Let the tasks that the last replies woke run first, so that their operations join this
        // batch.
        if self.len() < MIN_EFFICIENT_BATCH {
            tokio::task::yield_now().await;
        }
        loop {
            let batch = self.take(max);
            if !batch.is_empty() {
                return batch;
            }
            // The batch can be empty because all its entries were cancelled, with more still
            // queued.
            self.wait_for_entry().await;
        }
    }

    fn take(&self, max: usize) -> Vec<QueueEntry> {
        self.drain(self.state(), max)
    }

    /// Returns the next batch of up to `max` operations, provided that the node is up and that
    /// `allows` accepts all of them.
    pub(super) fn take_if_all(
        &self,
        max: usize,
        allows: impl Fn(&Operation) -> bool,
    ) -> Option<Vec<QueueEntry>> {
        let state = self.state();
        let may_send = state.reach == Reachability::Up
            && state.queue.iter().take(max).all(|entry| allows(&entry.op));
        if may_send { Some(self.drain(state, max)) } else { None }
    }

    /// Removes up to `max` operations from the queue. Returns those that are not cancelled, in
    /// sending order.
    fn drain(&self, mut state: MutexGuard<'_, OperationQueueState>, max: usize) -> Vec<QueueEntry> {
        let count = state.queue.len().min(max);
        let taken: Vec<QueueEntry> = state.queue.drain(..count).collect();
        // The reply handlers may post to this queue.
        drop(state);

        reorder_batch(taken.into_iter().filter_map(|entry| self.prepare_to_send(entry)).collect())
    }

    /// Returns what to send for `entry`, or `None` if all of it is cancelled.
    fn prepare_to_send(&self, entry: QueueEntry) -> Option<QueueEntry> {
        if entry.reply_to.on_sending(self.node) {
            return Some(entry.refresh_token_count());
        }
        if entry.op.is_release() {
            return None;
        }
        // The operation is cancelled, but a release that it contains must still be sent.
        entry.into_release()
    }

    /// Returns the node's current reachability.
    pub fn reach(&self) -> Reachability {
        self.state().reach.clone()
    }

    /// Returns the number of queued operations.
    pub fn len(&self) -> usize {
        self.state().queue.len()
    }

    /// Returns whether no operation is queued or in flight and no permit is reserved.
    pub fn is_idle(&self) -> bool {
        self.permits_in_use() == 0
    }

    /// Returns whether no operation is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Reorders a batch into releases, then plain `SET`s, then everything else.
///
/// Releases go first, because they free keys that later operations might want and memory that a
/// full server needs. A release stays behind any operation on the same value. Otherwise a `SET`
/// would outlive its release, or a renewal would find the key missing and restore it.
///
/// Plain `SET`s are sent as native commands (see [`crate::node::pipeline`]). A `SET` is not moved forward
/// if an operation in the last group uses its key.
fn reorder_batch(batch: Vec<QueueEntry>) -> Vec<QueueEntry> {
    let releases = batch.iter().filter(|entry| entry.op.is_release()).count();
    let sets = batch.iter().filter(|entry| is_plain_set(&entry.op)).count();
    if [releases, sets].contains(&batch.len()) || releases + sets == 0 {
        return batch;
    }

    let mut orders = orders(&batch).into_iter();
    let mut first = Vec::with_capacity(batch.len());
    let mut second = Vec::with_capacity(sets);
    let mut rest = Vec::new();
    for entry in batch {
        match orders.next() {
            Some(SendPriority::First) => first.push(entry),
            Some(SendPriority::Second) => second.push(entry),
            _ => rest.push(entry),
        }
    }

    first.append(&mut second);
    first.append(&mut rest);
    first
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendPriority {
    First,
    Second,
    Last,
}

/// Returns the send priority of each operation in `batch`.
///
/// Lease values are compared by their short tags. A collision only keeps a release from moving to
/// the front.
fn orders(batch: &[QueueEntry]) -> Vec<SendPriority> {
    let mut in_use: FxHashSet<u64> =
        FxHashSet::with_capacity_and_hasher(batch.len(), FxBuildHasher);
    in_use.extend(batch.iter().flat_map(|entry| entry.op.ordered_values()).map(LockValue::tag));

    if mutant!("release-overtakes-its-set") {
        in_use.clear();
    }

    let orders = batch.iter().map(|entry| match &*entry.op {
        Operation::Release { value, .. } if !in_use.contains(&value.tag()) => SendPriority::First,
        op if is_plain_set(op) => SendPriority::Second,
        _ => SendPriority::Last,
    });
    let mut orders: Vec<SendPriority> = orders.collect();
    if !orders.contains(&SendPriority::Last) {
        return orders;
    }

    let last = batch.iter().zip(&orders).filter(|(_, order)| **order == SendPriority::Last);
    let in_last: FxHashSet<&str> = last.map(|(entry, _)| &**entry.op.key()).collect();
    for (entry, order) in batch.iter().zip(&mut orders) {
        if *order == SendPriority::Second && in_last.contains(&**entry.op.key()) {
            *order = SendPriority::Last;
        }
    }
    orders
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use redlockd_engine::lease::{AcquireAttemptId, Ttl};

    use super::*;
    use crate::node::ReleaseNotification;

    #[derive(Default)]
    struct ReplyLog {
        replies: Mutex<Vec<Reply>>,
        cancelled: std::sync::atomic::AtomicBool,
    }

    impl ReplyHandler for ReplyLog {
        fn on_sending(&self, _: NodeIndex) -> bool {
            !self.cancelled.load(Ordering::Relaxed)
        }
        fn on_reply(&self, _: NodeIndex, reply: Reply, _: Option<ReplyMetadata>) {
            self.replies.lock().push(reply);
        }
    }

    fn value(nonce: u128) -> LockValue {
        LockValue::new(nonce, None, None)
    }

    fn acquire(nonce: u128) -> Operation {
        let ttl = Ttl::from_millis(1000, Ttl::LONGEST).unwrap();
        Operation::Acquire { key: "k".into(), value: value(nonce), ttl, bucket: None }
    }

    fn wake() -> ReleaseNotification {
        ReleaseNotification { sender: "me.1".into() }
    }

    fn release(nonce: u128) -> Operation {
        Operation::Release { key: "k".into(), value: value(nonce), wake: None }
    }

    fn up(capacity: usize) -> OperationQueue {
        let mailbox = OperationQueue::new(0, capacity, Duration::from_secs(300));
        mailbox.set_reach(Reachability::Up, Instant::now());
        mailbox
    }

    fn ops(batch: &[QueueEntry]) -> Vec<Operation> {
        batch.iter().map(|entry| (*entry.op).clone()).collect()
    }

    #[test]
    fn a_full_mailbox_refuses_a_set_but_never_its_release() {
        let (mailbox, log, now) = (up(4), Arc::new(ReplyLog::default()), Instant::now());
        let reserved = mailbox.submit_acquire(acquire(1), log.clone(), now);
        let second = mailbox.submit_acquire(acquire(2), log.clone(), now);
        assert!(second.is_some());
        assert!(mailbox.submit_acquire(acquire(3), log.clone(), now).is_none());
        let full = NodeError { kind: NodeErrorKind::QueueFull, may_have_landed: false };
        assert_eq!(*log.replies.lock(), [Reply::Unknown(full)]);
        mailbox.submit_reserved(reserved.unwrap(), release(1), log.clone(), now);
        assert_eq!(mailbox.len(), 3);
        let in_flight = mailbox.take(9);
        drop(second);
        assert!(
            mailbox.is_empty() && !mailbox.is_idle(),
            "in-flight operations keep their permits"
        );
        drop(in_flight);
        assert!(mailbox.is_idle(), "every permit is returned");
    }

    #[test]
    fn release_does_not_overtake_operations_on_its_lease() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        let ttl = Ttl::from_millis(1000, Ttl::LONGEST).unwrap();
        let renewal = |nonce| Operation::Renew { key: "k".into(), value: value(nonce), ttl };
        let check = |nonce| Operation::Check { key: "k".into(), value: value(nonce) };
        let posted = [renewal(1), check(2), release(1), release(2), release(3)];
        for op in posted {
            mailbox.submit(op, log.clone(), now);
        }
        assert_eq!(
            ops(&mailbox.take(9)),
            [release(3), renewal(1), check(2), release(1), release(2)]
        );
        let adoption = Operation::Adopt { key: "k".into(), old: value(4), new: value(5), ttl };
        for op in [adoption.clone(), release(4), release(5), release(3)] {
            mailbox.submit(op, log.clone(), now);
        }
        assert_eq!(ops(&mailbox.take(9)), [release(3), adoption, release(4), release(5)]);
    }

    /// Both values have the same tag, so the release might be for the value that is being set.
    #[test]
    fn a_release_does_not_overtake_another_set_of_its_request() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        let of = |try_number| {
            LockValue::new(3, Some(AcquireAttemptId { request: 5, attempt: 1, try_number }), None)
        };
        let ttl = Ttl::from_millis(1000, Ttl::LONGEST).unwrap();
        let set = Operation::Acquire { key: "k".into(), value: of(2), ttl, bucket: None };
        let earlier = Operation::Release { key: "k".into(), value: of(1), wake: None };
        for op in [set.clone(), earlier.clone(), release(9)] {
            mailbox.submit(op, log.clone(), now);
        }
        assert_eq!(ops(&mailbox.take(9)), [release(9), set, earlier]);
    }

    #[tokio::test]
    async fn an_operation_wakes_the_sender() {
        let (mailbox, log) = (Arc::new(up(99)), Arc::new(ReplyLog::default()));
        let sender = mailbox.clone();
        let woken = tokio::spawn(async move { sender.wait_for_entry().await });
        tokio::task::yield_now().await;
        assert!(!woken.is_finished());

        mailbox.submit(release(1), log, Instant::now());
        tokio::time::timeout(Duration::from_secs(10), woken).await.expect("woken").unwrap();
    }

    /// Plain `SET`s are grouped so that they can be sent as native commands.
    #[test]
    fn sets_follow_releases_unless_their_key_has_other_operations() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        let at = |key: &str, op: Operation| match op {
            Operation::Acquire { value, ttl, bucket, .. } => {
                Operation::Acquire { key: key.into(), value, ttl, bucket }
            }
            Operation::Release { value, wake, .. } => {
                Operation::Release { key: key.into(), value, wake }
            }
            other => other,
        };
        let inspect = |key: &str| Operation::Inspect { key: key.into() };
        let [one, two, three] =
            [("a", 1), ("b", 2), ("c", 3)].map(|(key, nonce)| at(key, acquire(nonce)));
        let counted = Operation::Acquire {
            key: "d".into(),
            value: value(4),
            ttl: Ttl::LONGEST,
            bucket: Some(7),
        };
        // a is inspected first, b is released afterwards, c is plain, d uses the quorum counter.
        let posted = [
            inspect("a"),
            counted.clone(),
            one.clone(),
            two.clone(),
            at("b", release(2)),
            three.clone(),
            release(9),
        ];
        for op in posted {
            mailbox.submit(op, log.clone(), now);
        }
        let order =
            [release(9), counted, three.clone(), inspect("a"), one, two, at("b", release(2))];
        assert_eq!(ops(&mailbox.take(9)), order);
        for op in [three.clone(), release(9)] {
            mailbox.submit(op, log.clone(), now);
        }
        assert_eq!(ops(&mailbox.take(9)), [release(9), three]);
    }

    /// Records the replies to a handover: the waiter's and the releasing holder's.
    struct HandoverHandler {
        waits: ReplyLog,
        releases: Arc<ReplyLog>,
    }

    impl ReplyHandler for HandoverHandler {
        fn for_release(&self) -> Option<Arc<dyn ReplyHandler>> {
            Some(self.releases.clone())
        }
        fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
            self.waits.on_reply(node, reply, metadata);
        }
    }

    fn hand_over(old: u128, new: u128) -> Operation {
        let ttl = Ttl::from_millis(1000, Ttl::LONGEST).unwrap();
        Operation::HandOver {
            key: "k".into(),
            old: value(old),
            new: value(new),
            ttl,
            bucket: None,
            wake: wake(),
        }
    }

    #[test]
    fn full_mailbox_accepts_releases_including_that_of_a_handover() {
        let (mailbox, log, now) = (up(2), Arc::new(ReplyLog::default()), Instant::now());
        let _set = mailbox.submit_acquire(acquire(1), log.clone(), now).unwrap();
        mailbox.submit(release(5), log.clone(), now);
        assert!(log.replies.lock().is_empty(), "not refused");
        let recipient =
            Arc::new(HandoverHandler { waits: ReplyLog::default(), releases: Arc::default() });
        assert!(mailbox.submit_acquire(hand_over(6, 7), recipient.clone(), now).is_none());
        let full =
            Reply::Unknown(NodeError { kind: NodeErrorKind::QueueFull, may_have_landed: false });
        assert_eq!(*recipient.waits.replies.lock(), [full]);
        let of_the_handover = hand_over(6, 7).release_of().unwrap();
        assert_eq!(ops(&mailbox.take(9)), [release(5), of_the_handover, acquire(1)]);
    }

    #[test]
    fn a_repeated_release_does_not_overtake_the_hand_over_of_its_lease() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        for op in [hand_over(1, 2), release(1), release(2), release(3)] {
            mailbox.submit(op, log.clone(), now);
        }
        assert_eq!(ops(&mailbox.take(9)), [release(3), hand_over(1, 2), release(1), release(2)]);
    }

    #[test]
    fn releases_go_first_but_not_before_their_own_set() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        for op in [acquire(1), release(9), acquire(2), release(2)] {
            mailbox.submit(op, log.clone(), now);
        }
        assert_eq!(ops(&mailbox.take(9)), [release(9), acquire(1), acquire(2), release(2)]);
    }

    #[test]
    fn cancelled_operation_is_not_sent() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        mailbox.submit(acquire(1), log.clone(), now);
        log.cancelled.store(true, Ordering::Relaxed);
        assert!(mailbox.take(9).is_empty());
        assert!(mailbox.is_empty());
    }

    /// A release that is queued behind a timed-out call must get an immediate response.
    #[test]
    fn only_releases_outlive_the_connection() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        mailbox.submit(acquire(1), log.clone(), now);
        mailbox.submit(release(2), log.clone(), now);
        let answered =
            || log.replies.lock().iter().filter(|reply| matches!(reply, Reply::Unknown(_))).count();
        mailbox.set_reach(Reachability::Silent, now);
        assert_eq!(answered(), 2, "both operations fail without waiting for the node");
        mailbox.submit(acquire(3), log.clone(), now);
        assert_eq!(answered(), 3, "a new operation fails immediately");
        mailbox.submit(release(4), log.clone(), now);
        assert_eq!(answered(), 4);
        mailbox.set_reach(Reachability::Down("gone".into()), now);
        assert_eq!(answered(), 4, "no handler is called twice");
        assert_eq!(ops(&mailbox.take(9)), [release(2), release(4)]);
    }

    #[test]
    fn down_node_bounds_queued_releases_but_keeps_cleanups() {
        let (mailbox, log, now) = (up(9_999), Arc::new(ReplyLog::default()), Instant::now());
        let reserved = mailbox.submit_acquire(acquire(1), log.clone(), now).unwrap();
        mailbox.set_reach(Reachability::Down("gone".into()), now);
        for nonce in 2..5_000 {
            mailbox.submit(release(nonce), log.clone(), now);
        }
        assert_eq!(mailbox.len(), MAX_RELEASES_WHILE_DOWN);
        mailbox.submit_reserved(reserved, release(1), log.clone(), now);
        assert_eq!(mailbox.len(), MAX_RELEASES_WHILE_DOWN + 1);
    }

    #[test]
    fn briefly_silent_node_gets_every_release() {
        let (mailbox, log, now) = (up(9_999), Arc::new(ReplyLog::default()), Instant::now());
        mailbox.set_reach(Reachability::Silent, now);
        for nonce in 1..=5_000 {
            mailbox.submit(release(nonce), log.clone(), now);
        }
        assert_eq!(mailbox.len(), 5_000);
    }

    #[test]
    fn a_release_is_dropped_when_its_key_must_have_expired() {
        let (mailbox, log, now) = (up(99), Arc::new(ReplyLog::default()), Instant::now());
        mailbox.submit(release(1), log.clone(), now);
        mailbox.set_reach(Reachability::Silent, now + Duration::from_secs(301));
        assert!(mailbox.is_empty());
    }
}
