//! Validates an operator's changes to the stored settings, and reports how those settings differ
//! from this proxy's configuration.
//!
//! See `docs/design/protocol/reconfiguration.md`, "Stored settings".

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::lease::Ttl;
use crate::membership::node_list::next_list::ListChangeBlocker;
use crate::membership::{Announcement, MembershipView};
use crate::nodes::reconfiguration::{self, is_same};
use crate::quorum::{MAX_NODES, Quorum};

/// One flag for each cluster setting that the nodes store: the node list and `max_ttl`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SettingFlags {
    /// The flag for the node list.
    pub nodes: bool,
    /// The flag for `max_ttl`.
    pub max_ttl: bool,
}

impl SettingFlags {
    /// Returns the announcements of the flagged settings.
    pub(in crate::membership) fn announcements(self) -> impl Iterator<Item = Announcement> {
        let nodes = self.nodes.then_some(Announcement::NodeList);
        nodes.into_iter().chain(self.max_ttl.then_some(Announcement::MaxTtl))
    }
}

/// The settings that one group's nodes store, as one proxy sees them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSettings {
    /// The stored node list.
    pub nodes: Vec<Arc<str>>,
    /// The node list that an operator has set, if any.
    pub pinned_nodes: Option<Vec<Arc<str>>>,
    /// The node list in this proxy's configuration.
    pub configured_nodes: Vec<Arc<str>>,
    /// The `max_ttl` that the nodes store.
    ///
    /// A node that lost data and cannot be resynced waits this long to vote.
    pub max_ttl: Duration,
    /// The longest TTL that the nodes accept now.
    pub grant_limit: Duration,
    /// The `max_ttl` that an operator has set, if any.
    pub pinned_max_ttl: Option<Duration>,
    /// The `max_ttl` in this proxy's configuration.
    pub configured_max_ttl: Duration,
    /// The condition that delays a change of the node list, or `None` if no change is pending.
    pub list_change: Option<SettingChangeBlocker>,
    /// The condition that delays a change of `max_ttl`, or `None` if no change is pending.
    pub max_ttl_change: Option<SettingChangeBlocker>,
}

/// The condition that a change of a stored setting is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingChangeBlocker {
    /// The proxies that are still configured with the stored value must stop.
    OtherProxies,
    /// A prefix migration must end.
    Migration,
    /// Leases that were granted under the previous value must expire, which takes this long.
    Leases(Duration),
    /// The named node must be reachable and up to date.
    Node(Arc<str>),
    /// More nodes must be able to vote.
    Voters,
    /// The change is waiting for the nodes to store the new value.
    Nodes,
}

impl fmt::Display for SettingChangeBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherProxies => {
                f.write_str("waiting until no running proxy is configured with the value in effect")
            }
            Self::Migration => f.write_str("waiting for a prefix migration to end"),
            Self::Leases(_) => f.write_str("waiting for earlier leases to expire"),
            Self::Node(name) => write!(f, "waiting for node {name} to be reachable and up to date"),
            Self::Voters => f.write_str("waiting for enough nodes to vote"),
            Self::Nodes => f.write_str("waiting for the nodes to store the new value"),
        }
    }
}

/// The reason why a stored setting cannot be changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingsError {
    /// The requested node list is empty or too long. Contains its length.
    NodeCount(usize),
    /// The requested node list contains this address twice.
    Duplicate(Arc<str>),
    /// This proxy has no address for the node. Also contains the configured nodes.
    NotConfigured(Arc<str>, Vec<Arc<str>>),
    /// The node does not respond.
    Unreachable(Arc<str>),
    /// The node stores the membership record of another cluster.
    Claimed(Arc<str>),
    /// A prefix migration is running.
    Migration,
    /// Too few nodes can vote.
    NoQuorum,
    /// The node's server works only as the single node under `resume`.
    Anonymous(Arc<str>),
}

impl fmt::Display for SettingsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeCount(count) => {
                write!(f, "the list has {count} nodes; name between 1 and {MAX_NODES}")
            }
            Self::Duplicate(name) => {
                write!(f, "the list has node {name:?} twice; name each node once")
            }
            Self::NotConfigured(name, configured) => write!(
                f,
                "node {name:?} is not one of this proxy's nodes ({}); add its URL to nodes.urls in \
                 every proxy's configuration file, and wait a few seconds for the reload",
                configured.join(", ")
            ),

            Self::Unreachable(name) => {
                write!(
                    f,
                    "node {name:?} is unreachable or unusable; `redlockd nodes` shows the reason"
                )
            }
            Self::Anonymous(name) => write!(
                f,
                "node {name:?} works only as the single node under `resume`, because its INFO lacks \
                 run_id, role or uptime_in_seconds"
            ),
            Self::Claimed(name) => write!(
                f,
                "node {name:?} belongs to another cluster; if that cluster no longer uses it, \
                 delete its key redlockd:member"
            ),
            Self::Migration => f.write_str(
                "a prefix migration is running; wait until `redlockd groups` shows that it has \
                 ended",
            ),
            Self::NoQuorum => {
                f.write_str("too few nodes can vote; `redlockd nodes` shows the reason")
            }
        }
    }
}

impl std::error::Error for SettingsError {}

impl MembershipView {
    /// Returns the names of the configured nodes, in configuration order.
    pub fn node_names(&self) -> &[Arc<str>] {
        &self.cluster.nodes
    }

    /// Returns the stored settings that this proxy intends to overwrite with its configured values.
    ///
    /// Each change waits until no other proxy uses the stored value.
    pub(crate) fn wanted_changes(&self) -> SettingFlags {
        let nodes = self.stored_list().is_some_and(|stored| self.wants_configured_list(stored));
        SettingFlags { nodes, max_ttl: self.settings.wants_configured_max_ttl() }
    }

    /// Returns the stored settings that this proxy relies on.
    ///
    /// The proxy announces them, so that proxies with a different configuration do not change them.
    pub fn settings_in_use(&self) -> SettingFlags {
        let is_known = self.stored_list().is_some();
        let wanted = self.wanted_changes();
        SettingFlags {
            nodes: is_known && !wanted.nodes && self.settings.pins().nodes.is_none(),
            max_ttl: is_known && !wanted.max_ttl && self.settings.pins().max_ttl_ms.is_none(),
        }
    }

    /// Records which of the settings stored on the nodes are no longer in use by any running proxy.
    pub fn on_unused_settings(&mut self, unused: SettingFlags) {
        if self.settings.unused() != unused {
            self.settings.set_unused(unused);
            self.on_settings_changed();
        }
    }

    /// Validates a change to the node list `target`. Returns the sequence of lists that leads
    /// there, each of which adds or removes one node.
    pub fn plan_nodes(&self, target: &[Arc<str>]) -> Result<Vec<Vec<Arc<str>>>, SettingsError> {
        Quorum::of(target.len()).ok_or(SettingsError::NodeCount(target.len()))?;
        for (index, name) in target.iter().enumerate() {
            if target[..index].contains(name) {
                return Err(SettingsError::Duplicate(name.clone()));
            }
            if self.index_of(name).is_none() {
                return Err(SettingsError::NotConfigured(name.clone(), self.cluster.nodes.clone()));
            }
        }

        self.check_can_change()?;
        let stored = self.stored_list().ok_or(SettingsError::NoQuorum)?;
        for added in target.iter().filter(|name| !stored.contains(name)) {
            if !self.is_reachable(added) {
                return Err(SettingsError::Unreachable(added.clone()));
            }
            if !self.can_be_added(added, stored) {
                return Err(SettingsError::Claimed(added.clone()));
            }
        }

        let first = self.next_list(stored, target);
        Ok(std::iter::successors(first, |list| self.next_list(list, target)).collect())
    }

    /// Checks that the stored settings may be changed now.
    pub fn check_can_change(&self) -> Result<(), SettingsError> {
        if !self.has_voting_quorum(self.quorum()) {
            return Err(SettingsError::NoQuorum);
        }
        if self.routes.moving().is_some() {
            return Err(SettingsError::Migration);
        }
        Ok(())
    }

    /// Sets `target` as the node list that the group must reach, overriding the configuration of
    /// all proxies.
    pub fn pin_nodes(&mut self, target: Vec<Arc<str>>) {
        self.settings.pin_nodes(target, self.latest_node_ms());
        self.on_settings_changed();
    }

    /// Sets the `max_ttl` that the nodes must store, overriding the configuration of all proxies.
    pub fn pin_max_ttl(&mut self, max_ttl: Ttl) {
        self.settings.pin_max_ttl(max_ttl, self.latest_node_ms());
        self.on_settings_changed();
    }

    fn on_settings_changed(&mut self) {
        self.needs_broadcast = true;
        self.review();
    }

    fn latest_node_ms(&self) -> u64 {
        self.members().map(|node| self.nodes[node].node_ms()).max().unwrap_or_default()
    }

    /// Returns whether a quorum stores the operator's overrides, so that they outlive this proxy.
    ///
    /// [`Self::pin_nodes`] and [`Self::pin_max_ttl`] set the overrides.
    pub fn are_pins_stored(&self) -> bool {
        let quorum = self.quorum();
        quorum.reached(
            self.voters_in(quorum)
                .filter_map(|node| self.record(node))
                .filter(|record| record.pins == *self.settings.pins())
                .count(),
        )
    }

    /// Returns the stored settings, or `None` if no node has a record of this group.
    pub fn stored_settings(&self) -> Option<StoredSettings> {
        let stored = self.stored_list()?;
        Some(StoredSettings {
            nodes: stored.to_vec(),
            pinned_nodes: self.settings.pins().nodes.as_ref().map(|pin| pin.value.clone()),
            configured_nodes: self.cluster.nodes.clone(),
            max_ttl: Duration::from_millis(self.settings.stored_max_ttl_ms()),
            grant_limit: Duration::from_millis(self.settings.grant_limit_ms()),
            pinned_max_ttl: self.settings.pins().ttl_limit_ms().map(Duration::from_millis),
            configured_max_ttl: self.cluster.max_ttl.as_duration(),
            list_change: self.list_change_wait(stored),
            max_ttl_change: self.max_ttl_wait(),
        })
    }

    fn list_change_wait(&self, stored: &[Arc<str>]) -> Option<SettingChangeBlocker> {
        Some(match self.due_list_change(stored) {
            Ok(_) => SettingChangeBlocker::Nodes,
            Err(ListChangeBlocker::NoTarget) => {
                SettingChangeBlocker::Node(self.joining_node(stored)?.clone())
            }
            Err(ListChangeBlocker::InUse) => SettingChangeBlocker::OtherProxies,
            Err(ListChangeBlocker::Migration) => SettingChangeBlocker::Migration,
            Err(ListChangeBlocker::Interval(left)) => SettingChangeBlocker::Leases(left),
            Err(ListChangeBlocker::Node(name)) => SettingChangeBlocker::Node(name),
            Err(ListChangeBlocker::TooFewVoters) => SettingChangeBlocker::Voters,
        })
    }

    /// Returns a reachable node that has yet to vote for the new list of a running change.
    fn joining_node<'a>(&self, stored: &'a [Arc<str>]) -> Option<&'a Arc<str>> {
        self.lists.previous()?;
        stored.iter().find(|name| {
            self.index_of(name).is_some_and(|node| {
                self.nodes[node].is_reachable() && !self.votes_in(node, self.list_quorum())
            })
        })
    }

    fn max_ttl_wait(&self) -> Option<SettingChangeBlocker> {
        let settings = &self.settings;
        let down = self.lists.names().iter().find(|name| !self.is_reachable(name));
        let for_nodes =
            down.cloned().map_or(SettingChangeBlocker::Nodes, SettingChangeBlocker::Node);

        match settings.pins().ttl_limit_ms() {
            None if !settings.wants_configured_max_ttl() => None,
            None if settings.unused().max_ttl => Some(for_nodes),
            None => Some(SettingChangeBlocker::OtherProxies),

            Some(limit_ms) if limit_ms < settings.stored_max_ttl_ms() => {
                let reachable = self.members().filter(|node| self.nodes[*node].is_reachable());
                let delays = reachable.map(|node| self.lowering_delay(node, limit_ms));
                let left = settings.lowering_left(self.last_reply());
                match left.map(|left| delays.fold(left, Duration::max)) {
                    Some(left) if !left.is_zero() => Some(SettingChangeBlocker::Leases(left)),
                    _ => Some(for_nodes),
                }
            }
            Some(limit_ms) if limit_ms > settings.grant_limit_ms() => Some(for_nodes),
            Some(_) => None,
        }
    }
}

impl StoredSettings {
    /// Returns the node list that an operator has set, or else the stored one.
    pub fn target_nodes(&self) -> &[Arc<str>] {
        self.pinned_nodes.as_ref().unwrap_or(&self.nodes)
    }

    /// Returns the number of nodes to add or remove in order to reach [`Self::target_nodes`].
    pub fn steps_left(&self) -> usize {
        reconfiguration::difference(&self.nodes, self.target_nodes()).len()
    }

    /// Returns the time until the last node is added or removed, if nothing else delays that.
    ///
    /// Returns `None` if no step is left, or if the next step waits for an event such as a resync.
    pub fn last_step_in(&self) -> Option<Duration> {
        let later_steps = u32::try_from(self.steps_left()).ok()?.checked_sub(1)?;
        match self.list_change.as_ref()? {
            SettingChangeBlocker::Leases(left) => Some(*left + later_steps * 2 * self.max_ttl),
            _ => None,
        }
    }

    /// Returns whether this proxy's configured node list differs from [`Self::target_nodes`].
    pub fn nodes_differ(&self) -> bool {
        !is_same(self.target_nodes(), &self.configured_nodes)
    }

    /// Returns whether this proxy's configured `max_ttl` differs from the cluster's.
    ///
    /// The cluster's value is the one that an operator has set, or else the one that the nodes
    /// store.
    pub fn max_ttl_differs(&self) -> bool {
        self.pinned_max_ttl.unwrap_or(self.max_ttl) != self.configured_max_ttl
    }
}
