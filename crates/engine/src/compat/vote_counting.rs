//! Vote-counting methods of earlier releases, kept for source compatibility.
//!
//! Unlike their replacements, they do not require evidence that the replying node may vote.

use crate::fencing::{QuorumTokenRound, TokenRoundAction};
use crate::membership::MembershipProof;
use crate::operations::semaphore::{SemaphoreSlotQuery, SlotAvailability};
use crate::quorum::NodeIndex;
use crate::quorum::node_incarnation::KnownIncarnations;
use crate::quorum::vote_tally::{VoteTally, VoterEligibility};
use crate::voting::reply::Reply;
use crate::voting::round::{
    AcquireRound, AcquireStep, LeaseRound, LeaseVerdict, LockHolderQuery, LockOccupancy,
    SharedHolder, SharedHolderQuery,
};

/// Records whether the node's next reply counts as a vote. `None` means that it does not.
fn announce<T: Clone>(tally: &mut VoteTally<T>, node: NodeIndex, vote: Option<MembershipProof>) {
    tally.record(node, tally[node].clone(), vote);
}

/// Returns the membership proof that `announce` stored for the node.
///
/// If `announce` was not called, the node is assumed to be allowed to vote.
fn announced<T: Clone>(tally: &VoteTally<T>, node: NodeIndex) -> Option<MembershipProof> {
    match tally.proof(node) {
        VoterEligibility::Pending => Some(MembershipProof::default()),
        VoterEligibility::Missing => None,
        VoterEligibility::Voter(names) => Some(MembershipProof { names, block_end: 0 }),
    }
}

impl AcquireRound {
    #[doc(hidden)]
    pub fn on_reply(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        counts: MembershipProof,
    ) -> AcquireStep {
        self.record(node, reply, Some(counts))
    }
}

impl LeaseRound {
    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn names(&mut self, node: NodeIndex, names: KnownIncarnations) {
        let vote = announced(&self.replies, node).map(|vote| MembershipProof { names, ..vote });
        announce(&mut self.replies, node, vote);
    }

    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn has_no_vote(&mut self, node: NodeIndex) {
        announce(&mut self.replies, node, None);
    }

    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn on_reply(&mut self, node: NodeIndex, reply: Reply) -> Option<LeaseVerdict> {
        self.record(node, reply, announced(&self.replies, node))
    }
}

impl LockHolderQuery {
    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn has_no_vote(&mut self, node: NodeIndex) {
        announce(&mut self.replies, node, None);
    }

    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn on_reply(&mut self, node: NodeIndex, reply: Reply) -> Option<LockOccupancy> {
        self.record(node, reply, announced(&self.replies, node))
    }
}

impl SharedHolderQuery {
    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn has_no_vote(&mut self, node: NodeIndex) {
        announce(&mut self.replies, node, None);
    }

    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn on_reply(&mut self, node: NodeIndex, reply: Reply) -> Option<Option<Vec<SharedHolder>>> {
        self.record(node, reply, announced(&self.replies, node))
    }
}

impl SemaphoreSlotQuery {
    #[doc(hidden)]
    #[deprecated = "use `record`, which takes the proof of membership"]
    pub fn on_reply(&mut self, node: NodeIndex, reply: Reply) -> Option<SlotAvailability> {
        self.record(node, reply, Some(MembershipProof::default()))
    }
}

impl QuorumTokenRound {
    #[doc(hidden)]
    #[deprecated = "use `record_grant`, which takes the proof of membership"]
    pub fn on_yes(&mut self, node: NodeIndex, number: u64) {
        self.record_grant(node, number, Some(MembershipProof::default()));
    }

    #[doc(hidden)]
    #[deprecated = "use `record_raise`, which takes the proof of membership"]
    pub fn on_raised(&mut self, node: NodeIndex, raised: bool) -> Option<TokenRoundAction> {
        let vote = if raised { Some(MembershipProof::default()) } else { None };
        self.record_raise(node, vote)
    }
}
