//! Tracks node groups and the routing table that assigns lock names to them.
//!
//! Each node records its group and a routing table. Its vote for a lock counts only if that table
//! assigns the lock to its group.
//!
//! See `docs/design/protocol/groups.md`, "Routing table".

use std::sync::Arc;

use crate::keyspace::routing_table::{DEFAULT_GROUP, PrefixPlacement, RoutingTable};
use crate::membership::{MembershipRecordChange, MembershipView};
use crate::nodes::membership_record::MembershipRecord;
use crate::quorum::NodeIndex;

/// The settings that identify a cluster as one of several node groups.
#[derive(Clone, Debug, Default)]
pub struct NodeGroupConfig {
    /// The group's name. Empty for the default group.
    pub name: Arc<str>,
    /// The initial routing table of a new cluster.
    pub initial_routes: Arc<RoutingTable>,
    /// The prefix of all lock keys on the nodes.
    pub key_prefix: Arc<str>,
}

/// The lock names that a node may vote on, according to its own routing table.
#[derive(Clone, Debug)]
pub struct ServedLockNames {
    routes: Arc<RoutingTable>,
    group: Arc<str>,
    key_prefix: Arc<str>,
}

impl ServedLockNames {
    /// Returns whether the node's routing table lets it vote on the lock `key`.
    ///
    /// A key that is migrating between groups is included only if `is_migration_copy` is set, which
    /// means that the operation is sent to both groups.
    pub fn includes(&self, key: &str, is_migration_copy: bool) -> bool {
        let name = key.strip_prefix(&*self.key_prefix).unwrap_or(key);
        match self.routes.place(name) {
            None => self.group.is_empty(),
            Some(PrefixPlacement::In(group)) => *group == self.group,
            Some(place) => is_migration_copy && place.involves(name_or_default(&self.group)),
        }
    }
}

fn name_or_default(group: &str) -> &str {
    if group.is_empty() { DEFAULT_GROUP } else { group }
}

impl MembershipView {
    /// Returns the latest routing table that this proxy knows.
    pub fn routes(&self) -> &Arc<RoutingTable> {
        &self.routes
    }

    /// Switches to the given routing table if it is newer than the known one, and schedules it to
    /// be written to the nodes.
    pub fn learn_routes(&mut self, routes: &Arc<RoutingTable>) {
        if routes.is_later_than(&self.routes) {
            self.routes.clone_from(routes);
            self.needs_broadcast = true;
        }
    }

    /// Returns the lock names that the node may vote on. Returns `None` if there is no restriction,
    /// or the node has no membership record.
    pub fn served_names(&self, node: NodeIndex) -> Option<ServedLockNames> {
        let routes = &self.record(node)?.routes;
        let NodeGroupConfig { name, key_prefix, .. } = &self.cluster.group;
        if routes.is_empty() && name.is_empty() {
            return None;
        }

        Some(ServedLockNames {
            routes: routes.clone(),
            group: name.clone(),
            key_prefix: key_prefix.clone(),
        })
    }

    /// Returns the number of reachable nodes that currently store this routing table.
    pub fn count_nodes_with_routes(&self, routes: &RoutingTable) -> usize {
        let records = self.members().filter_map(|node| self.nodes[node].live_record());
        records.filter(|record| *record.routes == *routes).count()
    }

    /// Returns whether the whole group has lost its data: every node is reachable and recovering,
    /// and no routing table is known.
    pub fn has_lost_everything(&self) -> bool {
        self.routes.is_empty()
            && self.members().filter_map(|node| self.recovery_age_ms(node)).count()
                == self.list_quorum().listed()
    }

    /// Records whether the routing table is missing from all other groups too.
    ///
    /// Pass `true` only if those groups will also issue higher fencing tokens than any that this
    /// group issued before it lost its data.
    pub fn on_other_groups(&mut self, have_no_table: bool) {
        self.others_have_no_table = have_no_table;
    }

    /// Returns whether the routing table must be restored from the configuration.
    ///
    /// That applies to the default group of a cluster that has lost every routing table. The first
    /// node to rejoin then stores the configured table.
    pub(in crate::membership) fn must_restore_table(&self) -> bool {
        self.others_have_no_table && self.has_lost_everything()
    }

    /// Returns whether every lease in this group is known to have expired.
    ///
    /// That is the case once a quorum has been recovering for longer than any lease lasts. Only
    /// then may the group's names be routed to other groups.
    pub(in crate::membership) fn has_no_leases(&self) -> bool {
        self.list_quorum()
            .reached(self.members().filter(|node| self.has_served_quarantine(*node)).count())
    }

    /// Returns whether a reachable node has been recovering for longer than any lease lasts.
    ///
    /// Every lease that it might have lost has then expired.
    pub(in crate::membership) fn has_served_quarantine(&self, node: NodeIndex) -> bool {
        let has_lost_data_again =
            self.record(node).is_some_and(|record| self.may_have_lost_data(node, record));
        self.recovery_age_ms(node).is_some_and(|ms| ms >= self.quarantine_ms())
            && !has_lost_data_again
            && !self.clocks.is_untrusted(node)
    }

    /// Returns how long a reachable node has been recovering from data loss, as of its last reply.
    fn recovery_age_ms(&self, node: NodeIndex) -> Option<u64> {
        let known = &self.nodes[node];
        let recovery = self.recovery_of(node)?;
        if recovery.ahead_ms.is_some() || !known.is_reachable() {
            return None;
        }
        Some(known.node_ms().saturating_sub(recovery.since_ms))
    }

    /// Prepares a compare-and-swap that replaces the routing table `present` with `next`.
    ///
    /// The swap is sent to a single node, which decides between concurrent changes.
    ///
    /// That deciding node is the one whose address sorts first, so all proxies choose the same.
    /// Returns `None` if that node cannot vote or has another table.
    pub fn propose_routes(
        &self,
        present: &RoutingTable,
        next: &Arc<RoutingTable>,
    ) -> Option<(NodeIndex, MembershipRecordChange)> {
        let node = self.index_of(self.lists.names().iter().min()?)?;
        let known = &self.nodes[node];
        let record = known.record()?;
        if !known.is_reachable() || self.vote(node).is_none() || *record.routes != *present {
            return None;
        }

        let new = MembershipRecord { routes: next.clone(), ..record.clone() };
        Some((node, self.change_to(node, new)))
    }

    pub(in crate::membership) fn is_of_our_group(&self, record: &MembershipRecord) -> bool {
        record.group == self.cluster.group.name
    }

    /// Returns whether `record` has this proxy's group and source of fencing tokens.
    pub(in crate::membership) fn is_compatible(&self, record: &MembershipRecord) -> bool {
        self.is_of_our_group(record) && record.counter == self.cluster.counter
    }

    pub(in crate::membership) fn wrong_group_message(&self, group: &str) -> String {
        format!(
            "the node belongs to the group {}, but this proxy's configuration lists it in \
             the group {}; correct the nodes.urls of these groups",
            name_or_default(group),
            name_or_default(&self.cluster.group.name)
        )
    }
}
