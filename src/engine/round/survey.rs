//! Who holds a name, as the nodes say.

use std::sync::Arc;

use crate::engine::lease::LockValue;
use crate::engine::naming::Nodes;
use crate::engine::quorum::{NodeIndex, Quorum};
use crate::engine::reply::{Reply, Stored};

use super::lease::{denials, report};

/// Who holds a name.
#[derive(Clone, PartialEq, Eq)]
pub enum Occupancy {
    /// A quorum holds the same lease; milliseconds for which a quorum keeps it, `None` if it has no end.
    Held {
        /// What they hold: a secret of the holder. If the lease is revoked at some of them, what the others hold.
        value: Arc<[u8]>,
        /// Until the quorum is gone.
        left_ms: Option<u64>,
        /// Which nodes are part of it.
        by: Vec<NodeIndex>,
        /// How many share it, and `value` is that of the one who has it longest; 0: one has it alone.
        sharers: u32,
    },
    /// No value can have a quorum.
    Free,
    /// Nodes that are silent, or may have forgotten, could tip the answer.
    Unknown,
}

/// A look at what all nodes hold under a name. It waits for every node, because people want to see every node.
#[derive(Debug)]
pub struct Survey {
    quorum: Quorum,
    replies: Vec<Option<Reply>>,
    voteless: Nodes,
    decided: bool,
}

impl Survey {
    /// A question to all nodes of `quorum`.
    pub fn new(quorum: Quorum) -> Self {
        Self { quorum, replies: vec![None; quorum.nodes()], voteless: Nodes::default(), decided: false }
    }

    /// See [`LeaseRound::has_no_vote`](super::LeaseRound::has_no_vote).
    pub fn has_no_vote(&mut self, node: NodeIndex) {
        if !self.decided && !mutant!("who-forgot-calls-it-free") {
            self.voteless = self.voteless.with(node);
        }
    }

    /// Takes a reply in; `Some` once, when every node has replied or timed out.
    pub fn on_reply(&mut self, node: NodeIndex, reply: Reply) -> Option<Occupancy> {
        if self.decided {
            return None;
        }
        self.replies[node] = Some(reply);
        self.decided = self.replies.iter().all(Option::is_some);
        self.decided.then(|| self.occupancy())
    }

    fn occupancy(&self) -> Occupancy {
        let holders = |value: &[u8]| -> Vec<NodeIndex> {
            let stored = |node: NodeIndex| self.stored(node).and_then(|stored| stored.value.as_deref());
            let holds = |node: &NodeIndex| stored(*node).is_some_and(|other| LockValue::is_same_lease(value, other));
            (0..self.replies.len()).filter(holds).collect()
        };
        // Whoever has it longest.
        let sharers = |node: NodeIndex| self.stored(node).map_or(0, |stored| stored.sharers);
        let shared: Vec<NodeIndex> = (0..self.replies.len()).filter(|node| sharers(*node) > 0).collect();
        let alone = (0..self.replies.len()).filter_map(|node| Some(holders(self.stored(node)?.value.as_deref()?)));
        let parties: Vec<Vec<NodeIndex>> = std::iter::once(shared).chain(alone).collect();
        let most = parties.iter().max_by_key(|party| party.len()).cloned().unwrap_or_default();
        if self.quorum.reached(most.len()) {
            let stored = most.iter().filter_map(|node| self.stored(*node));
            let left: Vec<u64> = stored.clone().map(|s| s.left_ms.unwrap_or(u64::MAX)).collect();
            let left_ms = self.quorum.reached_by_quorum(left).filter(|ms| *ms != u64::MAX);
            let values = || stored.clone().filter_map(|stored| stored.value.clone());
            let stands = values().find(|value| LockValue::revoked_lease(value).is_none());
            if let Some(value) = stands.or_else(|| values().next()) {
                let counts = most.iter().map(|node| sharers(*node).into()).collect();
                // As many as a quorum knows of.
                let sharers = self.quorum.reached_by_quorum(counts).map_or(0, |count| u32::try_from(count).unwrap_or(u32::MAX));
                return Occupancy::Held { value, left_ms, by: most, sharers };
            }
        }
        let is_ruled_out = |party: &Vec<NodeIndex>| {
            let against = (0..self.replies.len()).filter(|node| self.has_told(*node) && !party.contains(node));
            self.quorum.impossible(denials(against, self.voteless))
        };
        if parties.iter().all(is_ruled_out) { Occupancy::Free } else { Occupancy::Unknown }
    }

    fn has_told(&self, node: NodeIndex) -> bool {
        matches!(self.replies[node], Some(Reply::Other(_) | Reply::Absent))
    }

    fn stored(&self, node: NodeIndex) -> Option<&Stored> {
        match &self.replies[node] {
            Some(Reply::Other(stored)) => Some(stored),
            _ => None,
        }
    }

    /// What every node said; complete once the survey is decided.
    pub fn replies(&self) -> impl Iterator<Item = &Reply> {
        self.replies.iter().flatten()
    }

    /// What each node said, for people.
    pub fn report(&self) -> Vec<String> {
        report(&self.replies, self.voteless)
    }
}
