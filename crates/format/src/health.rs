//! Summarises cluster health: whether locks can be granted, which nodes have problems, and the
//! first troubleshooting step.

use std::time::Duration;

use redlock_proto::{ListNodesResponse, NodeState, NodeStatus, OverviewResponse};
use redlock_types::shared_reasons::{list_once, positions_by_key};

use super::duration::{format_duration, format_range, from_proto};
use super::headline::{headline, readiness_of};
use super::next_step::next_step;
use super::node_problems::{LOSS_WARNING_PERIOD, Problem, is_unhealthy, urgency};
#[doc(inline)]
pub use super::node_problems::{state_json_name, state_name};
use super::outages::Outages;

/// Overall health of the cluster as one proxy sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthLevel {
    /// Locks can be granted, and all Redis nodes can take part in quorums.
    Good,
    /// Locks can be granted, but a Redis node cannot take part in quorums, has lost its replica or
    /// may have lost locks recently, or a group of nodes is not ready.
    Fair,
    /// No locks can be granted.
    Bad,
}

/// The health summary shown at the top of the status page and of `redlockd top`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthSummary {
    /// Overall health level.
    pub level: HealthLevel,
    /// One-line statement of whether locks can be granted and, if not, leases can be renewed.
    pub headline: String,
    /// One description per problem, which lists its servers. The most urgent comes first.
    pub problems: Vec<String>,
    /// Suggested first troubleshooting step, or `None` if there is nothing to fix.
    pub next_step: Option<String>,
}

/// Summarises whether the cluster can grant locks and which servers need attention. `nodes` is
/// `None` if the client has no permission to list the nodes.
pub fn summarize_health(
    overview: &OverviewResponse,
    nodes: Option<&ListNodesResponse>,
) -> HealthSummary {
    let mut summary = summarize(overview, nodes);
    if summary.level == HealthLevel::Good {
        return summary;
    }

    match nodes {
        // A listed node that has no address in this proxy's configuration appears in no other way.
        Some(nodes) if !nodes.nodes.iter().any(is_unhealthy) => {
            let settings = nodes.groups.iter().flat_map(|group| &group.settings);
            summary.problems.extend(settings.flat_map(|settings| settings.differences.clone()));
        }
        Some(_) => {}
        None => {
            let step = "Run `redlockd nodes` to see the state of each node.";
            summary.next_step.get_or_insert_with(|| step.to_owned());
        }
    }
    summary
}

/// Summarises the health like [`summarize_health`], from the list of nodes alone.
pub fn summarize_nodes(nodes: &ListNodesResponse) -> HealthSummary {
    summarize(&readiness_of(nodes), Some(nodes))
}

fn summarize(overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) -> HealthSummary {
    let level = if !overview.not_ready.is_empty() {
        HealthLevel::Bad
    } else if overview.voting == overview.nodes && overview.groups_not_ready.is_empty() {
        HealthLevel::Good
    } else {
        HealthLevel::Fair
    };

    let mut problems = match Outages::of(overview) {
        Some(outages) => Vec::from_iter(outages.configuration_problems()),
        None => [&overview.not_ready[..], &overview.groups_not_ready].concat(),
    };
    problems.extend(nodes.into_iter().flat_map(Problem::all).map(|problem| problem.to_string()));

    let mut summary = HealthSummary {
        level,
        headline: headline(overview, nodes),
        problems,
        next_step: next_step(overview, nodes),
    };
    if let Some(nodes) = nodes {
        summary.add_warnings(&nodes.nodes);
        summary.add_recent_losses(&nodes.nodes);
    }
    summary
}

impl HealthSummary {
    /// Adds the problems of the nodes that are up, such as a lost replica.
    fn add_warnings(&mut self, nodes: &[NodeStatus]) {
        for node in nodes.iter().filter(|it| it.state() == NodeState::Up && !it.detail.is_empty()) {
            self.problems.push(format!("{} is up, but {}", node.node, node.detail));
            if self.level == HealthLevel::Good {
                self.level = HealthLevel::Fair;
            }
        }
    }

    fn add_recent_losses(&mut self, nodes: &[NodeStatus]) {
        let mut losses = Vec::new();
        for node in nodes {
            let recent = PossibleLoss::of(node).filter(|loss| loss.age < LOSS_WARNING_PERIOD);
            losses.extend(recent.map(|loss| (&*node.node, loss)));
        }
        let Some((_, first)) = losses.first() else { return };

        // In an outage, the next step must be about the outage.
        if self.level != HealthLevel::Bad {
            self.level = HealthLevel::Fair;
            self.next_step.get_or_insert_with(|| first.advice.to_owned());
        }

        for positions in positions_by_key(losses.iter().map(|(_, loss)| loss.event)) {
            let shared = positions.iter().map(|position| &losses[*position]);
            let nodes = list_once(shared.clone().map(|(node, _)| *node));
            let age = format_range(shared.map(|(_, loss)| loss.age)).unwrap_or_default();
            let event = losses[positions[0]].1.event;
            self.problems.push(format!("{nodes} {event} {age} ago, and may have lost locks"));
        }
    }
}

/// An event in which a node may have lost locks.
struct PossibleLoss {
    event: &'static str,
    age: Duration,
    advice: &'static str,
}

impl PossibleLoss {
    fn of(node: &NodeStatus) -> impl Iterator<Item = Self> {
        let eviction = from_proto(node.evicted_ago).map(|age| Self {
            event: "evicted keys",
            age,
            advice: "Give Redis more memory, or move the locks to a server with \
                     `maxmemory-policy noeviction`.",
        });
        let resumption = from_proto(node.resumed_ago).map(|age| Self {
            event: "resumed without a resync",
            age,
            advice: "Check whether a job ran twice. The proxy's log shows whether the server \
                     restarted, failed over or had a clock step.",
        });
        eviction.into_iter().chain(resumption)
    }
}

/// Describes a node's latest eviction and resumption, such as `evicted keys 5m ago`.
pub fn loss_history(node: &NodeStatus) -> Vec<String> {
    let describe = |loss: PossibleLoss| format!("{} {} ago", loss.event, format_duration(loss.age));
    PossibleLoss::of(node).map(describe).collect()
}

/// Returns the servers, sorted by how urgently they need repair. Servers in the same state keep
/// their order.
pub fn failing_nodes_first(nodes: &ListNodesResponse) -> Vec<&NodeStatus> {
    let mut sorted: Vec<&NodeStatus> = nodes.nodes.iter().collect();
    sorted.sort_by_key(|node| urgency(node));
    sorted
}

/// Names a cluster by its first node and the number of others, such as `redis-1:6379 +4` for five nodes.
pub fn cluster_label(addresses: &[String]) -> String {
    match addresses {
        [first, others @ ..] if !others.is_empty() => format!("{first} +{}", others.len()),
        _ => addresses.concat(),
    }
}

#[cfg(test)]
mod tests;
