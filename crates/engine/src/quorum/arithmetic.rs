//! Quorum arithmetic: how many votes a decision needs.

/// The maximum number of nodes in a cluster. More than nine servers make a lock slower, not safer.
pub const MAX_NODES: usize = 9;

/// The zero-based position of a node in the configured node list.
pub type NodeIndex = usize;

/// The majority rule for a list of N nodes. A quorum is `N / 2 + 1`, however many nodes are
/// reachable.
///
/// The list is the one that the nodes store. It can differ from this proxy's configuration, by
/// omitting configured nodes or by including nodes whose addresses the proxy does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    configured: u8,
    listed: u8,
    /// The configured nodes that are in the list, as a bit mask.
    members: u16,
    /// The ID of the node list, which is local to this proxy. The configured list has the ID 0.
    list: u16,
}

impl Quorum {
    /// Creates the quorum for `nodes` configured nodes. Returns `None` unless that is between 1 and
    /// [`MAX_NODES`].
    pub fn of(nodes: usize) -> Option<Self> {
        Self::over(0, nodes, std::iter::repeat_n(true, nodes.min(MAX_NODES)))
    }

    /// Creates the quorum for a stored node list.
    ///
    /// `list` is the list's ID, and `listed` is its length. `is_member` yields, for each configured
    /// node, whether it is in that list.
    pub(crate) fn over(
        list: usize,
        listed: usize,
        is_member: impl Iterator<Item = bool>,
    ) -> Option<Self> {
        let mut configured = 0;
        let mut members = 0;
        for is_listed in is_member {
            members |= u16::from(is_listed) << configured;
            configured += 1;
        }

        if !(1..=MAX_NODES).contains(&listed) {
            return None;
        }
        let listed = u8::try_from(listed).ok()?;
        // In a vote, `u16::MAX` stands for no list.
        let list = u16::try_from(list).ok().filter(|list| *list != u16::MAX)?;

        Some(Self { configured, listed, members, list })
    }

    /// Packs this value into a non-zero integer, so that it can be stored in an atomic.
    pub fn to_bits(self) -> u64 {
        u64::from(self.configured)
            | u64::from(self.listed) << 8
            | u64::from(self.members) << 16
            | u64::from(self.list) << 32
    }

    /// Unpacks the result of [`Self::to_bits`]. Returns `None` for zero.
    pub fn from_bits(bits: u64) -> Option<Self> {
        if bits == 0 {
            return None;
        }

        // Each cast keeps exactly the bits of its field.
        Some(Self {
            configured: bits as u8,
            listed: (bits >> 8) as u8,
            members: (bits >> 16) as u16,
            list: (bits >> 32) as u16,
        })
    }

    /// Returns the number of configured nodes, each of which receives every request.
    pub fn nodes(self) -> usize {
        self.configured.into()
    }

    /// Returns N, the number of nodes in the stored node list.
    pub fn listed(self) -> usize {
        self.listed.into()
    }

    /// Returns whether a configured node is in the stored node list.
    pub fn includes(self, node: NodeIndex) -> bool {
        self.members >> node & 1 == 1
    }

    /// Returns the configured nodes that are in the stored node list.
    pub fn members(self) -> impl Iterator<Item = NodeIndex> + Clone {
        (0..self.nodes()).filter(move |node| self.includes(*node))
    }

    pub(crate) fn list_number(self) -> u16 {
        self.list
    }

    /// Returns the number of nodes that form a quorum.
    pub fn size(self) -> usize {
        self.listed() / 2 + 1
    }

    /// Returns the minimum number of nodes on which any valid lease is stored: half of the
    /// listed nodes, rounded up.
    ///
    /// For an even N this is one less than a quorum, because the lease might have been granted
    /// under a node list that has one node more or fewer.
    pub(crate) fn min_copies(self) -> usize {
        self.listed().div_ceil(2)
    }

    /// Returns whether `votes` nodes form a quorum.
    pub fn reached(self, votes: usize) -> bool {
        if mutant!("quorum-of-one-less") {
            return votes + 1 >= self.size();
        }
        votes >= self.size()
    }

    /// Returns whether `against` opposing votes leave too few nodes for a quorum.
    pub fn impossible(self, against: usize) -> bool {
        against > self.listed() - self.size()
    }

    /// Returns the highest value that a quorum of `values` equals or exceeds.
    ///
    /// `values` has one entry per node. For 5, 7 and 9 on three nodes, the result is 7. Returns
    /// `None` if there are fewer values than a quorum.
    pub(crate) fn reached_by_quorum(self, mut values: Vec<u64>) -> Option<u64> {
        values.sort_unstable_by(|a, b| b.cmp(a));
        values.get(self.size() - 1).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_more_than_half_of_the_configured_nodes() {
        let sizes: Vec<usize> = (1..=9).map(|n| Quorum::of(n).unwrap().size()).collect();
        assert_eq!(sizes, [1, 2, 2, 3, 3, 4, 4, 5, 5]);
        for n in 1..=9 {
            let quorum = Quorum::of(n).unwrap();
            assert!(2 * quorum.size() > n, "any two quorums of {n} nodes overlap");
            assert!(!quorum.impossible(n - quorum.size()));
            assert!(quorum.impossible(n - quorum.size() + 1));
        }
    }

    #[test]
    fn a_quorum_depends_on_the_list_and_not_on_the_configured_nodes() {
        let quorum = Quorum::over(7, 5, [true, false, true, true].into_iter()).unwrap();
        assert_eq!(
            (quorum.nodes(), quorum.size(), Vec::from_iter(quorum.members())),
            (4, 3, vec![0, 2, 3])
        );
        assert!(!quorum.impossible(2), "two nodes without an address may store the lease");
        assert_eq!(
            (Quorum::from_bits(quorum.to_bits()), Quorum::from_bits(0)),
            (Some(quorum), None)
        );
    }

    #[test]
    fn the_node_count_must_be_in_range() {
        assert_eq!(Quorum::of(0), None);
        assert_eq!(Quorum::of(MAX_NODES + 1), None);
    }

    #[test]
    fn the_quorum_value_is_the_lowest_of_the_highest_majority() {
        let quorum = Quorum::of(5).unwrap();
        assert_eq!(quorum.reached_by_quorum(vec![10, 50, 30]), Some(10));
        assert_eq!(quorum.reached_by_quorum(vec![10, 50, 30, 40, 20]), Some(30));
        assert_eq!(quorum.reached_by_quorum(vec![10, 50]), None);
    }
}
