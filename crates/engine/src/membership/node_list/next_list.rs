//! Decides when to add or remove the next node in order to reach the target node list.
//!
//! The target is the list that an operator has pinned with `nodes set`. Without one, it is this
//! proxy's configured list, once no running proxy is configured with the stored list.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Adding or removing a node".

use std::sync::Arc;
use std::time::Duration;

use crate::membership::MembershipView;
use crate::nodes::reconfiguration::{self, is_same};
use crate::quorum::{NodeIndex, Quorum};

/// The reason why no node can be added to or removed from the node list now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::membership) enum ListChangeBlocker {
    /// The stored node list needs no change.
    NoTarget,
    /// Another running proxy might still be configured with the stored node list.
    InUse,
    /// A prefix migration is running.
    Migration,
    /// The previous change is too recent. Contains the time until the next one is allowed.
    Interval(Duration),
    /// The node list cannot change until the named node is reachable and up to date.
    Node(Arc<str>),
    /// During the change, too few nodes could vote or supply locks to a recovering node.
    TooFewVoters,
}

impl MembershipView {
    /// Returns whether this proxy intends to replace the node list `stored` with its configured
    /// one.
    ///
    /// The replacement waits until no other proxy uses `stored`.
    pub(in crate::membership) fn wants_configured_list(&self, stored: &[Arc<str>]) -> bool {
        self.settings.pins().nodes.is_none()
            && reconfiguration::difference(&self.cluster.nodes, stored).len() == 1
    }

    pub(in crate::membership) fn index_of(&self, name: &str) -> Option<NodeIndex> {
        self.cluster.nodes.iter().position(|configured| **configured == *name)
    }

    pub(in crate::membership) fn is_reachable(&self, name: &str) -> bool {
        self.index_of(name).is_some_and(|node| self.nodes[node].is_reachable())
    }

    /// Returns whether the node has joined the cluster and has lost no data since.
    pub(in crate::membership) fn is_intact(&self, node: NodeIndex) -> bool {
        self.record(node).is_some_and(|record| {
            record.recovery.is_none()
                && record.id >= self.incarnations.latest(node)
                && !self.may_have_lost_data(node, record)
        })
    }

    /// Returns `stored` with the next node added or removed, or the reason why that must wait.
    pub(in crate::membership) fn due_list_change(
        &self,
        stored: &[Arc<str>],
    ) -> Result<Vec<Arc<str>>, ListChangeBlocker> {
        let target = self.target_list(stored)?;
        let next = self.next_list(stored, target).ok_or(ListChangeBlocker::NoTarget)?;
        if self.routes.moving().is_some() {
            return Err(ListChangeBlocker::Migration);
        }

        // A proxy that uses the node would choose another step, and the two could split the nodes.
        if let Some(removed) = stored.iter().find(|name| !next.contains(name)) {
            let next_for_others = reconfiguration::next_list(stored, target, |name| {
                self.is_reachable(name) || self.is_in_use(name)
            });
            if next_for_others.as_ref() != Some(&next) {
                return Err(ListChangeBlocker::Node(removed.clone()));
            }
        }

        self.check_list_change(stored, &next)?;
        Ok(next)
    }

    /// Returns the node list that the group must reach from `stored`.
    fn target_list(&self, stored: &[Arc<str>]) -> Result<&[Arc<str>], ListChangeBlocker> {
        if let Some(pin) = &self.settings.pins().nodes {
            return Ok(&pin.value);
        }
        if !self.wants_configured_list(stored) {
            return Err(ListChangeBlocker::NoTarget);
        }

        if !self.settings.unused().nodes {
            return Err(ListChangeBlocker::InUse);
        }
        Ok(&self.cluster.nodes)
    }

    /// Returns `list` after one step towards `target`, or `None` if they are the same.
    pub(in crate::membership) fn next_list(
        &self,
        list: &[Arc<str>],
        target: &[Arc<str>],
    ) -> Option<Vec<Arc<str>>> {
        reconfiguration::next_list(list, target, |name| self.is_reachable(name))
    }

    /// Checks that the nodes are ready to change from the list `stored` to `next`.
    fn check_list_change(
        &self,
        stored: &[Arc<str>],
        next: &[Arc<str>],
    ) -> Result<(), ListChangeBlocker> {
        let mut left_ms = 0;
        let mut voters = 0;
        let mut remaining_voters = 0;
        for name in stored.iter().filter(|name| self.is_reachable(name)) {
            let remains = next.contains(name);
            match self.next_step_wait_ms(name, stored) {
                Some(wait_ms) => {
                    left_ms = left_ms.max(wait_ms);
                    voters += 1;
                    remaining_voters += usize::from(remains);
                }
                None if remains => return Err(ListChangeBlocker::Node(name.clone())),
                None => {}
            }
        }

        if left_ms > 0 {
            return Err(ListChangeBlocker::Interval(Duration::from_millis(left_ms)));
        }
        if let Some(added) =
            next.iter().find(|name| !stored.contains(name) && !self.can_be_added(name, stored))
        {
            return Err(ListChangeBlocker::Node(added.clone()));
        }

        // A second node is resynced from the first one alone.
        let can_serve =
            is_quorum(stored, voters) && (stored.len() == 1 || is_quorum(next, remaining_voters));
        if can_serve { Ok(()) } else { Err(ListChangeBlocker::TooFewVoters) }
    }

    /// Returns how much longer the named node must keep the list `stored`, or `None` if it is not
    /// up to date.
    fn next_step_wait_ms(&self, name: &str, stored: &[Arc<str>]) -> Option<u64> {
        let node = self.index_of(name)?;
        let known = &self.nodes[node];
        let record = known.record()?;

        let is_current = self.is_intact(node)
            && !self.clocks.is_untrusted(node)
            && record.pins == *self.settings.pins()
            && !record.is_uncommitted
            && is_same(stored, &record.nodes);

        // The cluster's `max_ttl` depends on the proposed list. With that value, a proposal could
        // block itself, and be withdrawn and repeated forever.
        let interval_ms = self.with_drift_ms(record.max_ttl_ms).saturating_mul(2);
        let age_ms = known.node_ms().saturating_sub(record.listed_ms);
        is_current.then_some(interval_ms.saturating_sub(age_ms))
    }

    /// Returns whether the named node is reachable and does not belong to another cluster. `stored`
    /// is this cluster's node list.
    pub(in crate::membership) fn can_be_added(&self, name: &str, stored: &[Arc<str>]) -> bool {
        self.index_of(name)
            .is_some_and(|node| self.nodes[node].is_reachable() && self.is_unclaimed(node, stored))
    }
}

fn is_quorum(list: &[Arc<str>], count: usize) -> bool {
    Quorum::of(list.len()).is_some_and(|quorum| quorum.reached(count))
}
