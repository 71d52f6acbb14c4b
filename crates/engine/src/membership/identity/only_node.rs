//! Lets a cluster's only node move to a new address.
//!
//! A node that is missing from `nodes.names` is *unnamed*, and its address serves as its name. At a
//! new address, its server would therefore look like another node.
//!
//! See `docs/design/protocol/identity.md`, "The only node".

use std::sync::Arc;

use crate::membership::MembershipView;
use crate::nodes::node_identity::{DataLossPolicy, IdentityError, IdentityReading};
use crate::quorum::Quorum;

impl MembershipView {
    /// Returns whether one node is listed, and no previous list can still form a quorum.
    pub(in crate::membership) fn has_one_node(&self) -> bool {
        self.list_quorum().listed() == 1 && self.previous_quorum().is_none()
    }

    /// Takes the name that the server of the only, unnamed node stores.
    ///
    /// Fails under `wait`, because the server may be a copy of one that still grants locks.
    pub(super) fn take_stored_name(
        &mut self,
        reading: &IdentityReading,
    ) -> Result<(), IdentityError> {
        let Some(record) = &reading.record else { return Ok(()) };
        let [stored] = &record.nodes[..] else { return Ok(()) };
        // A standby or removed server stores the list too, but is not the listed node.
        let is_listed_node = reading.stored_name() == Some(stored);
        if !self.options.is_only_node_unnamed || !is_listed_node || *stored == self.cluster.nodes[0]
        {
            return Ok(());
        }

        if self.policy.for_only_node(reading) == DataLossPolicy::Wait {
            return Err(IdentityError::NewAddress { stored: stored.clone() });
        }
        self.rename_only_node(stored.clone());
        Ok(())
    }

    /// Keeps the name of the only, unnamed node across a reload under `resume`.
    pub(super) fn inherit_only_name(&mut self, previous: &Self) {
        if self.options.is_only_node_unnamed
            && self.resumes()
            && let [name] = &previous.cluster.nodes[..]
        {
            self.rename_only_node(name.clone());
        }
    }

    /// Returns whether a reload under `resume` leads from the only node's unusable server to one
    /// with the same cluster ID, such as its promoted replica.
    pub(super) fn follows_only_node(&self, previous: &Self, is_retry: bool) -> bool {
        // Sooner or later, a retry coincides with a pause of the old server.
        if is_retry {
            return false;
        }

        let [new] = &self.nodes[..] else { return false };
        let [old] = &previous.nodes[..] else { return false };
        self.resumes() && new.is_reachable() && !old.is_reachable() && self.is_cluster_id_stored()
    }

    fn rename_only_node(&mut self, name: Arc<str>) {
        self.cluster.nodes = vec![name];
        let quorum = Quorum::of(1).expect("one node is a valid list");
        self.lists.rename(&self.cluster.nodes, quorum);

        // The record was evaluated under the previous name.
        self.nodes[0].forget_record();
        self.review();
    }
}
