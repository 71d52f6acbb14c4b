//! Performs a handover: releases a lock and grants it to a waiter at this proxy in one round trip
//! (`docs/design/protocol/wait-queues.md`, "Handover").

use std::sync::Arc;

use redlockd_engine::lease::{LockName, LockValue};
use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::Reply;
use redlockd_engine::voting::round::AcquireRound;
use redlockd_redis::node::link::operation_queue::ReplyHandler;
use redlockd_redis::node::{Operation, ReplyMetadata};

use super::request::AcquireRequest;
use super::vote_collector::{VoteCollector, prepare};
use crate::coordinator::Coordinator;

/// The reply handler for passing a released lock directly to the next waiter. Each node's reply
/// both confirms the release and votes on the waiter's new lease.
struct HandoverReplyHandler {
    collector: Arc<VoteCollector>,
    release: Arc<dyn ReplyHandler>,
}

impl ReplyHandler for HandoverReplyHandler {
    fn on_sending(&self, node: NodeIndex) -> bool {
        self.collector.on_sending(node)
    }

    fn is_migrating(&self) -> bool {
        self.collector.is_migrating()
    }

    fn for_release(&self) -> Option<Arc<dyn ReplyHandler>> {
        Some(self.release.clone())
    }

    fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
        self.release.on_reply(node, reply.clone(), metadata);
        self.collector.on_reply(node, reply, metadata);
    }
}

/// Sends one operation that releases the lease with the value `old` and acquires the lock for the
/// next waiter. Returns the waiter's in-flight attempt.
///
/// `spec` is the waiter's request. `handovers` is the number of consecutive handovers, including
/// this one. The replies also go to `release`.
pub(crate) fn hand_over(
    coordinator: &Arc<Coordinator>,
    spec: &AcquireRequest,
    (name, old): (&LockName, &LockValue),
    handovers: u32,
    release: &Arc<impl ReplyHandler + 'static>,
) -> Arc<VoteCollector> {
    let round = AcquireRound::new(coordinator.quorum());
    let collector = prepare(coordinator, spec, name.clone(), round, handovers);
    let op = Arc::new(Operation::HandOver {
        key: coordinator.key(name),
        old: old.clone(),
        new: collector.value.clone(),
        ttl: spec.ttl,
        bucket: collector.bucket,
        wake: coordinator.wake_up(),
    });

    let release: Arc<dyn ReplyHandler> =
        match coordinator.current_tracing_handler(release, collector.started) {
            None => release.clone(),
            Some(listener) => listener,
        };
    let reply_to = collector
        .with_tracing(Arc::new(HandoverReplyHandler { collector: collector.clone(), release }));

    let permits = coordinator
        .links
        .iter()
        .map(|link| link.submit_acquire(op.clone(), reply_to.clone(), collector.started));
    collector.store_release_permits(permits.enumerate().collect());
    collector
}
