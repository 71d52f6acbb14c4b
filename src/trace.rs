//! Calls that somebody follows: who does is told of each part of one when it is over. Nearly all are followed by nobody, and pay for a look at a
//! pointer.

use std::fmt;
use std::sync::Arc;

use tokio::time::Instant;

use crate::metrics::{AttemptOutcome, Outcome, Rpc};

/// Follows one call. Told where the work is done, so it may not wait.
pub trait Recorder: Send + Sync {
    /// The nodes are asked for a lock; the number of their votes.
    fn votes_begin(&self) -> u32;

    /// A part of the call is over.
    fn ended(&self, part: Part<'_>, from: Instant, until: Instant);
}

/// What a call consists of. Nothing here is secret, and nothing names a lock.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Part<'a> {
    /// All of it, but for nodes that answer later.
    Call {
        /// What was asked.
        rpc: Rpc,
        /// How it ended.
        outcome: Outcome,
    },
    /// It stood in line.
    Line,
    /// The nodes were asked for the lock, until a quorum had given it, or the try was over.
    Votes {
        /// Which time.
        number: u32,
        /// How the whole try ended.
        outcome: AttemptOutcome,
    },
    /// One node had to answer.
    Vote {
        /// To these votes; `None`: to the call itself.
        of: Option<u32>,
        /// Its address.
        node: &'a str,
        /// What it said, in a word.
        answer: &'a str,
        /// Whether it did.
        is_known: bool,
        /// When it was sent the question, if it is known to have had it.
        sent: Option<Instant>,
    },
    /// A quorum was there, and the token was to come.
    Token,
}

/// Who follows a call, if anybody does. As small as can be: every call has one.
#[derive(Clone, Default)]
pub struct Trace(Option<Box<Arc<dyn Recorder>>>);

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Trace(..)" } else { "Trace" })
    }
}

tokio::task_local! {
    static FOLLOWED: Arc<dyn Recorder>;
}

impl Trace {
    /// Of a call that is followed.
    pub fn by(recorder: Arc<dyn Recorder>) -> Self {
        Self(Some(Box::new(recorder)))
    }

    /// Who is to be told.
    pub fn recorder(&self) -> Option<&Arc<dyn Recorder>> {
        self.0.as_deref()
    }

    /// Whether anybody is.
    pub fn is_followed(&self) -> bool {
        self.0.is_some()
    }

    /// Does work for the call: whatever it asks the nodes without a task of its own belongs to it.
    pub async fn over<T>(&self, work: impl Future<Output = T>) -> T {
        match &self.0 {
            Some(recorder) => FOLLOWED.scope(Arc::clone(recorder), work).await,
            None => work.await,
        }
    }

    /// Of the call that the present task works for.
    pub fn present() -> Self {
        Self(FOLLOWED.try_with(|recorder| Box::new(recorder.clone())).ok())
    }
}
