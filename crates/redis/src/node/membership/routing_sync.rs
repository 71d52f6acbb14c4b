//! Keeps one group's routing table in sync with the table that all groups share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use redlockd_engine::keyspace::routing_table::RoutingTable;
use redlockd_engine::membership::{MembershipRecordChange, MembershipView};
use redlockd_engine::quorum::NodeIndex;

use super::SharedMembershipState;
use super::routing::SharedRoutingTable;

/// The connection between one group's routing table and the table that all groups share.
#[derive(Default)]
pub(super) struct RoutingSync {
    table: OnceLock<Arc<SharedRoutingTable>>,
    /// The shared table's change count at the last sync.
    seen_changes: AtomicU64,
}

impl RoutingSync {
    /// Replaces the older of the two tables with the newer one.
    pub(super) fn sync(&self, members: &mut MembershipView) {
        let Some(routing) = self.table.get() else { return };
        if members.routes().is_later_than(&routing.current()) {
            routing.learn(members.routes());
        }
        let changes = routing.changes();
        if self.seen_changes.swap(changes, Ordering::Relaxed) != changes {
            members.learn_routes(&routing.current());
        }
    }

    pub(super) fn on_mismatch(&self) {
        if let Some(routing) = self.table.get() {
            routing.on_mismatch();
        }
    }
}

impl SharedMembershipState {
    /// Keeps this node group's copy of the routing table in sync with the proxy-wide table,
    /// `routing`.
    ///
    /// Whichever table is newer replaces the other.
    pub fn attach_routing(self: &Arc<Self>, routing: &Arc<SharedRoutingTable>) {
        // Only the first call sets the table.
        let _ = self.routing.table.set(routing.clone());
        let this: Weak<Self> = Arc::downgrade(self);
        routing.subscribe(this);
    }

    /// Returns the number of nodes that store this routing table.
    pub fn count_with_routes(&self, routes: &RoutingTable) -> usize {
        self.members().count_nodes_with_routes(routes)
    }

    /// Builds a compare-and-swap that replaces the routing table `present` with `next`.
    ///
    /// Also returns the node that must run it first. See [`MembershipView::propose_routes`].
    pub fn proposal(
        &self,
        present: &RoutingTable,
        next: &Arc<RoutingTable>,
    ) -> Option<(NodeIndex, MembershipRecordChange)> {
        self.members().propose_routes(present, next)
    }

    /// Returns whether every node in the group has lost its data.
    ///
    /// That is the case if every node responds, is still recovering and has no routing table.
    pub fn has_lost_everything(&self) -> bool {
        self.members().has_lost_everything()
    }

    /// Records whether the routing table is missing from all other node groups.
    ///
    /// Only then is this group allowed to restore the table from the configuration. See
    /// [`MembershipView::on_other_groups`].
    pub fn on_other_groups(&self, have_no_table: bool) {
        self.members().on_other_groups(have_no_table);
    }
}
