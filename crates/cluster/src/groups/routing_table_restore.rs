//! Restores the configured routing table after every node has lost its data (protocol section 12).

use super::{NodeGroup, NodeGroupRouter};

impl NodeGroupRouter {
    /// Decides whether the default group may restore the routing table from the configuration.
    ///
    /// It may do so after losing all its data, and only if no other group stores a table. Returns
    /// the decision and passes it to the group's membership state. `was_allowed` is the result of
    /// the previous call.
    pub(super) async fn prepare_table_restore(&self, was_allowed: bool) -> bool {
        let (routes, others) = (self.routes(), || self.iter().skip(1));
        let has_no_table =
            |group: &NodeGroup| group.nodes_with_table(&routes) == group.quorum().listed();
        let mut is_allowed = routes.is_empty()
            && !self.configured.is_empty()
            && self
                .default_group()
                .membership()
                .is_some_and(|membership| membership.has_lost_everything())
            && others().all(has_no_table);
        // A group that is still in quarantine raises its counters itself when it rejoins.
        for group in others().filter(|group| !was_allowed && group.voting() > 0) {
            is_allowed = is_allowed && group.first().raise_tokens_above_clock().await.is_ok();
        }
        if is_allowed != was_allowed {
            let memberships =
                self.default_group().shards.iter().filter_map(|shard| shard.membership.as_ref());
            memberships.for_each(|membership| membership.on_other_groups(is_allowed));
        }
        is_allowed
    }
}
