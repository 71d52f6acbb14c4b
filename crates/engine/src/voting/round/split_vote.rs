//! Decides whether to retry an acquire attempt after a split vote.
//!
//! See `docs/design/protocol/leases.md`, "Split votes".
//!
//! Callers that arrive at once can split the votes, so that nobody holds the lock. A caller that
//! does not wait must not report such a lock as held. It retries until one caller has a quorum.

use std::time::Duration;

use super::{AcquireRound, VoteState};
use crate::lease::LockValue;
use crate::quorum::NodeIndex;
use crate::voting::reply::StoredLock;
use crate::waiting::backoff::Backoff;

/// The minimum number of retries after a split vote, regardless of the timeout. One retry asks a
/// single node first, and one asks all nodes at once.
const MIN_RETRIES: u32 = 2;

const MAX_RETRIES: u32 = 8;

/// The time limit for retries, measured from the first refusal.
///
/// At least [`MIN_RETRIES`] retries are made, even after this time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);

const MIN_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_millis(600);

/// The next step of a request whose attempt was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitVoteAction {
    /// Report that another caller holds the lock, or might hold it.
    Contended,
    /// Report that the votes stayed split between competing callers, so that none got the lock.
    Unsettled,
    /// Retry, and ask a single node before the others.
    ///
    /// The others are asked only if that node does not refuse. Competing callers then cannot split
    /// the votes.
    RetryOneFirst,
    /// Retry, and ask all nodes at once.
    RetryAll,
}

/// The retries of one request after a split vote.
#[derive(Default)]
pub struct SplitVoteRetries {
    retries: u32,
    /// The nodes that refused an earlier attempt, each with the lock that it stored.
    ///
    /// They come from the last attempt that was sent to all nodes.
    earlier: Vec<(NodeIndex, StoredLock)>,
}

/// Returns the delay before a retry, which lets the competing attempts finish. `round_trip` is the
/// duration of the first attempt.
pub fn retry_delay(round_trip: Duration, retries: u32, random: u64) -> Duration {
    Backoff::new(MIN_DELAY.max(2 * round_trip), MAX_DELAY).delay(1 + retries / 2, random)
}

impl SplitVoteRetries {
    /// Returns the number of retries so far.
    pub fn count(&self) -> u32 {
        self.retries
    }

    /// Decides whether to retry after `round` was refused. Record the late replies of `round`
    /// before calling this.
    ///
    /// `elapsed` counts from the first refusal. `may_have_free_slot` is set for a semaphore that
    /// the nodes have not reported as full.
    pub fn next(
        &mut self,
        round: &AcquireRound,
        elapsed: Duration,
        may_have_free_slot: bool,
    ) -> SplitVoteAction {
        // A stale key on the first node must not block the lock.
        if round.refused_by_first {
            self.retries += 1;
            return SplitVoteAction::RetryAll;
        }

        let refusals =
            Vec::from_iter(round.refusals_by_node().map(|(node, stored)| (node, stored.clone())));
        let may_be_held = round.is_settled() || self.shows_lasting_holder(round, &refusals);
        self.earlier = refusals;
        if may_be_held && (!may_have_free_slot || self.retries >= MIN_RETRIES) {
            return SplitVoteAction::Contended;
        }

        let is_timed_out = self.retries >= MIN_RETRIES && elapsed >= RETRY_TIMEOUT;
        if self.retries >= MAX_RETRIES || is_timed_out {
            return SplitVoteAction::Unsettled;
        }

        self.retries += 1;
        if may_be_held { SplitVoteAction::RetryAll } else { SplitVoteAction::RetryOneFirst }
    }

    /// Returns whether the refusals might come from a real holder rather than from a competing
    /// attempt.
    ///
    /// This is the case if the same lock value blocked both this attempt and the previous one, on
    /// enough nodes to form a quorum together with the nodes that did not vote. Every attempt has
    /// its own value, so a competitor's failed attempt does not last that long.
    fn shows_lasting_holder(
        &self,
        round: &AcquireRound,
        refusals: &[(NodeIndex, StoredLock)],
    ) -> bool {
        let lasting = refusals
            .iter()
            .filter(|(node, stored)| self.has_lasted(*node, stored))
            .map(|(_, stored)| stored);

        // A node that cast no vote could hide the holder. Otherwise one failed node could make a
        // held lock look like a split vote.
        let votes =
            round.votes.voters(|vote| matches!(vote, VoteState::Yes(_) | VoteState::No(_))).count();
        let silent = round.quorum.listed().saturating_sub(votes);

        lasting.clone().any(|one| {
            let copies = lasting.clone().filter(|other| may_be_one_holder(one, other)).count();
            round.quorum.reached(silent + copies)
        })
    }

    /// Returns whether `node` refused the earlier attempt because of the same lock.
    fn has_lasted(&self, node: NodeIndex, stored: &StoredLock) -> bool {
        if mutant!("rival-counts-as-holder") {
            return true;
        }

        let mut on_node = self.earlier.iter().filter(|(at, _)| *at == node);
        on_node.any(|(_, earlier)| earlier.value == stored.value || are_shared(earlier, stored))
    }
}

/// Returns whether both stored locks are in shared mode.
///
/// A lock that is reserved for a writer that waits for the shared holders also counts.
fn are_shared(one: &StoredLock, other: &StoredLock) -> bool {
    [one, other].iter().all(|stored| {
        stored.shared_holders > 0 || stored.value.as_deref().is_some_and(<[u8]>::is_empty)
    })
}

fn may_be_one_holder(one: &StoredLock, other: &StoredLock) -> bool {
    let is_same = match (&one.value, &other.value) {
        (Some(one), Some(other)) => LockValue::is_same_lease(one, other),
        (one, other) => one == other,
    };
    is_same || one.is_guard() || other.is_guard() || are_shared(one, other)
}

#[cfg(test)]
mod tests {
    use super::SplitVoteAction::*;
    use super::*;
    use crate::quorum::Quorum;
    use crate::quorum::node_incarnation::KnownIncarnations;
    use crate::quorum::vote_tally::MembershipProof;
    use crate::voting::reply::{NodeError, NodeErrorKind, Reply};

    /// Records one letter per node: `y` grants and `?` fails. `g` is a guard, `w` is another Redis
    /// type, a digit is a shared holder, and any other letter is that value.
    fn round(nodes: &str) -> AcquireRound {
        let mut round = AcquireRound::new(Quorum::of(nodes.len()).unwrap());
        for (node, letter) in nodes.chars().enumerate() {
            let value =
                if letter == 'g' { format!("blocked:{:032x}", 7) } else { letter.to_string() };
            let value = (letter != 'w').then(|| value.as_bytes().into());
            let reply = match letter {
                'y' => Reply::Yes,
                '?' => Reply::Unknown(NodeError {
                    kind: NodeErrorKind::NotAwaited,
                    may_have_landed: true,
                }),
                _ => Reply::Other(StoredLock {
                    value,
                    left_ms: Some(900),
                    shared_holders: letter.is_ascii_digit().into(),
                }),
            };
            round.record(
                node,
                reply,
                Some(MembershipProof {
                    incarnations: KnownIncarnations::new([0; 5]),
                    block_end: 0,
                }),
            );
        }
        round
    }

    fn steps(rounds: &str) -> Vec<SplitVoteAction> {
        let mut retries = SplitVoteRetries::default();
        rounds.split(' ').map(|nodes| retries.next(&round(nodes), Duration::ZERO, false)).collect()
    }

    #[test]
    fn a_holder_needs_a_quorum_or_must_outlast_an_attempt() {
        for (rounds, last) in [
            ("aay", Contended),
            ("12y", Contended),
            ("ay?", RetryOneFirst),
            ("ay? ay?", Contended),
            ("ay? by?", RetryOneFirst),
            ("ay? ya?", RetryOneFirst),
            ("1y? 2y?", Contended),
            ("aby aby", RetryOneFirst),
            ("agy agy", Contended),
            ("wwy wwy", Contended),
            ("abyy? abyy?", RetryOneFirst),
            ("aayy? aayy?", Contended),
        ] {
            assert_eq!(steps(rounds).last(), Some(&last), "{rounds}");
        }
    }

    #[test]
    fn the_retries_end_after_a_number_of_attempts_or_a_time() {
        assert_eq!(
            steps(&["abc"; 9].join(" ")).iter().position(|step| *step == Unsettled),
            Some(8)
        );
        let mut retries = SplitVoteRetries::default();
        let late = [(); 3].map(|()| retries.next(&round("abc"), RETRY_TIMEOUT, false));
        assert_eq!(late, [RetryOneFirst, RetryOneFirst, Unsettled]);
    }

    #[test]
    fn the_refusal_of_a_single_node_decides_nothing() {
        let first = crate::quorum::node_incarnation::NodeSet::default().with(0);
        let mut with_first_node = AcquireRound::with_first_nodes(Quorum::of(3).unwrap(), first);
        let refusal = Reply::Other(StoredLock {
            value: Some(b"a"[..].into()),
            left_ms: None,
            shared_holders: 0,
        });
        with_first_node.record(
            0,
            refusal,
            Some(MembershipProof { incarnations: KnownIncarnations::new([0; 5]), block_end: 0 }),
        );
        let mut retries = SplitVoteRetries::default();
        retries.next(&round("aby"), Duration::ZERO, false);
        assert_eq!(retries.next(&with_first_node, RETRY_TIMEOUT, false), RetryAll);
    }

    #[test]
    fn one_held_slot_does_not_make_a_semaphore_full() {
        let mut retries = SplitVoteRetries::default();
        assert_eq!(
            [(); 3].map(|()| retries.next(&round("aaa"), Duration::ZERO, true)),
            [RetryAll, RetryAll, Contended]
        );
    }
}
