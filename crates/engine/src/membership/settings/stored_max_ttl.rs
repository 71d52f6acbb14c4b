//! Raises and lowers the `max_ttl` that the nodes store.
//!
//! A node that lost data waits for `max_ttl` before it votes again, so no valid lease is allowed to
//! be longer. A higher value is therefore stored on every node before it is used. A lower value
//! first only caps new grants, as the *grant limit*. It replaces the stored value when all longer
//! leases have expired.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Changing the maximum TTL".

use std::time::Duration;

use crate::membership::MembershipView;
use crate::nodes::membership_record::MembershipRecord;
use crate::nodes::reconfiguration::NodeListMatch;
use crate::quorum::{NodeIndex, Quorum};

impl MembershipView {
    /// Returns the longest TTL that may be granted, in milliseconds.
    ///
    /// This is the smallest `max_ttl` that any node is known to store, or the operator's limit if
    /// that is lower.
    pub fn longest_lease_ms(&self) -> u64 {
        self.settings.grant_limit_ms()
    }

    /// Returns the `max_ttl` that an operator has set with `limits set`, in milliseconds.
    pub fn pinned_max_ttl_ms(&self) -> Option<u64> {
        self.settings.pins().ttl_limit_ms()
    }

    /// Returns the membership records of the nodes in the current or the previous node list.
    ///
    /// Omits a node that is only in the current list if its record has an incompatible list.
    fn listed_records(&self) -> impl Iterator<Item = (NodeIndex, &MembershipRecord)> {
        self.records().filter(|(node, record)| {
            self.previous_quorum().is_some_and(|previous| previous.includes(*node))
                || (self.list_quorum().includes(*node)
                    && !matches!(
                        self.match_node_list(*node, record),
                        NodeListMatch::Incompatible(_)
                    ))
        })
    }

    /// Recomputes the stored `max_ttl` and the longest TTL that may be granted.
    ///
    /// Also notes when all nodes have stored the limit that an operator has set.
    pub(in crate::membership) fn review_max_ttl(&mut self) {
        let list = self.list_quorum();
        let has_intact_quorum = self.has_intact_quorum(list)
            || self.previous_quorum().is_some_and(|previous| self.has_intact_quorum(previous));
        let are_all_intact = self.count_intact(list) == list.listed();
        let largest_ms = if are_all_intact {
            self.listed_records().map(|(_, record)| record.max_ttl_ms).max()
        } else {
            None
        };
        self.settings.review_stored_max_ttl(largest_ms, has_intact_quorum);

        // A node's own limit counts, because a proxy that has yet to learn of a higher one can
        // still lower that node's `max_ttl`.
        let limits = self
            .listed_records()
            .flat_map(|(_, record)| [Some(record.max_ttl_ms), record.pins.ttl_limit_ms()]);
        let smallest_ms = limits.flatten().min().unwrap_or_default();
        self.settings.review_grant_limit(smallest_ms);

        let pin = &self.settings.pins().max_ttl_ms;
        let is_pin_everywhere = pin.is_some()
            && are_all_intact
            && self
                .members()
                .all(|node| self.record(node).is_some_and(|record| record.pins.max_ttl_ms == *pin));
        if is_pin_everywhere {
            self.settings.on_limit_stored(self.last_reply());
        } else {
            self.settings.restart_lowering();
        }
    }

    fn count_intact(&self, list: Quorum) -> usize {
        list.members().filter(|node| self.is_intact(*node)).count()
    }

    fn has_intact_quorum(&self, list: Quorum) -> bool {
        list.reached(self.count_intact(list))
    }

    /// Returns the `max_ttl` that the node with `record` should store now, in milliseconds.
    pub(in crate::membership) fn due_max_ttl_ms(
        &self,
        node: NodeIndex,
        record: &MembershipRecord,
    ) -> u64 {
        if record.recovery.is_some() {
            return record.max_ttl_ms.max(self.settings.stored_max_ttl_ms());
        }
        if !self.all_can_record() {
            return record.max_ttl_ms;
        }

        let next_ms = self.settings.next_max_ttl_ms(record.max_ttl_ms, self.last_reply());
        let may_lower = self.lowering_delay(node, next_ms).is_zero();
        if may_lower { next_ms } else { next_ms.max(record.max_ttl_ms) }
    }

    /// Returns how much longer a list change keeps the node from lowering `max_ttl` to `limit_ms`.
    ///
    /// A lower value shortens the wait for the next change, so the previous list's leases must
    /// expire first. The last of them starts when the node stops voting for that list.
    pub(super) fn lowering_delay(&self, node: NodeIndex, limit_ms: u64) -> Duration {
        let Some(record) = self.record(node) else { return Duration::ZERO };
        let last_vote_ms = record.listed_ms.saturating_add(self.with_drift_ms(record.max_ttl_ms));
        let last_expiry_ms = last_vote_ms.saturating_add(self.with_drift_ms(limit_ms));
        Duration::from_millis(last_expiry_ms.saturating_sub(self.nodes[node].node_ms()))
    }

    /// Returns whether every node is reachable and able to store another `max_ttl` now.
    ///
    /// Every node must store a larger `max_ttl` before it is used. After a data loss, any surviving
    /// node then shows how long the other nodes must wait before they vote.
    fn all_can_record(&self) -> bool {
        let records = self.members().filter_map(|node| self.nodes[node].live_record());
        records.count() == self.list_quorum().listed()
    }
}
