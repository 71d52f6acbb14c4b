//! The reply types that several named calls share.

use std::sync::Arc;

use redlockd_engine::voting::reply::{NodeErrorKind, Reply, StoredLock};

use super::FIRST_PAGE;
use crate::node::operation::{Key, ReplyFormat};

/// The typed reply to a named call.
pub trait CallReply: Sized {
    /// The layout in which the Lua function returns the reply.
    const FORMAT: ReplyFormat;

    /// Converts the reply of a call that has run. Returns `None` if it has another type.
    fn from_reply(reply: Reply) -> Option<Self>;

    /// Converts the reply that the link has delivered. Fails if the call has failed.
    fn decode(reply: Reply) -> Result<Self, NodeErrorKind> {
        match reply {
            Reply::Unknown(error) => Err(error.kind),
            reply => Self::from_reply(reply).ok_or(NodeErrorKind::NotAwaited),
        }
    }
}

/// The reply to a write without a precondition.
impl CallReply for () {
    const FORMAT: ReplyFormat = ReplyFormat::Status;

    fn from_reply(reply: Reply) -> Option<Self> {
        (reply == Reply::Yes).then_some(())
    }
}

/// The reply to a call with a precondition. It is `None` if the node does not meet that.
impl<T: CallReply> CallReply for Option<T> {
    const FORMAT: ReplyFormat = T::FORMAT;

    fn from_reply(reply: Reply) -> Option<Self> {
        if reply == Reply::Absent { Some(None) } else { T::from_reply(reply).map(Some) }
    }
}

/// The result of a conditional write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The node has applied the write.
    Applied,
    /// The node does not meet the call's precondition.
    Skipped,
    /// The key has this other content.
    Blocked(StoredLock),
}

impl CallReply for WriteOutcome {
    const FORMAT: ReplyFormat = ReplyFormat::Status;

    fn from_reply(reply: Reply) -> Option<Self> {
        match reply {
            Reply::Yes => Some(Self::Applied),
            Reply::Absent => Some(Self::Skipped),
            Reply::Other(stored) => Some(Self::Blocked(stored)),
            _ => None,
        }
    }
}

/// Texts or members of a set, each with its remaining time in milliseconds.
pub type ExpiringEntries = Vec<(Arc<str>, u64)>;

impl CallReply for ExpiringEntries {
    const FORMAT: ReplyFormat = ReplyFormat::Entries;

    fn from_reply(reply: Reply) -> Option<Self> {
        if let Reply::Notes(entries) = reply { Some(entries) } else { None }
    }
}

/// One page of locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The keys and their contents. A shared lock can have one entry per holder.
    pub locks: Vec<(Key, StoredLock)>,
    /// The cursor of the next page, or `None` after the last page.
    pub next: Option<Arc<str>>,
}

impl CallReply for ScanPage {
    const FORMAT: ReplyFormat = ReplyFormat::Locks;

    fn from_reply(reply: Reply) -> Option<Self> {
        let Reply::Scanned { next, locks } = reply else { return None };
        Some(Self { locks, next: next_page(next) })
    }
}

/// Returns the `cursor` from a node's reply, or `None` if it marks the end.
pub(super) fn next_page(cursor: Arc<str>) -> Option<Arc<str>> {
    (&*cursor != FIRST_PAGE).then_some(cursor)
}
