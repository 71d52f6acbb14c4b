//! Interprets what the nodes of one group report about a lease.

use super::Loss;
use crate::lease::LockValue;
use crate::lease::identity::{LeaseForm, LeaseIdentity};
use crate::quorum::vote_tally::{MembershipProof, VoteTally, VoterEligibility};
use crate::quorum::{NodeIndex, Quorum};
use crate::voting::reply::Reply;
use crate::voting::round::lease_round::{LeaseRound, denies, holds};

/// The conclusion from one group's replies to one request about a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseQuorumVerdict {
    Held,
    NotHeld(Loss),
    Unknown,
}

/// The replies of one group to the requests about one lease.
#[derive(Debug)]
pub(super) struct LeaseReplyTally {
    round: LeaseRound,
    ends_lease: bool,
    /// The number of votes that confirm the lease, or `None` once any other reply has arrived.
    ///
    /// This saves recounting the votes after every reply in the usual case.
    confirmations: Option<usize>,
}

/// Parses the lock value in `reply` if it is another version of the lease `value`.
///
/// An adoption, for example, creates such a version. Returns `None` for any other reply.
fn other_copy(reply: &Reply, value: &LockValue) -> Option<LeaseIdentity> {
    let Reply::Other(stored) = reply else { return None };
    LeaseIdentity::of(stored.value.as_deref()?).filter(|copy| copy.key == value.identity().key)
}

fn is_adopted(reply: &Reply, value: &LockValue) -> bool {
    other_copy(reply, value)
        .is_some_and(|copy| copy.form == LeaseForm::Active && copy.is_later_than(&value.identity()))
}

fn is_revoked(reply: &Reply, value: &LockValue) -> bool {
    other_copy(reply, value).is_some_and(|copy| copy.form == LeaseForm::Revoked)
}

/// Returns the lease's remaining time on the replying node, in milliseconds.
///
/// An adopted, revoked or released value of the lease counts too.
fn copy_ms(reply: &Reply, value: &LockValue) -> Option<u64> {
    match reply {
        Reply::Held { left_ms } => Some(*left_ms),
        Reply::Other(stored) => other_copy(reply, value).and(stored.left_ms),
        _ => None,
    }
}

impl LeaseReplyTally {
    pub(super) fn new(quorum: Quorum, ends_lease: bool) -> Self {
        let round = if ends_lease { LeaseRound::release(quorum) } else { LeaseRound::new(quorum) };
        Self { round, ends_lease, confirmations: Some(0) }
    }

    #[inline]
    pub(super) fn record(&mut self, node: NodeIndex, reply: Reply, proof: Option<MembershipProof>) {
        let confirms = holds(&reply) && self.tally()[node].is_none();
        self.round.store(node, reply, proof);

        let is_vote = matches!(self.tally().proof(node), VoterEligibility::Voter(_));
        self.confirmations = match self.confirmations {
            Some(count) if confirms && is_vote && self.tally().views_agree() => Some(count + 1),
            _ => None,
        };
        debug_assert!(
            self.confirmations.is_none_or(|count| count == self.count(holds)),
            "the cached count equals a recount"
        );
    }

    fn tally(&self) -> &VoteTally<Option<Reply>> {
        &self.round.replies
    }

    pub(super) fn replies(&self) -> impl Iterator<Item = &Reply> {
        self.tally().replies().flatten()
    }

    pub(super) fn report(&self) -> Vec<String> {
        self.round.report()
    }

    fn count(&self, matches: impl Fn(&Reply) -> bool) -> usize {
        self.tally().voters(|reply| reply.as_ref().is_some_and(&matches)).count()
    }

    fn held(&self) -> usize {
        self.confirmations.unwrap_or_else(|| self.count(holds))
    }

    fn pending(&self) -> usize {
        match self.confirmations {
            Some(count) => self.tally().quorum().nodes() - count,
            None => self.tally().replies().filter(|reply| reply.is_none()).count(),
        }
    }

    /// Clears the replies before a second request is sent.
    ///
    /// A release keeps the replies of nodes that have deleted the lease or might have done so.
    pub(super) fn reopen(&mut self) {
        self.confirmations = None;
        for node in 0..self.tally().quorum().nodes() {
            let may_have_applied = self.tally()[node]
                .as_ref()
                .is_some_and(|reply| holds(reply) || matches!(reply, Reply::Unknown(_)));
            let is_kept = self.ends_lease && may_have_applied;
            if !is_kept {
                self.round.replies.record(node, None, None);
            }
        }
    }

    /// Decides whether a quorum stores `value`. Returns `None` while more replies are needed.
    ///
    /// If an adoption has replaced the value on fewer nodes than a quorum, those nodes neither
    /// confirm nor deny the lease. With `needs_time`, the decision waits until a revoked lease's
    /// remaining time is known.
    #[inline]
    pub(super) fn decide(&self, value: &LockValue, needs_time: bool) -> Option<LeaseQuorumVerdict> {
        let quorum = self.tally().quorum();
        let pending = self.pending();
        // While a quorum has yet to reply, every verdict is still possible.
        if quorum.reached(pending) {
            return None;
        }

        let held = self.held();
        if quorum.reached(held) {
            return Some(LeaseQuorumVerdict::Held);
        }

        let adopted = self.count(|reply| is_adopted(reply, value));
        if quorum.reached(adopted) {
            return Some(LeaseQuorumVerdict::NotHeld(Loss::Adopted));
        }

        // A later version on a minority comes from a failed adoption, so the holder still relies on
        // its own version.
        let mut denied = self.count(|reply| denies(reply) && !is_adopted(reply, value));
        if mutant!("later-version-denies") {
            denied = self.count(denies);
        }
        if quorum.reached(denied) {
            return self.decide_loss(value, needs_time).map(LeaseQuorumVerdict::NotHeld);
        }

        let leading = held.max(denied).max(adopted);
        if quorum.reached(leading + pending) {
            return None;
        }
        Some(LeaseQuorumVerdict::Unknown)
    }

    /// Decides why a quorum has denied the lease. Returns `None` while more replies are needed.
    fn decide_loss(&self, value: &LockValue, needs_time: bool) -> Option<Loss> {
        if !self.replies().any(|reply| is_revoked(reply, value)) {
            return Some(Loss::Missing);
        }
        if needs_time && self.decide_blocked_ms(value).is_none() {
            return None;
        }
        Some(Loss::Revoked)
    }

    /// Decides whether a quorum has executed the request, whatever each node found.
    pub(super) fn decide_reached(&self) -> Option<LeaseQuorumVerdict> {
        let quorum = self.tally().quorum();
        let reached = self.count(|reply| !matches!(reply, Reply::Unknown(_)));

        if quorum.reached(reached) {
            return Some(LeaseQuorumVerdict::Held);
        }
        if quorum.reached(reached + self.pending()) {
            return None;
        }
        Some(LeaseQuorumVerdict::Unknown)
    }

    /// Decides how many more milliseconds the lease blocks the lock, as [`Self::blocked_ms`] does.
    ///
    /// Returns zero if the replies rule out that a quorum stores the lease, and `None` while more
    /// replies are needed.
    pub(super) fn decide_blocked_ms(&self, value: &LockValue) -> Option<u64> {
        if let Some(blocked_ms) = self.blocked_ms(value) {
            return Some(blocked_ms);
        }

        let possible = self.count(|reply| copy_ms(reply, value).is_some()) + self.pending();
        if self.tally().quorum().reached(possible) { None } else { Some(0) }
    }

    /// Returns the milliseconds for which a quorum still stores exactly the caller's lock value.
    pub(super) fn held_ms(&self, at_least_ms: u64) -> Option<u64> {
        self.round.left_ms(at_least_ms)
    }

    /// Returns how many more milliseconds the lease blocks the lock on a quorum.
    ///
    /// An adopted, revoked or released value of the lease counts too.
    pub(super) fn blocked_ms(&self, value: &LockValue) -> Option<u64> {
        self.tally().quorum_value(|reply| copy_ms(reply.as_ref()?, value))
    }

    /// Returns whether any node stores the lease under a value other than `value`, for example
    /// after an adoption or a revocation.
    pub(super) fn has_copy(&self, value: &LockValue) -> bool {
        self.replies().any(|reply| other_copy(reply, value).is_some())
    }

    /// Returns whether any node has replied that it does not store exactly the caller's value.
    pub(super) fn has_mismatch(&self) -> bool {
        self.replies().any(|reply| !holds(reply) && !matches!(reply, Reply::Unknown(_)))
    }

    /// Returns whether it is still possible that every node confirms the operation.
    #[inline]
    pub(super) fn may_be_unanimous(&self) -> bool {
        self.held() + self.pending() >= self.tally().quorum().listed()
    }

    /// Returns whether every node of the group has confirmed the operation with a valid vote.
    #[inline]
    pub(super) fn is_unanimous(&self) -> bool {
        self.held() >= self.tally().quorum().listed()
    }

    /// Returns whether all nodes that confirmed the operation have kept their data since.
    ///
    /// `proof` comes from a later reply, and has the incarnation IDs to compare with.
    pub(super) fn confirmers_kept_data(&self, proof: &MembershipProof) -> bool {
        let confirmers = self.tally().voters(|reply| reply.as_ref().is_some_and(holds));
        confirmers.iter().all(|node| self.tally().is_same_incarnation(node, proof))
    }

    /// Returns whether a quorum has reported that the key has no holder left.
    ///
    /// Waiters are woken only then, because a writer would fail while another reader remains.
    pub(super) fn is_freed(&self) -> bool {
        let freed = self.replies().filter(|reply| matches!(reply, Reply::Released { .. })).count();
        self.tally().quorum().reached(freed)
    }
}
