//! Decides how much may change before the next repair of [long holds](super), and whether that
//! repair prunes.
//!
//! See `docs/design/protocol/lock-types.md`, "Repairing long holds".

use std::time::Duration;

use super::index::HoldIndex;
use crate::quorum::Quorum;
use crate::quorum::node_incarnation::NodeSet;

/// The fewest changes that end the pause between two repairs.
const MIN_CHANGES: usize = 1_000;

/// The pause after a busy repair, for each change that the next one waits for.
const BUSY_PAUSE_PER_CHANGE: Duration = Duration::from_millis(2);

/// The thresholds that follow from the size of the hold index after a proxy's last repair.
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

    /// Returns the longest pause after a repair that found `ended_holds`, or `None` if there is no
    /// limit.
    pub fn max_pause(self, ended_holds: usize) -> Option<Duration> {
        // Many proxies can reach the threshold together, although none does alone.
        let changes = self.changes();
        let is_busy = ended_holds >= changes;
        // One proxy's holds also make a repair busy. A fixed pause would then read a large index
        // twice for each threshold.
        is_busy.then(|| BUSY_PAUSE_PER_CHANGE * u32::try_from(changes).unwrap_or(u32::MAX))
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
    fn the_pause_after_a_busy_repair_grows_with_the_threshold() {
        for (kept, ended_holds, seconds) in [
            (200, 999, None),
            (200, 1_000, Some(2)),
            (40_000, 5_999, None),
            (40_000, 6_000, Some(12)),
            (99_000, 1_000, Some(2)),
        ] {
            let thresholds = RepairThresholds { index_limit: 100_000, kept: Some(kept) };
            assert_eq!(thresholds.max_pause(ended_holds), seconds.map(Duration::from_secs));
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
