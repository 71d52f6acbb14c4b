//! Stores a [`NoQuorumCause`] in the messages of a [`NoQuorum`].

use crate::coordinator::{NoQuorum, NoQuorumCause};

/// The start of each node's message after a split vote.
const SPLIT_VOTE: &str = "split vote: ";

impl NoQuorum {
    pub(crate) fn into_split_vote(mut self) -> Self {
        for node in &mut self.nodes {
            node.message.insert_str(0, SPLIT_VOTE);
        }
        self
    }

    /// Returns the cause of this error.
    #[doc(hidden)]
    pub fn cause(&self) -> NoQuorumCause {
        match self.needed {
            _ if self.is_split_vote() => NoQuorumCause::SplitVote,
            0 => NoQuorumCause::NoGroup,
            _ => self.hold_limit().map_or(NoQuorumCause::TooFewReplies, NoQuorumCause::HoldLimit),
        }
    }

    /// Returns the limit in the error that `lua/holds.lua` raises for a full index.
    fn hold_limit(&self) -> Option<u64> {
        self.nodes.iter().find_map(|node| {
            let error = node.message.strip_prefix("error from the server: ")?;
            let (_, rest) = error.split_once("the maximum of ")?;
            let (limit, _) = rest.split_once(" long holds")?;
            limit.parse().ok()
        })
    }

    /// Returns whether the cause is [`NoQuorumCause::SplitVote`].
    #[doc(hidden)]
    pub fn is_split_vote(&self) -> bool {
        self.nodes.first().is_some_and(|node| node.message.starts_with(SPLIT_VOTE))
    }
}
