//! Raises and lowers the `max_ttl` that the nodes store (protocol section 6).
//!
//! A node that lost data waits for `max_ttl` before it votes again, so no valid lease is allowed to
//! be longer. A higher value is therefore stored on every node before it is used. A lower value
//! first only caps new grants, as the *grant limit*. It replaces the stored value when all longer
//! leases have expired.

use std::time::Duration;

use super::{MembershipRecordState, MembershipView};
use crate::membership_record::MembershipRecord;
use crate::quorum::{NodeIndex, Quorum};
use crate::reconfiguration::NodeListMatch;

impl MembershipView {
    /// Returns the longest TTL that may be granted, in milliseconds.
    ///
    /// This is the smallest `max_ttl` that any node is known to store, or the operator's limit if
    /// that is lower.
    pub fn longest_lease_ms(&self) -> u64 {
        self.recorded_ms
    }

    /// Returns the `max_ttl` that an operator has set with `limits set`, in milliseconds.
    pub fn pinned_max_ttl_ms(&self) -> Option<u64> {
        self.pins.ttl_limit_ms()
    }

    /// Returns whether this proxy intends to raise the stored `max_ttl` to its configured value.
    ///
    /// The change waits until no other proxy uses the stored value.
    pub(super) fn wants_configured_max_ttl(&self) -> bool {
        self.pins.max_ttl_ms.is_none()
            && self.cluster.max_ttl.as_millis() > self.stored_max_ttl_ms()
    }

    /// Returns the membership records of the nodes in the current or the previous node list.
    ///
    /// Omits a node that is only in the current list if its record has an incompatible list.
    fn listed_records(&self) -> impl Iterator<Item = (NodeIndex, &MembershipRecord)> {
        self.records().filter(|(node, record)| {
            self.previous_quorum().is_some_and(|previous| previous.includes(*node))
                || (self.list_quorum().includes(*node)
                    && !matches!(self.match_node_list(*node, record), NodeListMatch::Not(_)))
        })
    }

    /// Returns the longest TTL that any valid lease can have, in milliseconds and without the
    /// allowance for clock drift.
    ///
    /// This proxy's configured `max_ttl` is included only if too few nodes have kept their data to
    /// show which value was really in use.
    pub(super) fn stored_max_ttl_ms(&self) -> u64 {
        if self.has_intact_quorum {
            self.largest_ms
        } else {
            self.largest_ms.max(self.cluster.max_ttl.as_millis())
        }
    }

    /// Recomputes the stored `max_ttl` and the longest TTL that may be granted.
    ///
    /// Also notes when all nodes have stored the limit that an operator has set.
    pub(super) fn review_max_ttl(&mut self) {
        let intact = |quorum: Quorum| quorum.members().filter(|node| self.is_intact(*node)).count();
        let (list, previous) = (self.list_quorum(), self.previous_quorum());
        let has_intact_quorum = [Some(list), previous]
            .into_iter()
            .flatten()
            .any(|quorum| quorum.reached(intact(quorum)));
        if intact(list) == list.listed() && !mutant!("longest-ttl-is-not-read") {
            // No node has lost a higher value, so one that this proxy remembers has been lowered.
            self.largest_ms = self
                .listed_records()
                .map(|(_, record)| record.max_ttl_ms)
                .max()
                .unwrap_or(self.largest_ms);
        }
        self.has_intact_quorum = has_intact_quorum && !mutant!("longest-ttl-is-not-read");

        // A node's own limit counts, because a proxy that has yet to learn of a higher one can
        // still lower that node's `max_ttl`.
        let limits = self.listed_records().flat_map(|(node, record)| {
            [Some(record.max_ttl_ms), self.nodes[node].pins.ttl_limit_ms()]
        });
        let least = limits
            .flatten()
            .min()
            .unwrap_or_default()
            .min(self.pins.ttl_limit_ms().unwrap_or(u64::MAX));
        self.recorded_ms = if mutant!("longest-ttl-is-not-read") { u64::MAX } else { least };

        let has_limit = |node: &NodeIndex| {
            self.is_intact(*node) && self.nodes[*node].pins.max_ttl_ms == self.pins.max_ttl_ms
        };
        let is_everywhere = self.pins.max_ttl_ms.is_some()
            && self.members().filter(has_limit).count() == list.listed();
        self.limit_stored_since =
            self.limit_stored_since.or(Some(self.last_reply())).filter(|_| is_everywhere);
    }

    /// Returns the time until all leases that exceed a lowered `max_ttl` have expired. Returns
    /// `None` while some node has not stored the new limit.
    pub(super) fn lowering_left(&self) -> Option<Duration> {
        let wait =
            if mutant!("max-ttl-is-lowered-at-once") { Duration::ZERO } else { self.quarantine() };
        Some(self.limit_stored_since?.saturating_add(wait).saturating_sub(self.last_reply()))
    }

    /// Returns the `max_ttl` that the node with `record` should store now, in milliseconds.
    pub(super) fn due_max_ttl_ms(&self, record: &MembershipRecord) -> u64 {
        let wanted_ms = match self.pins.ttl_limit_ms() {
            _ if record.joining.is_some() => {
                return record.max_ttl_ms.max(self.stored_max_ttl_ms());
            }
            _ if !self.all_can_record() => return record.max_ttl_ms,
            Some(limit_ms) if self.lowering_left() == Some(Duration::ZERO) => return limit_ms,
            Some(limit_ms) => limit_ms,
            None if self.unused.max_ttl => self.largest_ms.max(self.cluster.max_ttl.as_millis()),
            None => self.largest_ms,
        };
        record.max_ttl_ms.max(wanted_ms)
    }

    /// Returns whether every node is reachable and able to store another `max_ttl` now.
    ///
    /// Every node must store a larger `max_ttl` before it is used. After a data loss, any surviving
    /// node then shows how long the other nodes must wait before they vote.
    fn all_can_record(&self) -> bool {
        let can_record = |node: &NodeIndex| {
            let known = &self.nodes[*node];
            known.reachable
                && matches!(&known.record_state, MembershipRecordState::Record(record) if record.run_id == known.run_id)
        };
        self.members().filter(can_record).count() == self.list_quorum().listed()
    }
}
