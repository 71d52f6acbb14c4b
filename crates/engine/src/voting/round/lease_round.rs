//! Counts the replies to a release, renewal or check of an existing lease.

use std::time::Duration;

use redlock_types::text::format_duration;

use super::{describe, unexpected_reply};
use crate::quorum::vote_tally::{MembershipProof, VoteTally, VoterEligibility};
use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::{NodeErrorKind, Reply};

/// The outcome of a release, renewal or check of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseVerdict {
    /// A quorum stored the lease. A release or renewal has succeeded.
    Held,
    /// A quorum of nodes replied that they do not have the lease.
    NotHeld,
    /// Too few nodes confirmed or denied the lease to form a quorum.
    Unknown,
}

/// The state of one release, renewal or check of a lease across all nodes.
#[derive(Debug)]
pub struct LeaseRound {
    pub(crate) replies: VoteTally<Option<Reply>>,
    decided: bool,
    /// Whether the operation is a release.
    ///
    /// For a release, a missing key does not always prove that the lease was lost. An unanswered
    /// release is resent, and the first request might already have deleted the key.
    is_release: bool,
}

impl LeaseRound {
    /// Starts a renewal or check on all nodes.
    pub fn new(quorum: Quorum) -> Self {
        Self { replies: VoteTally::new(quorum, None), decided: false, is_release: false }
    }

    /// Starts a release on all nodes.
    pub fn release(quorum: Quorum) -> Self {
        Self { is_release: true, ..Self::new(quorum) }
    }

    /// Records a node's reply, which counts as a vote only if `vote` is `Some`. Returns the outcome
    /// as soon as it is certain, and only once.
    #[inline]
    pub fn record(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        vote: Option<MembershipProof>,
    ) -> Option<LeaseVerdict> {
        self.store(node, reply, vote);
        if self.decided {
            return None;
        }

        let quorum = self.replies.quorum();
        let pending = self.replies.replies().filter(|reply| reply.is_none()).count();
        // While a quorum has yet to reply, every verdict is still possible.
        if quorum.reached(pending) {
            return None;
        }

        let held = self.count(holds);
        let against = self.count(denies);
        let verdict = if quorum.reached(held) {
            LeaseVerdict::Held
        } else if quorum.reached(against) {
            LeaseVerdict::NotHeld
        } else if quorum.reached(held.max(against) + pending) {
            return None;
        } else {
            LeaseVerdict::Unknown
        };

        self.decided = true;
        Some(verdict)
    }

    #[inline]
    fn count(&self, matches: fn(&Reply) -> bool) -> usize {
        self.replies.voters(|reply| reply.as_ref().is_some_and(matches)).count()
    }

    /// Records a node's reply without deciding the outcome.
    #[inline]
    pub(crate) fn store(
        &mut self,
        node: NodeIndex,
        reply: Reply,
        mut vote: Option<MembershipProof>,
    ) {
        if mutant!("non-voters-confirm") && holds(&reply) {
            vote = Some(MembershipProof::default());
        }

        let keep_earlier_reply = match &self.replies[node] {
            None => false,
            // The first request may have deleted the key, so `Absent` is not a denial. That also
            // holds if a retry fails in between.
            Some(Reply::Unknown(why)) => {
                self.is_release
                    && why.may_have_landed
                    && matches!(reply, Reply::Absent | Reply::Other(_) | Reply::Unknown(_))
            }
            Some(_) => true,
        };
        if !keep_earlier_reply {
            self.replies.record(node, Some(reply), vote);
        }
    }

    /// Returns the milliseconds for which a quorum still stores the lease, or `None` if no quorum
    /// does.
    ///
    /// `at_least_ms` is the TTL that a renewal has just set on each node. Pass 0 for a check.
    pub fn left_ms(&self, at_least_ms: u64) -> Option<u64> {
        self.replies.quorum_value(|reply| match reply {
            Some(Reply::Held { left_ms }) => Some((*left_ms).max(at_least_ms)),
            _ => None,
        })
    }

    /// Returns the replies that have arrived.
    pub fn replies(&self) -> impl Iterator<Item = &Reply> {
        self.replies.replies().flatten()
    }

    /// Returns a human-readable description of each node's reply, in node order.
    pub fn report(&self) -> Vec<String> {
        report(&self.replies)
    }
}

pub(crate) fn holds(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Yes
            | Reply::Held { .. }
            | Reply::Released { .. }
            | Reply::HandedOver { released: true, .. }
    )
}

pub(crate) fn denies(reply: &Reply) -> bool {
    match reply {
        Reply::Absent | Reply::HandedOver { released: false, .. } => true,
        Reply::Other(stored) => !stored.is_guard(),
        _ => false,
    }
}

pub(super) fn report(tally: &VoteTally<Option<Reply>>) -> Vec<String> {
    let mut lines = Vec::with_capacity(tally.quorum().nodes());
    for (node, reply) in tally.replies().enumerate() {
        let remark = match (reply, tally.proof(node)) {
            (Some(reply), VoterEligibility::Missing) if denies(reply) => {
                ", but the node has no vote and may have lost the lease"
            }
            (Some(reply), VoterEligibility::Missing) if holds(reply) => {
                ", but that does not count until it has recovered"
            }
            _ => "",
        };
        lines.push(describe_reply(reply) + remark);
    }
    lines
}

fn describe_reply(reply: &Option<Reply>) -> String {
    match reply {
        None => NodeErrorKind::NotAwaited.to_string(),
        Some(Reply::Unknown(why)) => why.kind.to_string(),
        Some(Reply::Yes) => "yes".to_owned(),
        Some(Reply::Held { left_ms }) => {
            let left = format_duration(Duration::from_millis(*left_ms));
            format!("the node holds the lease for another {left}")
        }
        Some(Reply::Released { .. } | Reply::HandedOver { released: true, .. }) => {
            "the node has released the lease".to_owned()
        }
        Some(Reply::Absent | Reply::HandedOver { released: false, .. }) => {
            "the node does not hold the lease".to_owned()
        }
        Some(Reply::Other(stored)) => describe(stored),
        Some(_) => unexpected_reply().kind.to_string(),
    }
}
