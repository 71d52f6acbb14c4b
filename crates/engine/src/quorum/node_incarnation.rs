//! Prevents a quorum from mixing votes cast before and after a node lost its data.
//!
//! See `docs/design/protocol/membership.md`, "Which votes count".
//!
//! A node gets a new incarnation ID whenever it might have lost data. Two votes add up only if both
//! voters have recorded the same incarnations for each other. A vote from before a restart
//! therefore never adds up with one from after it, and a replaced server cannot form a quorum with
//! nodes that know its successor.

use super::{MAX_NODES, NodeIndex, Quorum};

/// One node's view of every node's incarnation, used to detect data loss.
///
/// An incarnation is a period in which a node lost no data. The view is taken at the time of the
/// node's reply. Each entry is a small number that this proxy assigns to an incarnation ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownIncarnations {
    numbers: [u32; MAX_NODES],
    /// The IDs of the node lists in which this node's vote counts.
    ///
    /// The two IDs differ only while a node is being added or removed.
    lists: [u16; 2],
}

impl KnownIncarnations {
    /// The placeholder for a node that the replying node does not know as a cluster member.
    pub const NONE: u32 = u32::MAX;

    /// Collects the incarnation number of every node, in configuration order.
    ///
    /// A node's number changes whenever the node might have lost data.
    pub fn new(numbers: impl IntoIterator<Item = u32>) -> Self {
        let mut known = Self { numbers: [Self::NONE; MAX_NODES], lists: [0; 2] };
        for (entry, number) in known.numbers.iter_mut().zip(numbers) {
            *entry = number;
        }
        known
    }

    /// Returns the number that identifies the recorded incarnation of `node`. The number changes
    /// whenever that node might have lost data.
    pub fn get(&self, node: NodeIndex) -> u32 {
        self.numbers[node]
    }

    /// Sets the node lists in which the replying node's vote counts.
    ///
    /// The default is the configured list.
    pub(crate) fn for_lists(self, lists: [Option<Quorum>; 2]) -> Self {
        Self { lists: lists.map(|quorum| quorum.map_or(u16::MAX, Quorum::list_number)), ..self }
    }

    /// Returns whether the replying node's vote counts in the node list of `quorum`.
    #[inline]
    pub(crate) fn is_for(&self, quorum: Quorum) -> bool {
        self.lists[0] == quorum.list_number() || self.lists[1] == quorum.list_number()
    }

    fn agrees_with(&self, own: NodeIndex, other: &Self, others: NodeIndex) -> bool {
        self.numbers[own] == other.numbers[own] && self.numbers[others] == other.numbers[others]
    }
}

/// A set of node indexes, stored as a bit mask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeSet(u16);

impl NodeSet {
    /// Returns whether the set contains `node`.
    pub fn has(self, node: NodeIndex) -> bool {
        self.0 >> node & 1 == 1
    }

    /// Returns the number of nodes in the set.
    pub fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns the set with `node` added.
    pub fn with(self, node: NodeIndex) -> Self {
        Self(self.0 | 1 << node)
    }

    fn is_subset_of(self, other: Self) -> bool {
        self.0 & !other.0 == 0
    }

    /// Returns the node indexes in ascending order.
    pub fn iter(self) -> impl Iterator<Item = NodeIndex> {
        (0..MAX_NODES).filter(move |node| self.has(*node))
    }
}

/// Returns the largest set of voters that agree on each other's history of data loss.
///
/// Any two nodes in the set have recorded the same incarnation IDs for each other, so the set never
/// mixes votes from before and after a node lost its data.
pub(crate) fn largest_agreeing_set<'a>(
    votes: impl Iterator<Item = (NodeIndex, &'a KnownIncarnations)> + Clone,
) -> NodeSet {
    let all = votes.clone().fold(NodeSet::default(), |nodes, (node, _)| nodes.with(node));
    let Some((_, first)) = votes.clone().next() else { return all };

    // Fast path: all views are almost always identical.
    if votes.clone().all(|(_, view)| view == first) {
        return all;
    }

    let mut agrees_with = [NodeSet::default(); MAX_NODES];
    for (node, view) in votes.clone() {
        let peers = votes.clone().filter(|(other, theirs)| view.agrees_with(node, theirs, *other));
        agrees_with[node] = peers.fold(NodeSet::default(), |nodes, (other, _)| nodes.with(other));
    }

    // `MAX_NODES` is small enough to try every subset.
    let subsets = (0..=all.0).map(NodeSet).filter(|nodes| nodes.is_subset_of(all));
    subsets
        .filter(|nodes| nodes.iter().all(|node| nodes.is_subset_of(agrees_with[node])))
        .max_by_key(|nodes| nodes.count())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agree(votes: &[(NodeIndex, [u32; 3])]) -> Vec<NodeIndex> {
        let votes: Vec<(NodeIndex, KnownIncarnations)> =
            votes.iter().map(|(node, names)| (*node, KnownIncarnations::new(*names))).collect();
        largest_agreeing_set(votes.iter().map(|(node, names)| (*node, names))).iter().collect()
    }

    #[test]
    fn nodes_that_agree_on_each_other_add_up() {
        assert_eq!(agree(&[]), [0_usize; 0]);
        assert_eq!(agree(&[(0, [1, 1, 1]), (2, [1, 1, 1])]), [0, 2]);
        // Disagreement about a third node does not matter.
        assert_eq!(agree(&[(0, [1, 1, 1]), (2, [1, 2, 1])]), [0, 2]);
    }

    #[test]
    fn a_vote_from_before_a_restart_does_not_add_up_with_one_from_after_it() {
        // Node 0 voted and then restarted. Node 1 replies after it has recorded the new
        // incarnation.
        assert_eq!(agree(&[(0, [1, 1, 1]), (1, [2, 1, 1])]).len(), 1);
        // Nodes 0 and 1 were both replaced. The two old servers still agree with each other.
        assert_eq!(agree(&[(0, [1, 1, 1]), (1, [1, 1, 1]), (2, [2, 2, 1])]), [0, 1]);
        assert_eq!(
            agree(&[(0, [2, 1, 1]), (1, [1, 1, 1]), (2, [2, 1, 1])]).len(),
            2,
            "never all three"
        );
    }
}
