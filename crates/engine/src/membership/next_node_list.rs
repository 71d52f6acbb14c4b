//! Decides when to add or remove the next node in order to reach the target node list (protocol
//! section 6).
//!
//! The target is the list that an operator has pinned with `nodes set`. Without one, it is this
//! proxy's configured list, once no running proxy is configured with the stored list.

use std::sync::Arc;
use std::time::Duration;

use super::MembershipView;
use crate::quorum::{NodeIndex, Quorum};
use crate::reconfiguration::{self, is_same};

/// The reason why no node can be added to or removed from the node list now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ListChangeBlocker {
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
    pub(super) fn wants_configured_list(&self, stored: &[Arc<str>]) -> bool {
        self.settings.pins().nodes.is_none()
            && reconfiguration::difference(&self.cluster.nodes, stored).len() == 1
    }

    pub(super) fn index_of(&self, name: &str) -> Option<NodeIndex> {
        self.cluster.nodes.iter().position(|configured| **configured == *name)
    }

    pub(super) fn is_reachable(&self, name: &str) -> bool {
        self.index_of(name).is_some_and(|node| self.nodes[node].is_reachable())
    }

    /// Returns whether the node has joined the cluster and has lost no data since.
    pub(super) fn is_intact(&self, node: NodeIndex) -> bool {
        self.record(node).is_some_and(|record| {
            record.joining.is_none()
                && record.id >= self.incarnations.latest(node)
                && !self.may_have_lost_data(node, record)
        })
    }

    /// Returns `stored` with the next node added or removed, or the reason why that must wait.
    pub(super) fn due_list_change(
        &self,
        stored: &[Arc<str>],
    ) -> Result<Vec<Arc<str>>, ListChangeBlocker> {
        let target = match &self.settings.pins().nodes {
            Some(pin) => &pin.value,
            None if !self.wants_configured_list(stored) => return Err(ListChangeBlocker::NoTarget),
            None if self.settings.unused().nodes || mutant!("stray-proxy-changes-the-list") => {
                &self.cluster.nodes
            }
            None => return Err(ListChangeBlocker::InUse),
        };
        let next = reconfiguration::next_list(stored, target, |name| self.is_reachable(name))
            .ok_or(ListChangeBlocker::NoTarget)?;
        if self.routes.moving().is_some() {
            return Err(ListChangeBlocker::Migration);
        }
        // A proxy that uses the node would choose another step, and the two could split the nodes.
        let is_running = |name: &str| self.is_reachable(name) || self.is_in_use(name);
        if let Some(removed) = stored.iter().find(|name| !next.contains(name))
            && reconfiguration::next_list(stored, target, is_running).as_ref() != Some(&next)
        {
            return Err(ListChangeBlocker::Node(removed.clone()));
        }
        let (mut voters, mut remaining_voters, mut left_ms) = (0, 0, 0);
        for (name, node) in stored
            .iter()
            .filter(|name| self.is_reachable(name))
            .filter_map(|name| Some((name, self.index_of(name)?)))
        {
            let known = &self.nodes[node];
            let is_current = self.is_intact(node)
                && !self.clocks.is_untrusted(node)
                && known.extras().pins == *self.settings.pins()
                && !known.extras().is_uncommitted;
            match self.record(node).filter(|record| is_current && is_same(stored, &record.nodes)) {
                Some(record) => {
                    let age_ms = self.nodes[node].node_ms().saturating_sub(record.listed_ms);
                    left_ms =
                        left_ms.max(self.longest_ms().saturating_mul(2).saturating_sub(age_ms));
                    (voters, remaining_voters) =
                        (voters + 1, remaining_voters + usize::from(next.contains(name)));
                }
                None if next.contains(name) => return Err(ListChangeBlocker::Node(name.clone())),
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
        let is_quorum = |list: &[Arc<str>], count| {
            Quorum::of(list.len()).is_some_and(|quorum| quorum.reached(count))
        };
        // A second node is resynced from the first one alone.
        let can_serve =
            is_quorum(stored, voters) && (stored.len() == 1 || is_quorum(&next, remaining_voters));
        if can_serve { Ok(next) } else { Err(ListChangeBlocker::TooFewVoters) }
    }

    /// Returns whether the named node is reachable and does not belong to another cluster. `stored`
    /// is this cluster's node list.
    pub(super) fn can_be_added(&self, name: &str, stored: &[Arc<str>]) -> bool {
        self.index_of(name)
            .is_some_and(|node| self.nodes[node].is_reachable() && self.is_unclaimed(node, stored))
    }
}
