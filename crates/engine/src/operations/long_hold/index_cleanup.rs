//! Decides when the members of an ended [long hold](super) leave the hold index.
//!
//! An ended hold keeps its entry and a tombstone while any node may still store it. *Pruning*
//! removes both earlier, so that the index does not fill up while a node is down. It leaves the
//! overflow marker in their place.

use std::sync::Arc;

use super::copy_comparison::{LockValuesByNode, lease_of};
use super::index::{HoldIndex, entry_text};
use crate::lease::tombstone::{OVERFLOW_MARKER, deletion_member, lease_hash};

/// The number of index members at which a node refuses new holds. `lua/holds.lua` enforces it.
pub const MAX_INDEX_SIZE: usize = 100_000;

/// The writes to the hold index for one lease, which a node must apply in order and in one call.
///
/// Each is a sorted set member and its TTL in milliseconds. A TTL of zero removes the member.
pub type IndexUpdate = Vec<(Arc<str>, u64)>;

/// Returns the number of members by which `update` shrinks an index, apart from the overflow marker.
pub fn removed_members(update: &IndexUpdate) -> usize {
    let members = || update.iter().filter(|(member, _)| &**member != OVERFLOW_MARKER);
    let removed = members().filter(|(_, ms)| *ms == 0).count();
    let added = members().count() - removed;
    removed.saturating_sub(added)
}

impl HoldIndex {
    /// Returns whether a node's index has more than half of `limit` members.
    pub(crate) fn needs_pruning(&self, limit: usize) -> bool {
        self.size() > limit / 2
    }

    /// Returns the writes that prune the tombstones without an entry.
    ///
    /// Such a tombstone arrived after a repair had read the index, so that repair left it behind.
    pub fn prune_unlisted(&self) -> Vec<IndexUpdate> {
        self.unlisted_leases().map(|hash| self.replace_with_marker(hash, 0)).collect()
    }

    /// Returns the writes that replace a lease's tombstones with the overflow marker. The marker
    /// outlasts them, and lasts at least `hold_ms`.
    fn replace_with_marker(&self, hash: u128, hold_ms: u64) -> IndexUpdate {
        let ms = self.endings(hash).map(|(_, member)| member.left_ms).fold(hold_ms, u64::max);
        let mut update = vec![(OVERFLOW_MARKER.into(), ms.max(1))];

        update.extend(self.remove_tombstones(hash));
        update
    }

    fn remove_tombstones(&self, hash: u128) -> impl Iterator<Item = (Arc<str>, u64)> {
        self.endings(hash).map(|(text, _)| (text.clone(), 0))
    }
}

impl LockValuesByNode<'_> {
    /// Returns the writes that bring every node's hold index up to date after holds have ended.
    ///
    /// A hold is removed from the index once all nodes can vote and none stores the hold. Until
    /// then, the hold's end is recorded in a tombstone, because a later quorum may consist of nodes
    /// that still store it and nodes that lost their data. With `prunes`, the hold is pruned
    /// instead.
    pub fn index_updates(&self, prunes: bool) -> Vec<IndexUpdate> {
        let mut updates = Vec::new();
        for (hash, entry) in self.index.entries(self.key) {
            let removal = self.removal(hash, entry.left_ms, prunes);
            updates.extend(removal.or_else(|| self.missing_tombstone(hash, entry.left_ms)));
        }
        updates
    }

    /// Returns the writes that prune ended holds, for a group that may not store tombstones because
    /// the key is migrating.
    pub fn prune(&self) -> Vec<IndexUpdate> {
        self.index
            .entries(self.key)
            .filter_map(|(hash, entry)| self.removal(hash, entry.left_ms, true))
            .collect()
    }

    /// Returns the writes that remove all members of a lease, or `None` if they must stay.
    fn removal(&self, hash: u128, hold_ms: u64, prunes: bool) -> Option<IndexUpdate> {
        let mut update = if self.is_gone_from_all_nodes(hash) {
            self.index.remove_tombstones(hash).collect()
        } else if prunes && self.is_prunable(hash) {
            self.index.replace_with_marker(hash, hold_ms)
        } else {
            return None;
        };

        update.push((entry_text(self.key, hash), 0));
        Some(update)
    }

    fn is_gone_from_all_nodes(&self, hash: u128) -> bool {
        let all_vote = self.nodes.voters(Option::is_some).count() == self.nodes.quorum().listed();
        all_vote && self.contents().all(|(_, content)| self.lacks(content, hash))
    }

    fn is_prunable(&self, hash: u128) -> bool {
        // A repair finds a leftover copy only through its entry.
        let has_copy = self
            .stored()
            .filter_map(|(_, stored)| lease_of(stored))
            .any(|lease| lease_hash(self.key, lease.key) == hash);
        !has_copy && self.has_voting_quorum(|content| self.lacks(content, hash))
    }

    /// Returns the writes that store a lease's tombstone, if a quorum lacks the lease and a node
    /// that was read lacks the tombstone.
    fn missing_tombstone(&self, hash: u128, hold_ms: u64) -> Option<IndexUpdate> {
        if !self.has_voting_quorum(|content| self.lacks(content, hash)) {
            return None;
        }

        let tombstone = Arc::<str>::from(deletion_member(hash));
        let existing = self.index.endings(hash).find(|(text, _)| **text == tombstone);
        let stored_on = existing.map(|(_, member)| member.nodes).unwrap_or_default();
        if self.contents().all(|(node, _)| stored_on.has(node)) {
            return None;
        }

        // This tombstone ends every copy, so those of the release are no longer needed.
        let mut update = vec![(tombstone.clone(), hold_ms.max(1))];
        update.extend(self.index.remove_tombstones(hash).filter(|(text, _)| *text != tombstone));
        Some(update)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_tombstone_removes_no_member_and_the_marker_is_not_counted() {
        let removed = |writes: &[(&str, u64)]| {
            removed_members(&writes.iter().map(|(member, ms)| ((*member).into(), *ms)).collect())
        };

        assert_eq!(removed(&[("tombstone", 0), ("entry", 0)]), 2);
        assert_eq!(removed(&[(OVERFLOW_MARKER, 9), ("tombstone", 0), ("entry", 0)]), 2);
        assert_eq!(removed(&[("new tombstone", 9), ("tombstone", 0)]), 0);
        assert_eq!(removed(&[("new tombstone", 9)]), 0);
    }
}
