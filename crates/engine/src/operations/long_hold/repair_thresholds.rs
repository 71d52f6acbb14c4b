//! Decides how much may change before the next repair of [long holds](super), and whether that
//! repair prunes.
//!
//! See `docs/design/protocol/lock-types.md`, "Repairing long holds".

use super::index::HoldIndex;
use crate::quorum::Quorum;
use crate::quorum::node_incarnation::NodeSet;

/// The fewest changes that end the pause between two repairs.
const MIN_CHANGES: usize = 1_000;

/// The thresholds that follow from the size of the hold index after a proxy's last repair.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct RepairThresholds {
    /// The capacity of a node's index.
    pub index_limit: usize,
    /// The number of members that the last repair kept. `None` if it failed, or none has run.
    pub kept: Option<usize>,
}

impl RepairThresholds {
    /// Returns the number of new or ended holds after which a repair no longer waits for its pause.
    pub fn changes(self) -> usize {
        // A repair reads every member, so this keeps its cost per change constant.
        let kept = self.kept.unwrap_or_default();
        // All proxies share the room, but each counts only its own holds. An ended hold also has
        // two members.
        let room = self.index_limit.saturating_sub(kept);
        kept.min(room / 10).max(MIN_CHANGES)
    }

    /// Returns whether a repair prunes `index`. `voters` are the nodes that voted on every page.
    pub fn prunes(self, index: &HoldIndex, voters: NodeSet, quorum: Quorum) -> bool {
        // The ended holds of one pause can pass half of the limit. If all nodes vote, the repair
        // removes them without leaving the overflow marker.
        let was_small = self.kept.is_some_and(|kept| kept <= self.index_limit / 2);
        let removal_suffices = was_small && voters.count() == quorum.listed();
        index.needs_pruning(self.index_limit) && !removal_suffices
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::long_hold::index::entry_text;

    #[test]
    fn a_repair_waits_for_as_many_changes_as_it_kept_members_within_its_share_of_the_room() {
        for (kept, changes) in [
            (None, 1_000),
            (Some(200), 1_000),
            (Some(5_000), 5_000),
            (Some(40_000), 6_000),
            (Some(80_000), 2_000),
            (Some(99_000), 1_000),
            (Some(150_000), 1_000),
        ] {
            let thresholds = RepairThresholds { index_limit: 100_000, kept };
            assert_eq!(thresholds.changes(), changes, "after keeping {kept:?}");
        }
    }

    #[test]
    fn a_large_index_is_pruned_unless_all_nodes_vote_and_the_last_repair_left_it_small() {
        let prunes = |members, kept, voters| {
            let mut index = HoldIndex::default();
            (0..members).for_each(|hash| index.add(0, &entry_text("lock:a", hash), 90_000));
            let voters = (0..voters).fold(NodeSet::default(), NodeSet::with);
            let thresholds = RepairThresholds { index_limit: 10, kept };
            thresholds.prunes(&index, voters, Quorum::of(3).unwrap())
        };

        assert!(!prunes(6, Some(5), 3));
        assert!(prunes(6, Some(5), 2), "a node is down");
        assert!(prunes(6, Some(6), 3), "removal did not suffice");
        assert!(prunes(6, None, 3), "the last repair is unknown");
        assert!(!prunes(5, None, 2), "the index is small");
    }
}
