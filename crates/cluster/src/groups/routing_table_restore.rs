//! Restores the configured routing table after every node has lost its data.
//!
//! See `docs/design/protocol/groups.md`, "Routing table".

use super::NodeGroupRouter;

impl NodeGroupRouter {
    /// Decides whether the default group may restore the routing table from the configuration.
    ///
    /// It may do so after losing all its data, and only if no other group stores a table. Returns
    /// the decision and passes it to the group's membership state. `was_allowed` is the result of
    /// the previous call.
    pub(super) async fn prepare_table_restore(&self, was_allowed: bool) -> bool {
        let routes = self.routes();
        let mut is_allowed = routes.is_empty()
            && !self.configured.is_empty()
            && self.default_group().membership().has_lost_everything();
        if is_allowed {
            // A stored table takes precedence, so every node must respond without one.
            let mut others = self.iter().skip(1);
            is_allowed =
                others.all(|group| group.nodes_with_table(&routes) == group.quorum().listed());
        }

        // The other groups' tokens must exceed those that the default group has issued.
        if !was_allowed {
            for group in self.iter().skip(1) {
                // A group that is still in quarantine raises its counters itself when it rejoins.
                if group.voting() > 0 && is_allowed {
                    is_allowed = group.first().raise_tokens_above_clock().await.is_ok();
                }
            }
        }

        if is_allowed != was_allowed {
            for shard in &self.default_group().workers {
                shard.membership.on_other_groups(is_allowed);
            }
        }
        is_allowed
    }
}
