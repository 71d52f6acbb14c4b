//! Decides which replies of a batch count as votes.

use redlockd_engine::fencing::TokenBlockEnd;
use redlockd_engine::membership::{MembershipProof, ServedLockNames, VoteStatus};

use crate::node::{BatchReplies, Operation};

/// The decision on whether a node's replies in one batch count as votes.
#[derive(Clone, Debug)]
pub struct VoteEligibility {
    /// Evidence that the node was allowed to vote when it replied, or the reason why it was not.
    pub vote: Result<MembershipProof, VoteStatus>,
    /// The reason why the votes count for no new lease, although `vote` may be `Ok`.
    pub grant_refusal: Option<VoteStatus>,
    /// The maximum lease TTL in milliseconds. Votes for a longer TTL are discarded.
    pub(super) longest_ms: u64,
    /// Whether the cluster membership data stored on the node might need to be updated.
    pub is_unsettled: bool,
    /// Whether the proxy must resolve the node's hostname again and reconnect.
    pub must_reconnect: bool,
    /// The locks for which this node's votes count, or `None` for all locks.
    pub(super) serves: Option<ServedLockNames>,
}

impl VoteEligibility {
    /// Creates a `VoteEligibility` that accepts every reply. Used for the counter server, which
    /// needs no membership checks.
    pub(crate) fn for_counter_server(replies: &BatchReplies) -> Self {
        let block_end = TokenBlockEnd::parse(&replies.block).map_or(0, |end| end.number);
        let vote = Ok(MembershipProof { block_end, ..MembershipProof::default() });
        Self {
            vote,
            grant_refusal: None,
            longest_ms: u64::MAX,
            is_unsettled: false,
            must_reconnect: false,
            serves: None,
        }
    }

    /// Returns why the node's reply to `op` does not count as a vote, or `None` if it counts.
    ///
    /// `is_migrating` means that the lock is moving between node groups, so a second group must
    /// also grant it.
    pub(crate) fn rejection_of(&self, op: &Operation, is_migrating: bool) -> Option<&VoteStatus> {
        if let Err(status) = &self.vote {
            return op.needs_vote().then_some(status);
        }

        let ttl = op.granted_ttl()?;
        if let Some(status) = &self.grant_refusal
            && op.starts_lease()
        {
            return Some(status);
        }
        if ttl.as_millis() > self.longest_ms {
            return Some(&VoteStatus::RaisingMaxTtl);
        }
        if let Some(served) = &self.serves
            && !served.includes(op.key(), is_migrating)
        {
            return Some(&VoteStatus::OtherGroup);
        }
        None
    }
}
