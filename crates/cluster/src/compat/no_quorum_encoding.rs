//! Stores a [`NoQuorumCause`] in the released [`NoQuorum`], which cannot gain fields.

use crate::coordinator::{NoQuorum, NoQuorumCause};

/// The start of each node's message after a split vote.
const SPLIT_VOTE: &str = "split vote: ";

impl NoQuorum {
    pub(crate) fn into_split_vote(mut self) -> Self {
        for node in &mut self.nodes {
            node.said.insert_str(0, SPLIT_VOTE);
        }
        self
    }

    /// Returns the cause of this error.
    #[doc(hidden)]
    pub fn cause(&self) -> NoQuorumCause {
        match self.needed {
            _ if self.is_split_vote() => NoQuorumCause::SplitVote,
            0 => NoQuorumCause::NoGroup,
            _ => NoQuorumCause::TooFewReplies,
        }
    }

    /// Returns whether the cause is [`NoQuorumCause::SplitVote`].
    #[doc(hidden)]
    pub fn is_split_vote(&self) -> bool {
        self.nodes.first().is_some_and(|node| node.said.starts_with(SPLIT_VOTE))
    }
}
