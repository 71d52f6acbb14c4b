//! Request tracing hooks. A traced request reports each finished span to a recorder. Most requests
//! are not traced, and pay only for a null check.

use std::fmt;
use std::sync::Arc;

use redlockd_redis::metrics::{AttemptOutcome, RequestOutcome, Rpc};
use tokio::time::Instant;

/// A sink for the spans of one traced request. It is called on the request path, so it must not
/// block.
pub trait SpanRecorder: Send + Sync {
    /// Records the start of an attempt to acquire the lock from a quorum. Returns the attempt's
    /// sequence number within the request.
    fn votes_begin(&self) -> u32;

    /// Records a finished span with its start and end times.
    fn ended(&self, part: TraceSpan<'_>, from: Instant, until: Instant);
}

/// A timed phase of a traced request. Spans contain no secrets and no lock names.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TraceSpan<'a> {
    /// The span that covers the whole request, from its arrival to the response.
    ///
    /// It excludes node replies that arrive after the response.
    Call {
        /// The RPC that was called.
        rpc: Rpc,
        /// The result of the request.
        outcome: RequestOutcome,
    },
    /// The time spent in the wait queue.
    WaitQueue,
    /// One round of voting, which lasts until a quorum grants the lock or the attempt fails.
    Votes {
        /// The sequence number of this round of voting within the request.
        number: u32,
        /// The result of the acquire attempt that this round of voting belongs to.
        outcome: AttemptOutcome,
    },
    /// The wait for one node's reply.
    Vote {
        /// The voting round that this span belongs to, or `None` if its parent is the whole
        /// request.
        of: Option<u32>,
        /// The node's address.
        node: &'a str,
        /// The node's reply, as a one-word label.
        answer: &'a str,
        /// Whether the node returned a definite result, as opposed to a timeout or an error.
        is_known: bool,
        /// The time at which the operation was sent, if the node is known to have received it.
        sent: Option<Instant>,
    },
    /// The wait for the fencing token, after the quorum was reached.
    Token,
}

/// A request's tracing handle, which holds a span recorder if the request is traced.
///
/// It is one pointer wide, because every request has one.
#[derive(Clone, Default)]
pub struct Trace(Option<Box<Arc<dyn SpanRecorder>>>);

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Trace(..)" } else { "Trace" })
    }
}

tokio::task_local! {
    static CURRENT_RECORDER: Arc<dyn SpanRecorder>;
}

impl Trace {
    /// Creates a trace that reports to `recorder`.
    pub fn new(recorder: Arc<dyn SpanRecorder>) -> Self {
        Self(Some(Box::new(recorder)))
    }

    /// Returns the recorder, or `None` if the request is not traced.
    pub fn recorder(&self) -> Option<&Arc<dyn SpanRecorder>> {
        self.0.as_deref()
    }

    /// Returns whether the request is traced.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Runs `work` with this trace as the current one. Tasks that `work` spawns do not inherit the
    /// trace.
    pub async fn scope<T>(&self, work: impl Future<Output = T>) -> T {
        match &self.0 {
            Some(recorder) => CURRENT_RECORDER.scope(Arc::clone(recorder), work).await,
            None => work.await,
        }
    }

    /// Returns the trace of the request that the current task is serving.
    pub fn current() -> Self {
        Self(CURRENT_RECORDER.try_with(|recorder| Box::new(recorder.clone())).ok())
    }
}
