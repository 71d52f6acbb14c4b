//! Records each node's reply and its timing in the trace of a request.

use std::sync::{Arc, OnceLock};

use redlockd_engine::quorum::NodeIndex;
use redlockd_engine::voting::reply::{NodeError, Reply};
use redlockd_redis::metrics::AttemptOutcome;
use redlockd_redis::node::ReplyMetadata;
use redlockd_redis::node::link::NodeLink;
use redlockd_redis::node::link::operation_queue::ReplyHandler;
use redlockd_redis::node::time_and_random::Env;
use tokio::time::Instant;

use crate::coordinator::Coordinator;
use crate::trace::{SpanRecorder, Trace, TraceSpan};

/// The trace state of one acquire attempt within a traced request.
pub(super) struct VoteTrace {
    recorder: Arc<dyn SpanRecorder>,
    number: u32,
    /// The time at which the vote that completed the quorum arrived.
    quorum: OnceLock<Instant>,
}

impl VoteTrace {
    /// Starts tracing an attempt, or returns `None` if the request is not traced. The result is
    /// boxed because most attempts are not traced.
    pub(super) fn from_trace(trace: &Trace) -> Option<Box<Self>> {
        let recorder = trace.recorder()?.clone();
        Some(Box::new(Self { number: recorder.votes_begin(), recorder, quorum: OnceLock::new() }))
    }

    /// Records that the quorum was reached, which starts the wait for the fencing token.
    pub(super) fn record_quorum(&self, now: Instant) {
        self.quorum.get_or_init(|| now);
    }

    /// Records the attempt's voting span, and its token span if it reached a quorum.
    pub(super) fn end(&self, started: Instant, now: Instant, outcome: AttemptOutcome) {
        let quorum = self.quorum.get().copied();
        self.recorder.ended(
            TraceSpan::Votes { number: self.number, outcome },
            started,
            quorum.unwrap_or(now),
        );
        if let Some(quorum) = quorum {
            self.recorder.ended(TraceSpan::Token, quorum, now);
        }
    }

    /// Wraps `reply_to` so that each vote is traced before it is counted.
    pub(super) fn wrap_handler(
        &self,
        coordinator: &Coordinator,
        reply_to: Arc<dyn ReplyHandler>,
        asked: Instant,
    ) -> Arc<TracingReplyHandler> {
        coordinator.tracing_handler(&self.recorder, Some(self.number), reply_to, asked)
    }
}

/// A reply handler that records each reply in a trace and then forwards it.
pub(crate) struct TracingReplyHandler {
    reply_to: Arc<dyn ReplyHandler>,
    recorder: Arc<dyn SpanRecorder>,
    attempt: Option<u32>,
    posted_at: Instant,
    links: Vec<Arc<NodeLink>>,
    env: Arc<dyn Env>,
}

impl ReplyHandler for TracingReplyHandler {
    fn on_sending(&self, node: NodeIndex) -> bool {
        self.reply_to.on_sending(node)
    }

    fn is_migrating(&self) -> bool {
        self.reply_to.is_migrating()
    }

    fn for_release(&self) -> Option<Arc<dyn ReplyHandler>> {
        self.reply_to.for_release()
    }

    fn on_reply(&self, node: NodeIndex, reply: Reply, metadata: Option<ReplyMetadata>) {
        let part = vote_span(self.attempt, self.links[node].address(), &reply, metadata.as_ref());
        self.recorder.ended(part, self.posted_at, self.env.now());
        self.reply_to.on_reply(node, reply, metadata);
    }
}

impl Coordinator {
    pub(in crate::coordinator) fn tracing_handler(
        &self,
        recorder: &Arc<dyn SpanRecorder>,
        of: Option<u32>,
        reply_to: Arc<dyn ReplyHandler>,
        asked: Instant,
    ) -> Arc<TracingReplyHandler> {
        Arc::new(TracingReplyHandler {
            reply_to,
            recorder: recorder.clone(),
            attempt: of,
            posted_at: asked,
            links: self.links.clone(),
            env: self.env.clone(),
        })
    }

    /// Wraps `reply_to` to record replies in the current task's trace. Returns `None` if the task
    /// is not traced.
    pub(super) fn current_tracing_handler(
        &self,
        reply_to: &Arc<impl ReplyHandler + 'static>,
        asked: Instant,
    ) -> Option<Arc<TracingReplyHandler>> {
        Some(self.tracing_handler(Trace::current().recorder()?, None, reply_to.clone(), asked))
    }

    /// Records an already received reply in the current task's trace, if there is one.
    pub(in crate::coordinator) fn trace_reply(
        &self,
        node: NodeIndex,
        (reply, metadata): &(Reply, Option<ReplyMetadata>),
        asked: Instant,
        now: Instant,
    ) {
        if let Some(recorder) = Trace::current().recorder() {
            recorder.ended(
                vote_span(None, self.links[node].address(), reply, metadata.as_ref()),
                asked,
                now,
            );
        }
    }
}

fn vote_span<'a>(
    of: Option<u32>,
    node: &'a str,
    reply: &'a Reply,
    metadata: Option<&ReplyMetadata>,
) -> TraceSpan<'a> {
    let (answer, is_known) = match reply {
        Reply::Unknown(NodeError { kind, .. }) => (kind.label(), false),
        Reply::HandedOver { no_vote: Some(kind), .. } => (kind.label(), true),
        Reply::Other(_) => ("held_by_another", true),
        Reply::Absent => ("not_held", true),
        _ => ("yes", true),
    };
    TraceSpan::Vote { of, node, answer, is_known, sent: metadata.map(|metadata| metadata.sent) }
}
