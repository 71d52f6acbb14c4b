//! Questions about a lease that exists.

use crate::engine::naming::{Names, agreeing};
use crate::engine::quorum::{NodeIndex, Quorum};
use crate::engine::reply::{Reply, WhyKind};

use super::{describe, out_of_place};

/// What a release, a renewal or a check found out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A quorum held the lease (and has deleted or prolonged it).
    Held,
    /// So many nodes do not hold it that no quorum can.
    NotHeld,
    /// Neither can be proven: too many nodes did not answer.
    Unknown,
}

/// An operation on an existing lease: release, renewal or check.
#[derive(Debug)]
pub struct LeaseRound {
    quorum: Quorum,
    replies: Vec<Option<Reply>>,
    /// Who the members are to each node: to prolong a lease takes a quorum of members that name each other.
    names: Vec<Names>,
    /// A bit for each node that had no vote when it replied.
    voteless: u32,
    decided: bool,
    /// A release whose fate is unknown is sent again, and may find what it did itself.
    is_release: bool,
}

impl LeaseRound {
    /// A question to all nodes of `quorum`.
    pub fn new(quorum: Quorum) -> Self {
        let replies = std::iter::repeat_with(|| None).take(quorum.nodes()).collect();
        Self { quorum, replies, names: vec![Names::default(); quorum.nodes()], voteless: 0, decided: false, is_release: false }
    }

    /// A release.
    pub fn release(quorum: Quorum) -> Self {
        Self { is_release: true, ..Self::new(quorum) }
    }

    /// What a node calls the members whose reply is taken in next: to prolong a lease takes a quorum that name each other. What is deleted is
    /// gone, whichever proxy did it.
    pub fn names(&mut self, node: NodeIndex, names: Names) {
        if !self.is_release && !mutant!("renewals-need-not-agree") {
            self.names[node] = names;
        }
    }

    /// The node whose reply is taken in next has no vote. It may have forgotten the lease, and be about to be taught it.
    pub fn has_no_vote(&mut self, node: NodeIndex) {
        if !mutant!("who-forgot-denies") {
            self.voteless |= 1 << node;
        }
    }

    /// Takes a reply in; `Some` once, when the answer is certain.
    pub fn on_reply(&mut self, node: NodeIndex, reply: Reply) -> Option<Verdict> {
        let stands = match &self.replies[node] {
            None => false,
            // "Not there" may be the work of the first time, and so it stays if the second is lost too.
            Some(Reply::Unknown(why)) => {
                self.is_release && why.may_have_landed && matches!(reply, Reply::Absent | Reply::Unknown(_))
            }
            Some(_) => true,
        };
        if !stands {
            self.replies[node] = Some(reply);
        }
        if self.decided {
            return None;
        }
        let (held, against, pending) = self.tally();
        let verdict = if self.quorum.reached(held) {
            Verdict::Held
        } else if self.quorum.impossible(against) {
            Verdict::NotHeld
        } else if self.quorum.reached(held + pending) || self.quorum.impossible(against + pending) {
            return None;
        } else {
            Verdict::Unknown
        };
        self.decided = true;
        Some(verdict)
    }

    /// How many hold it, do not hold it, and have not replied. Counted at every reply.
    fn tally(&self) -> (usize, usize, usize) {
        let (mut against, mut forgetful, mut pending) = (0, 0, 0);
        let holds = |(node, reply): (NodeIndex, &Option<Reply>)| match reply {
            Some(Reply::Yes | Reply::Held { .. } | Reply::Released { .. } | Reply::HandedOver { released: true, .. }) => {
                Some((node, &self.names[node]))
            }
            _ => None,
        };
        let held = agreeing(self.replies.iter().enumerate().filter_map(holds)).count();
        for (node, reply) in self.replies.iter().enumerate() {
            match reply {
                None => pending += 1,
                Some(_) if self.may_have_forgotten(node) => forgetful += 1,
                Some(reply) => against += usize::from(denies(reply)),
            }
        }
        // Where these alone leave no quorum, nobody can teach them.
        (held, against.max(forgetful), pending)
    }

    fn may_have_forgotten(&self, node: NodeIndex) -> bool {
        self.voteless & (1 << node) != 0 && self.replies[node].as_ref().is_some_and(denies)
    }

    /// Milliseconds for which a quorum keeps the lease: the quorum-th largest time left among the nodes that hold it, or
    /// `None` if they are fewer. `at_least_ms` is what a renewal has just given to each of them; 0 for a check.
    pub fn left_ms(&self, at_least_ms: u64) -> Option<u64> {
        let left = self.replies.iter().filter_map(|reply| match reply {
            Some(Reply::Held { left_ms }) => Some((*left_ms).max(at_least_ms)),
            _ => None,
        });
        self.quorum.reached_by_quorum(left.collect())
    }

    /// Whether a node holds another value, one that fits.
    pub fn found(&self, fits: impl Fn(&[u8]) -> bool) -> bool {
        let other = |reply: &Option<Reply>| match reply {
            Some(Reply::Other(stored)) => stored.value.as_deref().is_some_and(&fits),
            _ => false,
        };
        self.replies.iter().any(other)
    }

    /// Milliseconds for which a quorum keeps another value that fits: so long nobody else gets the lock.
    pub fn kept_ms(&self, fits: impl Fn(&[u8]) -> bool) -> Option<u64> {
        let left = self.replies.iter().filter_map(|reply| match reply {
            Some(Reply::Other(stored)) if stored.value.as_deref().is_some_and(&fits) => stored.left_ms,
            _ => None,
        });
        self.quorum.reached_by_quorum(left.collect())
    }

    /// What each node said, for people.
    pub fn report(&self) -> Vec<String> {
        let said = |(node, reply)| match self.may_have_forgotten(node) {
            true => format!("{}, but has no vote and may have forgotten the lease", describe_reply(reply)),
            false => describe_reply(reply),
        };
        self.replies.iter().enumerate().map(said).collect()
    }
}

fn denies(reply: &Reply) -> bool {
    matches!(reply, Reply::Absent | Reply::Other(_) | Reply::HandedOver { released: false, .. })
}

pub(super) fn describe_reply(reply: &Option<Reply>) -> String {
    match reply {
        None => WhyKind::NotAwaited.to_string(),
        Some(Reply::Unknown(why)) => why.kind.to_string(),
        Some(Reply::Yes) => "yes".to_owned(),
        Some(Reply::Held { left_ms }) => format!("holds it for another {left_ms} ms"),
        Some(Reply::Released { .. } | Reply::HandedOver { released: true, .. }) => "has released it".to_owned(),
        Some(Reply::Absent | Reply::HandedOver { released: false, .. }) => "does not hold it".to_owned(),
        Some(Reply::Other(stored)) => describe(stored),
        Some(_) => out_of_place().kind.to_string(),
    }
}
