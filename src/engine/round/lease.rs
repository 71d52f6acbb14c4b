//! Questions about a lease that exists.

use crate::engine::naming::{Names, Nodes, agreeing};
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
    /// Who the members are to each node: to prolong a lease takes a quorum of members that name each other. Empty while none was given.
    names: Vec<Names>,
    /// Those that had no vote when they replied.
    voteless: Nodes,
    decided: bool,
    /// A release whose fate is unknown is sent again, and may find what it did itself.
    is_release: bool,
}

impl LeaseRound {
    /// A question to all nodes of `quorum`.
    pub fn new(quorum: Quorum) -> Self {
        let replies = std::iter::repeat_with(|| None).take(quorum.nodes()).collect();
        Self { quorum, replies, names: Vec::new(), voteless: Nodes::default(), decided: false, is_release: false }
    }

    /// A release.
    pub fn release(quorum: Quorum) -> Self {
        Self { is_release: true, ..Self::new(quorum) }
    }

    /// What a node calls the members whose reply is taken in next: to prolong a lease takes a quorum that name each other. What is deleted is
    /// gone, whichever proxy did it.
    pub fn names(&mut self, node: NodeIndex, names: Names) {
        if !self.is_release && !mutant!("renewals-need-not-agree") {
            self.names.resize(self.replies.len(), Names::default());
            self.names[node] = names;
        }
    }

    /// The node whose reply is taken in next has no vote. It may have forgotten the lease, and be about to be taught it.
    pub fn has_no_vote(&mut self, node: NodeIndex) {
        if !mutant!("who-forgot-denies") {
            self.voteless = self.voteless.with(node);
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
        let who = |says: fn(&Reply) -> bool| {
            (0..self.replies.len()).filter(move |node| self.replies[*node].as_ref().is_some_and(says))
        };
        let held = match self.names.is_empty() {
            true => who(holds).count(),
            false => agreeing(who(holds).map(|node| (node, &self.names[node]))).count(),
        };
        (held, denials(who(denies), self.voteless), self.replies.iter().filter(|reply| reply.is_none()).count())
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
        report(&self.replies, self.voteless)
    }
}

fn holds(reply: &Reply) -> bool {
    matches!(reply, Reply::Yes | Reply::Held { .. } | Reply::Released { .. } | Reply::HandedOver { released: true, .. })
}

fn denies(reply: &Reply) -> bool {
    matches!(reply, Reply::Absent | Reply::Other(_) | Reply::HandedOver { released: false, .. })
}

/// How many of the nodes that do not hold a lease count against it. Those without a vote may be about to be taught it, unless they alone leave no
/// quorum: then nobody can teach them.
pub(super) fn denials(against: impl Iterator<Item = NodeIndex>, voteless: Nodes) -> usize {
    let mut counts = [0, 0];
    against.for_each(|node| counts[usize::from(voteless.has(node))] += 1);
    counts[0].max(counts[1])
}

pub(super) fn report(replies: &[Option<Reply>], voteless: Nodes) -> Vec<String> {
    let said = |(node, reply): (NodeIndex, &Option<Reply>)| match voteless.has(node) && reply.as_ref().is_some_and(denies) {
        true => format!("{}, but has no vote and may have forgotten the lease", describe_reply(reply)),
        false => describe_reply(reply),
    };
    replies.iter().enumerate().map(said).collect()
}

fn describe_reply(reply: &Option<Reply>) -> String {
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
