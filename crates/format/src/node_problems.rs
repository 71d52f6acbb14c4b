//! Describes the servers that are not up, and lists those with the same problem together.

use std::fmt;
use std::time::Duration;

use redlock_proto::{ListNodesResponse, NodeCause, NodeRole, NodeState, NodeStatus};
use redlock_types::shared_reasons::{list_once, positions_by_key};

use super::duration::{format_range, from_proto};

/// The time for which a possible loss of locks lowers the health level. The alerts last as long.
pub(crate) const LOSS_WARNING_PERIOD: Duration = Duration::from_secs(600);

/// The servers that have the same problem in the same role and node group. Never empty.
pub(crate) struct Problem<'a>(pub Vec<&'a NodeStatus>);

impl<'a> Problem<'a> {
    /// Returns the problems of the unhealthy servers, the most urgent first.
    pub(crate) fn all(nodes: &'a ListNodesResponse) -> Vec<Self> {
        let mut problems = Self::group(nodes.nodes.iter().filter(|node| is_unhealthy(node)));
        problems.sort_by_key(|it| (urgency(it.first()), it.first().role() == NodeRole::Fence));
        problems
    }

    fn group(servers: impl Iterator<Item = &'a NodeStatus>) -> Vec<Self> {
        let servers = Vec::from_iter(servers);
        let keys =
            servers.iter().map(|it| (&it.group, it.role, state_name(it), it.cause, &it.reason));

        let servers_at = |positions: Vec<usize>| positions.iter().map(|at| servers[*at]).collect();
        positions_by_key(keys).into_iter().map(servers_at).map(Self).collect()
    }

    pub(crate) fn first(&self) -> &'a NodeStatus {
        self.0[0]
    }

    /// Lists the servers' configured addresses.
    pub(crate) fn addresses(&self) -> String {
        list_once(self.0.iter().map(|server| &*server.node))
    }
}

impl fmt::Display for Problem<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.first();
        if first.role() == NodeRole::Fence {
            f.write_str("The counter server ")?;
        }

        let verb = if self.0.len() == 1 { "is" } else { "are" };
        write!(f, "{} {verb} {}", self.addresses(), condition(&self.0))
    }
}

/// Describes the nodes that are configured, but not in the node list in effect.
pub fn standbys(nodes: &ListNodesResponse) -> Vec<String> {
    let standbys = Problem::group(nodes.nodes.iter().filter(|node| node.standby));
    standbys.iter().map(ToString::to_string).collect()
}

/// Returns the state and the reason that `servers` share, such as `down: connection refused`.
///
/// `servers` must not be empty.
pub fn condition(servers: &[&NodeStatus]) -> String {
    match &*servers[0].reason {
        "" => timed_state(servers),
        reason => format!("{}: {reason}", timed_state(servers)),
    }
}

/// Returns the state that `servers` share, such as `quarantined for another 48s to 50s`.
///
/// `servers` must not be empty.
pub fn timed_state(servers: &[&NodeStatus]) -> String {
    let state = state_name(servers[0]);

    // The quarantine of an unreachable node is not what keeps it from voting.
    let quarantined = servers.iter().filter(|server| server.state() == NodeState::Quarantined);
    match format_range(quarantined.filter_map(|server| from_proto(server.quarantine_left))) {
        Some(left) => format!("{state} for another {left}"),
        None => state.to_owned(),
    }
}

pub(crate) fn is_unhealthy(node: &NodeStatus) -> bool {
    node.state() != NodeState::Up && !node.standby
}

/// Ranks a server by how urgently it needs repair, starting at 0.
pub(crate) fn urgency(node: &NodeStatus) -> u8 {
    match node.state() {
        _ if node.standby => 6,
        NodeState::Down | NodeState::Unspecified => 0,
        NodeState::Unfit => 1,
        NodeState::Silent | NodeState::Suspended => 2,
        NodeState::Quarantined if node.cause() == NodeCause::OldServer => 3,
        NodeState::Quarantined => 4,
        NodeState::Up => 5,
    }
}

/// Returns the word that all text output uses for the state of a server.
pub fn state_name(node: &NodeStatus) -> &'static str {
    match node.state() {
        _ if node.standby => "standby",
        _ if node.recovering => "recovering",
        state => state_json_name(state),
    }
}

/// Returns the lowercase name of a node state, as used in JSON output.
pub fn state_json_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Silent => "silent",
        NodeState::Down => "down",
        NodeState::Unfit => "unfit",
        NodeState::Suspended => "suspended",
        NodeState::Quarantined => "quarantined",
        NodeState::Unspecified => "unknown",
    }
}
