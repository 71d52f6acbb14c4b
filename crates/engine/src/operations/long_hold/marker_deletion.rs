//! Decides when a repair may delete the overflow marker of the [hold index](super::index).
//!
//! The marker keeps a node's leftover copy of a pruned hold from regaining a quorum. It also casts
//! doubt on valid holds, so it is deleted once no node has such a copy.
//!
//! See `docs/design/protocol/lock-types.md`, "Deleting the marker".

use super::copy_comparison::{LockValuesByNode, lease_of};
use super::index::HoldIndex;
use crate::lease::identity::LeaseForm;
use crate::quorum::Quorum;
use crate::quorum::node_incarnation::NodeSet;

fn are_all_nodes(voters: NodeSet, quorum: Quorum) -> bool {
    voters.count() == quorum.listed()
}

impl HoldIndex {
    /// Returns whether this index has the marker, and leads a repair under `key_prefix` to every
    /// leftover copy. `voters` are the nodes that voted on every page of it.
    pub fn allows_marker_deletion(
        &self,
        key_prefix: &str,
        voters: NodeSet,
        quorum: Quorum,
    ) -> bool {
        if !self.was_pruned || !are_all_nodes(voters, quorum) {
            return false;
        }
        self.keys().all(|key| key.starts_with(key_prefix))
    }
}

impl LockValuesByNode<'_> {
    /// Returns whether all nodes have voted, and none can have a leftover copy under this key.
    ///
    /// A copy that lasts longer than `longest_lease_ms` is a hold, even without an index entry.
    pub fn allows_marker_deletion(&self, longest_lease_ms: u64) -> bool {
        if !are_all_nodes(self.nodes.voters(Option::is_some), self.nodes.quorum()) {
            return false;
        }

        let mut holds = self.stored().filter_map(|(_, stored)| {
            let lease = lease_of(stored).filter(|_| stored.shared_holders == 0)?;
            (self.is_indexed(&lease) || stored.outlasts(longest_lease_ms)).then_some(lease)
        });
        // A quorum lacks a pruned hold.
        holds.all(|lease| lease.form != LeaseForm::Active || self.is_confirmed(&lease))
    }
}
