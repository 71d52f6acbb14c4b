//! States whether a proxy grants locks and, if it does not, whether held leases can be renewed.

use std::time::Duration;

use redlock_proto::{
    GroupStatus, ListNodesResponse, NodeRole, NodeState, NodeStatus, OverviewResponse,
};

use super::counts::count;
use super::duration::{format_duration, from_proto};

/// The round-trip time from which Redis is reported as slow. Callers' deadlines are rarely shorter.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(100);

/// The reason that a proxy gives for not being ready while it shuts down.
///
/// The text must match the `not_ready` entry that the coordinator produces.
const SHUTTING_DOWN: &str = "shutting down";

/// The words before a server's error, in a `not_ready` entry and in a node's `detail`.
const REJECTS_WRITES: &str = " rejects writes: ";

/// The code of the error that Redis returns when it has reached `maxmemory`.
const OUT_OF_MEMORY: &str = "OOM ";

/// Returns the headline. `nodes` is `None` if the client has no permission to list the nodes.
pub(crate) fn headline(overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) -> String {
    let OverviewResponse { not_ready, voting, quorum, groups_not_ready, .. } = overview;
    let outage = if !not_ready.is_empty() {
        format!("No locks are granted: {}.", causes(not_ready, nodes.is_some()))
    } else if !groups_not_ready.is_empty() {
        let groups = groups_not_ready.join("; ");
        format!("Locks are granted, except in these node groups: {groups}.")
    } else {
        let listed = count(u64::from(overview.nodes), "node");
        let votes = format!("{voting} of {listed} can vote (quorum: {quorum})");
        let delay = nodes.and_then(describe_delay).unwrap_or_default();
        return match nodes {
            Some(nodes) if nodes.groups.len() > 1 => {
                format!("Locks are granted. In the least healthy node group, {votes}.{delay}")
            }
            _ => format!("Locks are granted. {votes}.{delay}"),
        };
    };

    match renewals(overview, nodes) {
        Some(renewals) => format!("{outage} {renewals}"),
        None => outage,
    }
}

/// Returns a sentence with a leading space if a grant must wait for a slow server.
fn describe_delay(nodes: &ListNodesResponse) -> Option<String> {
    let groups = groups_of(nodes);
    let slowest = groups.iter().filter_map(|group| needed_round_trip(group, &nodes.nodes)).max()?;
    if slowest < SLOW_ROUND_TRIP {
        return None;
    }

    let time = format_duration(slowest);
    Some(format!(" Redis responds slowly, in {time}, so calls with a shorter deadline fail."))
}

/// Returns the round-trip time of the slowest server that a grant in `group` needs.
fn needed_round_trip(group: &GroupStatus, servers: &[NodeStatus]) -> Option<Duration> {
    let round_trips = |role| {
        let in_group = servers.iter().filter(|it| it.group == group.name);
        let usable = in_group.filter(move |it| it.role() == role && it.state() == NodeState::Up);
        usable.filter_map(|it| from_proto(it.round_trip))
    };

    let mut nodes = Vec::from_iter(round_trips(NodeRole::Lock));
    nodes.sort_unstable();
    let fastest_quorum = nodes.into_iter().take(group.quorum as usize);
    fastest_quorum.chain(round_trips(NodeRole::Fence)).max()
}

/// Returns the readiness fields of the overview that the proxy of `nodes` would send.
pub(crate) fn readiness_of(nodes: &ListNodesResponse) -> OverviewResponse {
    let ListNodesResponse { voting, quorum, .. } = *nodes;
    let groups = groups_of(nodes);
    let weakest = groups.iter().find(|group| (group.voting, group.quorum) == (voting, quorum));
    let listed = weakest.map_or(voting, |group| group.nodes);
    let mut overview = OverviewResponse { voting, quorum, nodes: listed, ..Default::default() };

    let failed = Vec::from_iter(groups.iter().filter(|group| !group.not_ready.is_empty()));
    for group in &failed {
        if failed.len() == groups.len() {
            overview.not_ready.extend_from_slice(&group.not_ready);
        } else {
            let reasons = causes(&group.not_ready, true);
            overview.groups_not_ready.push(format!("{}: {reasons}", group.name));
        }
    }
    overview
}

/// Returns the node groups. A proxy that is too old to report groups has one.
fn groups_of(nodes: &ListNodesResponse) -> Vec<GroupStatus> {
    let ListNodesResponse { voting, quorum, ref groups, .. } = *nodes;
    if !groups.is_empty() {
        return groups.clone();
    }

    let (counters, lock_nodes): (Vec<_>, Vec<_>) =
        nodes.nodes.iter().partition(|node| node.role() == NodeRole::Fence);
    let mut not_ready = Vec::new();
    if voting < quorum {
        not_ready.push("too few nodes can vote".to_owned());
    }
    if counters.iter().any(|counter| counter.state() != NodeState::Up) {
        not_ready.push("the counter server is unavailable".to_owned());
    }

    let nodes = lock_nodes.len() as u32;
    vec![GroupStatus { voting, quorum, nodes, not_ready, ..GroupStatus::default() }]
}

/// Joins the distinct reasons. Omits a server's error if the summary lists it with its nodes.
fn causes(reasons: &[String], lists_nodes: bool) -> String {
    let mut causes = Vec::new();
    for reason in reasons {
        let cause = match reason.split_once(REJECTS_WRITES) {
            Some((_, error)) if lists_nodes && error.contains(OUT_OF_MEMORY) => {
                "Redis is out of memory"
            }
            Some(_) if lists_nodes => "Redis rejects writes",
            _ => reason.trim_end_matches('.'),
        };
        if !causes.contains(&cause) {
            causes.push(cause);
        }
    }
    causes.join("; ")
}

/// Returns the sentence that states whether held leases can be renewed, or `None` if that is
/// unknown. A renewal needs a quorum, but neither free memory nor the fencing counter.
fn renewals(overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) -> Option<String> {
    const RENEWED: &str = "Held leases can still be renewed";
    if is_shutting_down(overview) {
        return None;
    }
    if overview.voting >= overview.quorum {
        return Some(format!("{RENEWED}."));
    }

    let nodes = nodes?;
    let groups = groups_of(nodes);
    let failed = groups.iter().filter(|group| !can_renew(group, &nodes.nodes));
    let names = Vec::from_iter(failed.map(|group| &*group.name));
    Some(match names.len() {
        0 => format!("{RENEWED}."),
        count if count == groups.len() => "Held leases cannot be renewed at this proxy.".to_owned(),
        _ => format!("{RENEWED}, except in these node groups: {}.", names.join(", ")),
    })
}

fn can_renew(group: &GroupStatus, servers: &[NodeStatus]) -> bool {
    let nodes = servers.iter().filter(|it| it.group == group.name && it.role() == NodeRole::Lock);
    group.voting as usize + nodes.filter(|node| is_full(node)).count() >= group.quorum as usize
}

/// Returns whether a lack of memory is the only fault of a server.
pub(crate) fn is_full(server: &NodeStatus) -> bool {
    let error = server.detail.split_once(REJECTS_WRITES).map(|(_, error)| error);
    server.state() == NodeState::Unfit && error.is_some_and(|error| error.contains(OUT_OF_MEMORY))
}

pub(crate) fn is_shutting_down(overview: &OverviewResponse) -> bool {
    overview.not_ready.iter().any(|why| why == SHUTTING_DOWN)
}
