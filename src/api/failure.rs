//! Why something was not done, whichever face tells it.

use std::time::Duration;

use crate::access::claim::Unwritten;
use crate::access::{Denied, Stranger};
use crate::admission::{Pool, TooMany};
use crate::coordinator::acquire::attempt::AcquireFailure;
use crate::coordinator::{NoQuorum, NodeWord};
use crate::engine::circles::{Circle, Member};
use crate::engine::lease::LockName;
use crate::engine::line::Full;
use crate::metrics::Outcome;
use crate::session::BadField;

/// What a program can tell apart, by the numbers of `google.rpc.Code`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The client gave it up.
    Cancelled = 1,
    /// A field is out of its bounds.
    InvalidArgument = 3,
    /// The client's time was over.
    DeadlineExceeded = 4,
    /// What it names is not there.
    NotFound = 5,
    /// Not by this caller.
    PermissionDenied = 7,
    /// Too much of something.
    ResourceExhausted = 8,
    /// Not in this state.
    FailedPrecondition = 9,
    /// Something else took its place.
    Aborted = 10,
    /// Not now.
    Unavailable = 14,
    /// Not by a caller who is unknown.
    Unauthenticated = 16,
}

/// A failure, as its client is told of it.
#[derive(Clone, Debug)]
pub struct Failure {
    /// For programs.
    pub code: Code,
    /// For people, without what the nodes said.
    pub message: String,
    /// When it may be tried again.
    pub retry_after: Option<Duration>,
    /// What else there is to say.
    pub detail: Detail,
}

/// What belongs to a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Nothing.
    None,
    /// The field that is wrong.
    Field(BadField),
    /// A word for the reason, and what belongs to it.
    Facts(&'static str, Vec<(&'static str, String)>),
    /// A word for the reason, and what the nodes said.
    Nodes(&'static str, Vec<NodeWord>),
}

/// Callers wait for each other.
const DEADLOCK: &str = "DEADLOCK";

/// So many of them are told of: an answer is a header, of which clients take 8 KB.
const TOLD_OF: usize = 5;

/// When a failed request may be sent again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The same for a list: each takes some time.
const RETRY_LIST_AFTER: Duration = Duration::from_secs(1);

impl From<Denied> for Failure {
    fn from(denied: Denied) -> Self {
        let (code, reason, facts) = match &denied {
            Denied::Stranger(Stranger::Nothing) => (Code::Unauthenticated, "NO_CREDENTIALS", Vec::new()),
            Denied::Stranger(Stranger::Token) => (Code::Unauthenticated, "UNKNOWN_TOKEN", Vec::new()),
            Denied::Stranger(Stranger::Certificate(names)) => {
                (Code::Unauthenticated, "UNKNOWN_CERTIFICATE", vec![("names", names.join(", "))])
            }
            Denied::Stranger(Stranger::User(user)) => (Code::Unauthenticated, "UNKNOWN_USER", vec![("user", user.to_string())]),
            Denied::Missing { identity, right, name } => {
                let facts = vec![("identity", identity.clone()), ("right", right.as_str().to_owned()), ("name", name.clone())];
                (Code::PermissionDenied, "MISSING_RIGHT", facts)
            }
        };
        Self { detail: Detail::Facts(reason, facts), ..Self::new(code, denied.to_string()) }
    }
}

impl From<Unwritten> for Failure {
    fn from(Unwritten(why): Unwritten) -> Self {
        let message = format!("the line about it can not be written into the proxy's audit file ({why}); nothing was done");
        Self { retry_after: Some(RETRY_LIST_AFTER), ..Self::new(Code::Unavailable, message) }
    }
}

impl Failure {
    /// Of which nothing else is known.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), retry_after: None, detail: Detail::None }
    }

    /// Too much of something, for now.
    pub fn exhausted(message: String) -> Self {
        Self { retry_after: Some(RETRY_AFTER), ..Self::new(Code::ResourceExhausted, message) }
    }

    pub(super) fn unavailable(reason: &'static str, message: impl Into<String>, words: Vec<NodeWord>) -> Self {
        Self { retry_after: Some(RETRY_AFTER), detail: Detail::Nodes(reason, words), ..Self::new(Code::Unavailable, message) }
    }

    /// The client's own deadline passed.
    pub fn deadline_exceeded() -> Self {
        let message = "the call's deadline passed; an Acquire leaves no lock behind, anything else can be repeated";
        Self::new(Code::DeadlineExceeded, message)
    }

    /// A lock that is shared is to be shared.
    pub fn shared_already() -> Self {
        Self::new(
            Code::FailedPrecondition,
            "`downgrade`: the lock is shared already, or has all that is below its name, which nobody can share",
        )
    }

    /// Callers wait for each other, and this one goes.
    fn deadlock(Circle(members): &Circle) -> Self {
        let said = |member: &Member| {
            let Member { waiter, wants, holds, proxy } = member;
            let who = if waiter.owner.is_empty() { "a caller without a label" } else { &waiter.owner };
            // Who wants all that is below a name waits for that name.
            let called = |name: &LockName| name.top().unwrap_or(name.as_str()).to_owned();
            format!("{who} at {proxy} holds {} and waits for {}", called(&holds.name), called(wants))
        };
        let lines: Vec<String> = members.iter().take(TOLD_OF).map(said).collect();
        let more = members.len().saturating_sub(TOLD_OF);
        let more = if more > 0 { format!("\n  and {more} more") } else { String::new() };
        let message = format!(
            "callers wait for each other, and this one came last: give back what you hold, and begin anew\n  {}{more}",
            lines.join("\n  ")
        );
        const KEYS: [&str; TOLD_OF] = ["1", "2", "3", "4", "5"];
        Self { detail: Detail::Facts(DEADLOCK, KEYS.into_iter().zip(lines).collect()), ..Self::new(Code::Aborted, message) }
    }

    /// This proxy is shutting down.
    pub fn draining() -> Self {
        Self::unavailable("SHUTTING_DOWN", "this proxy is shutting down; ask another one", Vec::new())
    }

    /// The message, and a line for what each node said.
    pub fn text(&self) -> String {
        let words = if let Detail::Nodes(_, words) = &self.detail { &words[..] } else { &[] };
        let lines = words.iter().map(|NodeWord { node, said }| format!("\n  {node}: {said}"));
        std::iter::once(self.message.clone()).chain(lines).collect()
    }

    /// What is counted for it.
    pub fn outcome(&self) -> Outcome {
        match self.code {
            Code::Aborted if matches!(self.detail, Detail::Facts(DEADLOCK, _)) => Outcome::Deadlock,
            Code::Cancelled | Code::Aborted => Outcome::Cancelled,
            Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition => Outcome::InvalidArgument,
            Code::DeadlineExceeded => Outcome::DeadlineExceeded,
            Code::ResourceExhausted => Outcome::ResourceExhausted,
            Code::Unavailable => Outcome::Unavailable,
            Code::PermissionDenied => Outcome::PermissionDenied,
            Code::Unauthenticated => Outcome::Unauthenticated,
        }
    }
}

impl From<BadField> for Failure {
    fn from(bad: BadField) -> Self {
        let message = format!("{} {}", bad.field, bad.problem);
        Self { detail: Detail::Field(bad), ..Self::new(Code::InvalidArgument, message) }
    }
}

impl From<NoQuorum> for Failure {
    fn from(NoQuorum { needed, nodes }: NoQuorum) -> Self {
        let message = match needed {
            0 => "no group of nodes can be asked for this now".to_owned(),
            _ => format!("no quorum: {needed} of {} nodes have to answer", nodes.len()),
        };
        Self::unavailable("NO_QUORUM", message, nodes)
    }
}

impl From<TooMany> for Failure {
    fn from(TooMany { pool, bound, of }: TooMany) -> Self {
        if let Some(whose) = of {
            let what = match pool {
                Pool::Calls => "calls a second (rate)",
                Pool::Waiters => "waits for locks at this proxy (waiters)",
                Pool::Sessions => "sessions at this proxy (sessions)",
                _ => "watches at this proxy (watches)",
            };
            let identity = &whose.identity;
            return Self::exhausted(format!(
                "{identity} may have {bound} {what}, by the proxy's access file; nothing was done"
            ));
        }
        let failure = Self::exhausted(match pool {
            Pool::Requests => {
                format!("{bound} requests are in flight at this proxy (limits.max_inflight); nothing was done")
            }
            Pool::Waiters => format!("{bound} callers wait for locks at this proxy (limits.max_waiters); nothing was done"),
            Pool::Watches => format!("{bound} watch locks at this proxy"),
            Pool::Sessions => {
                format!("{bound} sessions stand at this proxy; use another one, or one session for many leases")
            }
            Pool::Lists => format!("{bound} lists are being made at this proxy; nothing was done"),
            Pool::Others => format!("{bound} calls of services that are not for locks are under way at this proxy"),
            Pool::Connections => format!("{bound} connections stand at this proxy"),
            Pool::Calls => format!("{bound} calls came within a second"),
        });
        if pool == Pool::Lists { Self { retry_after: Some(RETRY_LIST_AFTER), ..failure } } else { failure }
    }
}

/// What an Acquire can fail with, contention aside.
impl From<AcquireFailure> for Failure {
    fn from(failure: AcquireFailure) -> Self {
        match failure {
            AcquireFailure::NoQuorum(no_quorum) => no_quorum.into(),
            AcquireFailure::NoToken(word) => Self::unavailable(
                "NO_FENCING_TOKEN",
                "no fencing token: the counter did not answer, and what was taken is being released. Ask for TOKEN_REQUIREMENT_BEST_EFFORT \
                 if a lock without a token is of use",
                vec![word],
            ),
            AcquireFailure::TooLate { elapsed, ttl } => Self::unavailable(
                "TOO_LATE",
                format!(
                    "too late: after {} ms the TTL of {} ms left less than the validity asked for, and what was taken is being released. \
                     Ask for a longer TTL",
                    elapsed.as_millis(),
                    ttl.as_millis()
                ),
                Vec::new(),
            ),
            AcquireFailure::Circle(circle) => Self::deadlock(&circle),
            AcquireFailure::Draining => Self::draining(),
            AcquireFailure::Deadline => Self::deadline_exceeded(),
            AcquireFailure::LineFull(Full { waiters, expected }) => {
                let message = format!(
                    "{waiters} callers wait for this lock at this proxy (limits.max_waiters_per_name); nothing was done"
                );
                Self { retry_after: Some(expected.unwrap_or_default().max(RETRY_AFTER)), ..Self::exhausted(message) }
            }
            AcquireFailure::Overloaded { expected } => {
                let message = format!(
                    "this proxy is {} ms behind with its callers, too much for the call's deadline; nothing was done. Ask another one, or later",
                    expected.as_millis()
                );
                Self { retry_after: Some(expected.max(RETRY_AFTER)), ..Self::exhausted(message) }
            }
            // An answer, which is given before it comes here.
            AcquireFailure::Contended { .. } => Self::unavailable("CONTENDED", "held by another caller", Vec::new()),
        }
    }
}
