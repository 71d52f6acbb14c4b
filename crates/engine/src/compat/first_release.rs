//! Methods and constants that are kept for source compatibility with the first release. The proxy
//! does not use them.

use std::time::Duration;

use crate::membership::{MembershipView, VoteStatus};
use crate::quorum::NodeIndex;
use crate::voting::reply::Reply;
use crate::voting::round::LeaseRound;
use crate::waiting::wait_queue::ReleaseAction;

impl<W> ReleaseAction<W> {
    /// The former name of `ReleaseAction::Empty`.
    #[doc(hidden)]
    #[deprecated = "use `Next::Empty`"]
    #[allow(non_upper_case_globals, reason = "replaces an enum variant")]
    pub const Nobody: Self = Self::Empty;
}

impl MembershipView {
    /// Returns whether the node is currently allowed to vote.
    ///
    /// Votes form a quorum only if their nodes also agree on each other's incarnation IDs, which
    /// this result does not show.
    #[doc(hidden)]
    #[deprecated = "use `vote`, which returns the proof of membership that a quorum needs"]
    pub fn may_vote(&self, node: NodeIndex) -> bool {
        self.vote(node).is_some()
    }

    /// Returns whether the node can vote, or the reason why it cannot.
    #[doc(hidden)]
    #[deprecated = "use `vote_status`"]
    pub fn standing(&self, node: NodeIndex, now: Duration) -> VoteStatus {
        self.vote_status(node, now)
    }
}

impl LeaseRound {
    /// Returns whether the node replied that the lock's key does not exist.
    #[doc(hidden)]
    #[deprecated = "check for `Reply::Absent` before passing the reply to `record`"]
    pub fn lost_the_key(&self, node: NodeIndex) -> bool {
        matches!(self.replies[node], Some(Reply::Absent))
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use super::*;
    use crate::quorum::Quorum;

    #[test]
    fn only_an_absent_key_counts_as_lost() {
        let mut round = LeaseRound::new(Quorum::of(3).unwrap());
        round.on_reply(0, Reply::Absent);
        round.on_reply(1, Reply::Yes);
        assert_eq!([0, 1, 2].map(|node| round.lost_the_key(node)), [true, false, false]);
    }

    #[test]
    fn the_former_variant_name_works_as_a_pattern() {
        assert!(matches!(ReleaseAction::<u8>::Empty, ReleaseAction::Nobody));
    }
}
