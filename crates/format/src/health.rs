//! Summarises cluster health: whether locks can be granted, which nodes have problems, and the
//! first troubleshooting step.

use std::fmt;
use std::time::Duration;

use redlock_proto::{ListNodesResponse, NodeRole, NodeState, NodeStatus, OverviewResponse};

use super::counts::count;
use super::duration::{format_duration, from_proto};

/// The time for which a possible loss of locks lowers the health level. The alerts last as long.
const LOSS_WARNING_PERIOD: Duration = Duration::from_secs(600);

/// Overall health of the cluster as one proxy sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthLevel {
    /// Locks can be granted, and all Redis nodes can take part in quorums.
    Good,
    /// Locks can be granted, but a Redis node cannot take part in quorums or may have lost locks
    /// recently, or a group of nodes is not ready.
    Fair,
    /// No locks can be granted.
    Bad,
}

/// The health summary shown at the top of the status page and of `redlockd top`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthSummary {
    /// Overall health level.
    pub mood: HealthLevel,
    /// One-line statement of whether locks can be granted.
    pub sentence: String,
    /// One description per unhealthy server, most urgent first.
    pub wrong: Vec<String>,
    /// Suggested first troubleshooting step, or `None` if there is nothing to fix.
    pub step: Option<String>,
}

/// Summarises whether the cluster can grant locks and which servers need attention. `nodes` is
/// `None` if the client has no permission to list the nodes.
pub fn summarize_health(
    overview: &OverviewResponse,
    nodes: Option<&ListNodesResponse>,
) -> HealthSummary {
    let sentence = headline(overview, nodes);
    let level = if !overview.not_ready.is_empty() {
        HealthLevel::Bad
    } else if overview.voting == overview.nodes && overview.groups_not_ready.is_empty() {
        HealthLevel::Good
    } else {
        HealthLevel::Fair
    };

    let unhealthy: Vec<&NodeStatus> =
        nodes.into_iter().flat_map(failing_nodes_first).filter(is_unhealthy).collect();
    let step = match unhealthy.first() {
        _ if overview.not_ready.iter().any(|why| why == SHUTTING_DOWN) => {
            Some("Use another proxy: this one is shutting down.".to_owned())
        }
        Some(node) => Some(step(node)),
        None if level == HealthLevel::Good => None,
        None => Some("Run `redlockd nodes` to see the state of each node.".to_owned()),
    };

    let mut problems: Vec<String> = unhealthy.into_iter().map(describe_problem).collect();
    if problems.is_empty() && level != HealthLevel::Good {
        // A listed node that has no address in this proxy's file appears in no other way.
        let settings =
            nodes.iter().flat_map(|nodes| &nodes.groups).flat_map(|group| &group.settings);
        problems.extend(settings.flat_map(|settings| settings.differences.clone()));
    }

    let mut summary = HealthSummary { mood: level, sentence, wrong: problems, step };
    for node in nodes.iter().flat_map(|nodes| &nodes.nodes) {
        summary.add_recent_losses(node);
    }
    summary
}

/// Returns the sentence that states whether locks can be granted.
fn headline(overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) -> String {
    let OverviewResponse { not_ready, voting, quorum, groups_not_ready, .. } = overview;
    if !not_ready.is_empty() {
        return format!("No locks are granted: {}.", not_ready.join("; "));
    }
    if !groups_not_ready.is_empty() {
        let groups = groups_not_ready.join("; ");
        return format!("Locks are granted, except in these node groups: {groups}.");
    }

    let listed = count(u64::from(overview.nodes), "node");
    let votes = format!("{voting} of {listed} can vote (quorum: {quorum})");
    if nodes.is_some_and(|nodes| nodes.groups.len() > 1) {
        format!("Locks are granted. In the least healthy node group, {votes}.")
    } else {
        format!("Locks are granted. {votes}.")
    }
}

impl HealthSummary {
    fn add_recent_losses(&mut self, node: &NodeStatus) {
        for loss in PossibleLoss::of(node).filter(|loss| loss.age < LOSS_WARNING_PERIOD) {
            self.wrong.push(format!("{} {loss}, and may have lost locks", node.node));
            self.step.get_or_insert_with(|| loss.advice.to_owned());
            if self.mood == HealthLevel::Good {
                self.mood = HealthLevel::Fair;
            }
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

impl fmt::Display for PossibleLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ago", self.event, format_duration(self.age))
    }
}

/// Describes a node's latest eviction and resumption, such as `evicted keys 5m ago`.
#[doc(hidden)]
pub fn loss_history(node: &NodeStatus) -> Vec<String> {
    PossibleLoss::of(node).map(|loss| loss.to_string()).collect()
}

/// The reason that a proxy gives for not being ready while it shuts down.
///
/// The text must match the `not_ready` entry that the coordinator produces.
const SHUTTING_DOWN: &str = "shutting down";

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

fn is_unhealthy(node: &&NodeStatus) -> bool {
    node.state() != NodeState::Up && !node.standby
}

fn urgency(node: &NodeStatus) -> u8 {
    match node.state() {
        _ if node.standby => 5,
        NodeState::Down | NodeState::Unspecified => 0,
        NodeState::Unfit => 1,
        NodeState::Silent | NodeState::Suspended => 2,
        NodeState::Quarantined => 3,
        NodeState::Up => 4,
    }
}

/// Returns the word that all text output uses for the state of a server.
#[doc(hidden)]
pub fn state_name(node: &NodeStatus) -> &'static str {
    match node.state() {
        _ if node.standby => "standby",
        _ if node.recovering => "recovering",
        state => word(state),
    }
}

/// Returns the lowercase name of a node state, as used in JSON output.
pub fn word(state: NodeState) -> &'static str {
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

/// Describes an unhealthy server in one line, such as `r3:6379 is down: connection refused`.
///
/// The state name is not repeated if the reason starts with it.
fn describe_problem(node: &NodeStatus) -> String {
    let state = state_name(node);
    let role = if node.role() == NodeRole::Fence { "The fencing counter " } else { "" };
    let reason = match node.detail.strip_prefix(state) {
        Some(rest) => rest.trim_start_matches([':', ' ']),
        None => &node.detail,
    };
    format!("{role}{} is {state}: {reason}", node.node)
}

/// Returns the first troubleshooting step for an unhealthy server. Keep it consistent with
/// `docs/troubleshooting.md`.
fn step(node: &NodeStatus) -> String {
    let address = if node.primary.is_empty() { &node.node } else { &node.primary };

    match (node.state(), node.role()) {
        (NodeState::Down, NodeRole::Fence) => {
            format!(
                "Restart the fencing counter's Redis server at {}, or start an empty server at \
                 that address. Fencing tokens keep increasing either way.",
                node.node
            )
        }
        (NodeState::Down, _) if !node.primary.is_empty() => format!(
            "Start the primary of {}, last found at {address}, or promote one of its replicas. If \
             it is running, fix the reported error.",
            node.node
        ),
        // A slot or a Sentinel service has a name instead of a `host:port` or a socket path.
        (NodeState::Down, _) if !address.contains([':', '/']) => format!(
            "No primary of {address} was found. Check that the servers in `nodes.urls` are \
             running, or fix the reported error."
        ),
        (NodeState::Down | NodeState::Unspecified | NodeState::Up, _) => {
            format!("Start the Redis server at {address}, or fix the reported connection error.")
        }
        (NodeState::Silent | NodeState::Suspended, _) => {
            format!(
                "Find out why the Redis server at {address} responds slowly or not at all: check \
                 `redis-cli SLOWLOG GET`, background saves and disk space."
            )
        }
        (NodeState::Unfit, _) => {
            format!("Run `redlockd check` for advice on how to fix the Redis server at {address}.")
        }
        (NodeState::Quarantined, _) => quarantine_step(node),
    }
}

fn quarantine_step(node: &NodeStatus) -> String {
    if from_proto(node.evicted_ago).is_some_and(|age| age < LOSS_WARNING_PERIOD) {
        return format!(
            "Stop the evictions on node {}, which restart its recovery: give Redis more memory, or \
             set `maxmemory-policy noeviction`. To keep locking despite evictions, run `redlockd \
             nodes on-data-loss resume`; an evicted lock can then have two holders.",
            node.node
        );
    }

    match from_proto(node.quarantine_left) {
        Some(left) => format!(
            "Wait for node {} to recover. It will vote again automatically within {}.",
            node.node,
            format_duration(left)
        ),
        None if node.recovering => {
            format!("Wait for node {} to recover. It will vote again automatically.", node.node)
        }
        None => format!("Run `redlockd nodes` to see what node {} is waiting for.", node.node),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overview(not_ready: &[&str], voting: u32) -> OverviewResponse {
        let not_ready = not_ready.iter().map(ToString::to_string).collect();
        OverviewResponse { not_ready, voting, quorum: 3, nodes: 5, ..OverviewResponse::default() }
    }

    fn node(number: usize, state: NodeState, detail: &str) -> NodeStatus {
        let (node, role) = (format!("r{number}:6379"), NodeRole::Lock.into());
        NodeStatus {
            node,
            role,
            state: state.into(),
            detail: detail.to_owned(),
            ..NodeStatus::default()
        }
    }

    #[test]
    fn summary_states_whether_locks_are_granted() {
        let good = summarize_health(&overview(&[], 5), Some(&ListNodesResponse::default()));
        assert_eq!(good.sentence, "Locks are granted. 5 of 5 nodes can vote (quorum: 3).");
        assert_eq!((good.mood, good.step), (HealthLevel::Good, None));
        let bad = summarize_health(&overview(&["2 nodes can vote, 3 are needed"], 2), None);
        assert_eq!(bad.sentence, "No locks are granted: 2 nodes can vote, 3 are needed.");
        assert!(bad.mood == HealthLevel::Bad && bad.step.unwrap().contains("redlockd nodes"));
        assert!(
            summarize_health(&overview(&[SHUTTING_DOWN], 5), None)
                .step
                .unwrap()
                .contains("another proxy")
        );
    }

    fn summarize_node(node: NodeStatus) -> HealthSummary {
        let nodes = ListNodesResponse { nodes: vec![node], ..ListNodesResponse::default() };
        summarize_health(&overview(&[], 5), Some(&nodes))
    }

    #[test]
    fn a_possible_loss_lowers_the_health_level_for_ten_minutes() {
        for (seconds, level) in [(599, HealthLevel::Fair), (600, HealthLevel::Good)] {
            let ago = Some(redlock_proto::proto_duration(Duration::from_secs(seconds)));
            let up = node(1, NodeState::Up, "");
            assert_eq!(summarize_node(NodeStatus { evicted_ago: ago, ..up.clone() }).mood, level);
            assert_eq!(summarize_node(NodeStatus { resumed_ago: ago, ..up }).mood, level);
        }
    }

    #[test]
    fn advice_for_a_slot_names_its_primary() {
        let slot = NodeStatus { node: "slot-5000".into(), ..node(1, NodeState::Down, "") };
        assert!(step(&slot).starts_with("No primary of slot-5000"));

        for state in [NodeState::Down, NodeState::Silent, NodeState::Unfit] {
            let found =
                NodeStatus { primary: "r7:6379".into(), state: state.into(), ..slot.clone() };
            assert!(step(&found).contains("at r7:6379"), "{state:?}");
        }
    }

    #[test]
    fn next_step_addresses_the_most_urgent_node() {
        let nodes = vec![
            node(1, NodeState::Up, ""),
            node(2, NodeState::Quarantined, "quarantined: it restarted"),
            node(3, NodeState::Down, "connection refused"),
        ];
        let fair = summarize_health(
            &overview(&[], 3),
            Some(&ListNodesResponse { nodes, ..ListNodesResponse::default() }),
        );
        assert_eq!(fair.mood, HealthLevel::Fair);
        assert_eq!(
            fair.wrong,
            ["r3:6379 is down: connection refused", "r2:6379 is quarantined: it restarted"]
        );
        assert_eq!(
            fair.step.unwrap(),
            "Start the Redis server at r3:6379, or fix the reported connection error."
        );
        let fence =
            NodeStatus { role: NodeRole::Fence.into(), ..node(9, NodeState::Down, "refused") };
        let nodes = ListNodesResponse { nodes: vec![fence], ..ListNodesResponse::default() };
        let bad = summarize_health(
            &overview(&["the fencing counter at r9:6379 is unreachable"], 5),
            Some(&nodes),
        );
        assert!(
            bad.wrong[0].starts_with("The fencing counter r9:6379")
                && bad.step.unwrap().contains("tokens keep increasing")
        );
    }
}
