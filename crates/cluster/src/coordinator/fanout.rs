//! Sends an operation to one server or to all nodes and collects the replies.
//!
//! Replies are counted where they arrive. Only the deciding reply wakes the waiting task.

use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use redlockd_engine::operations::semaphore::{SemaphoreSlotQuery, SlotAvailability};
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::{NodeError, NodeErrorKind, Reply};
use redlockd_engine::voting::round::{
    LeaseRound, LeaseVerdict, LockHolderQuery, LockOccupancy, MetadataKeyQuery, MetadataKeyValue,
    SharedHolder, SharedHolderQuery,
};
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::link::operation_queue::ReplyHandler;
use redlockd_redis::node::reserved_keys::BLOCK_KEY;
use redlockd_redis::node::time_and_random::Env;
use redlockd_redis::node::{Operation, ReplyMetadata};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::Coordinator;
use crate::trace::Trace;

/// A server's reply and the metadata that arrived with it.
pub(super) type ReplyWithMetadata = (Reply, Option<ReplyMetadata>);

/// Sends `op` to one server and returns its reply. Always completes, because the server
/// either replies or times out.
pub(super) async fn ask(link: &NodeLink, op: Operation, env: &dyn Env) -> ReplyWithMetadata {
    let (sender, answer) = oneshot::channel();
    link.submit(op, Arc::new(OneshotReplyHandler(Mutex::new(Some(sender)))), env.now());
    // The link replies to every posted operation, so the fallback is not expected to be used.
    answer.await.unwrap_or((
        Reply::Unknown(NodeError { kind: NodeErrorKind::NotAwaited, may_have_landed: true }),
        None,
    ))
}

/// Returns the latest time on any node's clock in Unix microseconds, or 0 if no node replies.
pub(super) async fn latest_time(links: &[Arc<NodeLink>], env: &dyn Env) -> u64 {
    let reads =
        links.iter().map(|link| ask(link, Operation::Inspect { key: BLOCK_KEY.into() }, env));
    join_all(reads)
        .await
        .into_iter()
        .filter_map(|(_, metadata)| Some(metadata?.time.micros))
        .max()
        .unwrap_or_default()
}

/// A reply handler that forwards the first reply to a oneshot channel.
struct OneshotReplyHandler(Mutex<Option<oneshot::Sender<ReplyWithMetadata>>>);

impl ReplyHandler for OneshotReplyHandler {
    fn on_reply(&self, _: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
        if let Some(sender) = self.0.lock().take() {
            // The receiver is gone if the request was cancelled.
            let _ = sender.send((reply, metadata));
        }
    }
}

/// Posts `op` to every node. The replies go to `reply_to`.
pub(super) fn post_to_all(
    links: &[Arc<NodeLink>],
    reply_to: &Arc<impl ReplyHandler + 'static>,
    now: Instant,
    op: Operation,
) {
    let op = Arc::new(op);
    for link in links {
        link.submit(op.clone(), reply_to.clone(), now);
    }
}

/// A state machine that consumes node replies and produces exactly one decision.
pub(super) trait QuorumReplyCounter: Send {
    type Outcome: Send;
    fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        metadata: Option<ReplyMetadata>,
    ) -> Option<Self::Outcome>;
}

impl QuorumReplyCounter for LeaseRound {
    type Outcome = LeaseVerdict;
    fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        metadata: Option<ReplyMetadata>,
    ) -> Option<LeaseVerdict> {
        self.record(node, reply, metadata.and_then(|metadata| metadata.vote))
    }
}

impl QuorumReplyCounter for LockHolderQuery {
    type Outcome = LockOccupancy;
    fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        metadata: Option<ReplyMetadata>,
    ) -> Option<LockOccupancy> {
        self.record(node, reply, metadata.and_then(|metadata| metadata.vote))
    }
}

impl QuorumReplyCounter for SharedHolderQuery {
    type Outcome = Option<Vec<SharedHolder>>;
    fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        metadata: Option<ReplyMetadata>,
    ) -> Option<Self::Outcome> {
        self.record(node, reply, metadata.and_then(|metadata| metadata.vote))
    }
}

impl QuorumReplyCounter for MetadataKeyQuery {
    type Outcome = Vec<Option<MetadataKeyValue>>;
    fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        _: Option<ReplyMetadata>,
    ) -> Option<Self::Outcome> {
        Self::on_reply(self, node, reply)
    }
}

impl QuorumReplyCounter for SemaphoreSlotQuery {
    type Outcome = SlotAvailability;
    fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        metadata: Option<ReplyMetadata>,
    ) -> Option<SlotAvailability> {
        self.record(node, reply, metadata.and_then(|metadata| metadata.vote))
    }
}

/// An operation that was sent to all nodes, with the state machine that counts the replies.
pub(super) struct FanOut<R: QuorumReplyCounter> {
    state: Mutex<FanOutState<R>>,
    decided: Notify,
}

pub(super) struct FanOutState<R: QuorumReplyCounter> {
    pub round: R,
    answer: Option<R::Outcome>,
}

impl<R: QuorumReplyCounter> FanOut<R> {
    pub(super) fn new(round: R) -> Self {
        Self { state: Mutex::new(FanOutState { round, answer: None }), decided: Notify::new() }
    }

    pub(super) fn with<T>(&self, work: impl FnOnce(&mut FanOutState<R>) -> T) -> T {
        work(&mut self.state.lock())
    }

    /// Records a node's reply. Returns `true` if this reply decided the operation's outcome.
    pub(super) fn record_reply(
        &self,
        node: NodeIndex,
        reply: Reply,
        metadata: Option<ReplyMetadata>,
    ) -> bool {
        let decided = self.with(|collected| {
            let answer = collected.round.on_reply(node, reply, metadata);
            let decided = answer.is_some();
            if decided {
                collected.answer = answer;
            }
            decided
        });

        if decided {
            self.decided.notify_one();
        }
        decided
    }

    /// Waits until the nodes' replies decide the operation's outcome. Always completes, because
    /// every node either replies or times out.
    pub(super) async fn answer(&self) -> R::Outcome {
        loop {
            self.decided.notified().await;
            if let Some(answer) = self.with(|collected| collected.answer.take()) {
                return answer;
            }
        }
    }
}

impl<R: QuorumReplyCounter> ReplyHandler for FanOut<R> {
    fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
        self.record_reply(node, reply, metadata);
    }
}

impl Coordinator {
    /// Posts `op` to every node, and records the replies in the current trace if there is one.
    pub(super) fn broadcast(
        &self,
        reply_to: &Arc<impl ReplyHandler + 'static>,
        now: Instant,
        op: Operation,
    ) {
        self.broadcast_traced(&Trace::current(), reply_to, now, op);
    }

    /// Posts `op` to every node, and records the replies in `trace`.
    pub(super) fn broadcast_traced(
        &self,
        trace: &Trace,
        reply_to: &Arc<impl ReplyHandler + 'static>,
        now: Instant,
        op: Operation,
    ) {
        match trace.recorder() {
            None => post_to_all(&self.links, reply_to, now, op),
            Some(recorder) => {
                let traced = self.tracing_handler(recorder, None, reply_to.clone(), now);
                post_to_all(&self.links, &traced, now, op);
            }
        }
    }
}
