//! Summarises cluster health: whether locks can be granted, which nodes have problems, and the
//! first troubleshooting step.

use std::fmt;
use std::time::Duration;

use redlock_proto::{
    GroupStatus, ListNodesResponse, NodeRole, NodeState, NodeStatus, OverviewResponse,
};
use redlock_types::shared_reasons;

use super::duration::{format_duration, from_proto};
use super::headline::{headline, is_full, is_shutting_down, readiness_of};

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
    /// One-line statement of whether locks can be granted and, if not, leases can be renewed.
    pub sentence: String,
    /// One description per problem, which lists its servers. The most urgent comes first.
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
    let mut summary = summarize(overview, nodes);
    if summary.mood == HealthLevel::Good {
        return summary;
    }

    match nodes {
        // A listed node that has no address in this proxy's configuration appears in no other way.
        Some(nodes) if !nodes.nodes.iter().any(is_unhealthy) => {
            let settings = nodes.groups.iter().flat_map(|group| &group.settings);
            summary.wrong.extend(settings.flat_map(|settings| settings.differences.clone()));
        }
        Some(_) => {}
        None => {
            let step = "Run `redlockd nodes` to see the state of each node.";
            summary.step.get_or_insert_with(|| step.to_owned());
        }
    }
    summary
}

/// Summarises the health like [`summarize_health`], from the list of nodes alone.
#[doc(hidden)]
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

    let problems = nodes.map(Problem::all).unwrap_or_default();
    let mut summary = HealthSummary {
        mood: level,
        sentence: headline(overview, nodes),
        wrong: problems.iter().map(ToString::to_string).collect(),
        step: first_step(overview, nodes, &problems),
    };
    if let Some(nodes) = nodes {
        summary.add_recent_losses(&nodes.nodes);
    }
    summary
}

fn first_step(
    overview: &OverviewResponse,
    nodes: Option<&ListNodesResponse>,
    problems: &[Problem<'_>],
) -> Option<String> {
    if is_shutting_down(overview) {
        return Some("Use another proxy: this one is shutting down.".to_owned());
    }

    // If a quorum votes, no repair of a node lets the proxy grant locks again.
    let has_enough_nodes = !overview.not_ready.is_empty() && overview.voting >= overview.quorum;
    let mut relevant =
        problems.iter().filter(|it| !has_enough_nodes || it.servers[0].role() == NodeRole::Fence);
    let servers = &relevant.next()?.servers;
    let step = step(servers)?;

    let groups = &nodes?.groups;
    let down = servers.iter().filter(|it| it.state() == NodeState::Down);
    let unlisted = Vec::from_iter(down.filter(|it| is_unlisted(it, groups)).map(|it| &*it.name));
    if unlisted.is_empty() {
        return Some(step);
    }
    Some(format!(
        "Check `nodes.urls` and any `nodes.names`, because the node list in effect does not \
         contain {}. If they are correct: {step}",
        unlisted.join(", ")
    ))
}

/// Returns whether the node list in effect is known, and does not contain the lock node `node`.
fn is_unlisted(node: &NodeStatus, groups: &[GroupStatus]) -> bool {
    let group = groups.iter().find(|group| group.name == node.group);
    let Some(settings) = group.and_then(|group| group.settings.as_ref()) else {
        return false;
    };
    !node.name.is_empty() && !settings.nodes.is_empty() && !settings.nodes.contains(&node.name)
}

impl HealthSummary {
    fn add_recent_losses(&mut self, nodes: &[NodeStatus]) {
        let mut losses = Vec::new();
        for node in nodes {
            for loss in PossibleLoss::of(node).filter(|loss| loss.age < LOSS_WARNING_PERIOD) {
                losses.push((&node.node, loss.to_string()));
                self.step.get_or_insert_with(|| loss.advice.to_owned());
            }
        }

        if !losses.is_empty() && self.mood == HealthLevel::Good {
            self.mood = HealthLevel::Fair;
        }
        for loss in shared_reasons::group(losses) {
            self.wrong.push(format!("{} {}, and may have lost locks", loss.nodes, loss.reason));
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

fn is_unhealthy(node: &NodeStatus) -> bool {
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

/// A problem, and the servers that have it. They have the same role and state.
struct Problem<'a> {
    /// Never empty.
    servers: Vec<&'a NodeStatus>,
    addresses: String,
    /// The state and its reason, such as `down: connection refused`.
    condition: String,
}

impl<'a> Problem<'a> {
    /// Returns the problems of the unhealthy servers, the most urgent first.
    fn all(nodes: &'a ListNodesResponse) -> Vec<Self> {
        let mut problems = Vec::new();
        for role in [NodeRole::Lock, NodeRole::Unspecified, NodeRole::Fence] {
            let unhealthy = nodes.nodes.iter().filter(|it| it.role() == role && is_unhealthy(it));
            let servers = Vec::from_iter(unhealthy);

            let conditions = servers.iter().map(|server| (&server.node, condition(server)));
            problems.extend(shared_reasons::group(conditions).into_iter().map(|shared| Self {
                servers: shared.positions.iter().map(|position| servers[*position]).collect(),
                addresses: shared.nodes,
                condition: shared.reason,
            }));
        }
        problems.sort_by_key(|problem| urgency(problem.servers[0]));
        problems
    }
}

impl fmt::Display for Problem<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.servers[0].role() == NodeRole::Fence {
            f.write_str("The counter server ")?;
        }
        let verb = if self.addresses.contains(", ") { "are" } else { "is" };
        write!(f, "{} {verb} {}", self.addresses, self.condition)
    }
}

/// Returns a server's state and its reason, such as `down: connection refused`.
#[doc(hidden)]
pub fn condition(node: &NodeStatus) -> String {
    let state = state_name(node);

    // Most reasons already start with the state, so do not repeat it.
    match node.detail.as_str() {
        "" => state.to_owned(),
        reason if reason.starts_with(state) => reason.to_owned(),
        reason => format!("{state}: {reason}"),
    }
}

/// Returns the first troubleshooting step for servers that share a problem, or `None` if the
/// problem's description already has it. Keep it consistent with `docs/troubleshooting.md`.
fn step(servers: &[&NodeStatus]) -> Option<String> {
    let first = servers[0];
    let names = Vec::from_iter(servers.iter().map(|server| &*server.node)).join(", ");
    let address = Vec::from_iter(servers.iter().map(|server| current_address(server))).join(", ");
    let noun = if servers.len() == 1 { "server" } else { "servers" };

    Some(match (first.state(), first.role()) {
        // A hung server keeps its data, so a restart is not the first step.
        (NodeState::Down, _) if has_timed_out(first) => format!(
            "Check the network to {address}, and that Redis runs there. If Redis hangs, look for \
             background saves and a full disk, and restart the {noun} only as a last resort."
        ),
        (NodeState::Down, NodeRole::Fence) => format!(
            "Restart the counter server at {names}, or start an empty server at \
             that address. Fencing tokens keep increasing either way."
        ),
        (NodeState::Down, _) if !first.primary.is_empty() => format!(
            "Start the primary of {names}, last found at {address}, or promote one of its \
             replicas. If it is running, fix the reported error."
        ),
        // A slot or a Sentinel service has a name instead of a `host:port` or a socket path.
        (NodeState::Down, _) if !address.contains([':', '/']) => format!(
            "No primary of {address} was found. Check that the servers in `nodes.urls` are \
             running, or fix the reported error."
        ),
        (NodeState::Down | NodeState::Unspecified | NodeState::Up, _) => {
            format!("Start the Redis {noun} at {address}, or fix the reported connection error.")
        }
        (NodeState::Silent | NodeState::Suspended, _) => format!(
            "Find out why Redis responds slowly or not at all at {address}: check `redis-cli \
             SLOWLOG GET`, background saves and disk space."
        ),
        (NodeState::Unfit, _) if is_full(first) => {
            format!("Raise `maxmemory` or free memory on the Redis {noun} at {address}.")
        }
        (NodeState::Unfit, _) => {
            format!("Run `redlockd check` for advice on how to fix the Redis {noun} at {address}.")
        }
        (NodeState::Quarantined, _) => return quarantine_step(servers, &names),
    })
}

/// Returns whether the server's last connection ended in a timeout, as opposed to an error.
fn has_timed_out(server: &NodeStatus) -> bool {
    ["connection attempt timed out", "did not respond"]
        .iter()
        .any(|why| server.detail.contains(why))
}

fn current_address(node: &NodeStatus) -> &str {
    if node.primary.is_empty() { &node.node } else { &node.primary }
}

fn quarantine_step(nodes: &[&NodeStatus], names: &str) -> Option<String> {
    let (noun, pronoun) = if nodes.len() == 1 { ("node", "It") } else { ("nodes", "They") };

    let mut evictions = nodes.iter().filter_map(|node| from_proto(node.evicted_ago));
    if evictions.any(|age| age < LOSS_WARNING_PERIOD) {
        return Some(format!(
            "Stop the evictions on {noun} {names}, which restart the recovery: give Redis more \
             memory, or set `maxmemory-policy noeviction`. To keep locking despite evictions, run \
             `redlockd nodes on-data-loss resume`; an evicted lock can then have two holders."
        ));
    }

    let within = match nodes.iter().filter_map(|node| from_proto(node.quarantine_left)).max() {
        Some(left) => format!(" within {}", format_duration(left)),
        None if nodes[0].recovering => String::new(),
        None => return None,
    };
    Some(format!(
        "Wait for {noun} {names} to recover. {pronoun} will vote again automatically{within}."
    ))
}

#[cfg(test)]
mod tests {
    use redlock_proto::StoredSettings;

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
            summarize_health(&overview(&["shutting down"], 5), None)
                .step
                .unwrap()
                .contains("another proxy")
        );
    }

    fn group(name: &str, voting: u32, not_ready: &[&str]) -> GroupStatus {
        let not_ready = not_ready.iter().map(ToString::to_string).collect();
        GroupStatus { name: name.into(), voting, quorum: 2, nodes: 3, not_ready, settings: None }
    }

    /// Summarises one group of three nodes, of which `failing` do not vote.
    fn summarize_group(failing: Vec<NodeStatus>, not_ready: &[&str]) -> HealthSummary {
        let voting = 3 - failing.len() as u32;
        let (groups, nodes) = (vec![group("", voting, not_ready)], failing);
        summarize_nodes(&ListNodesResponse { nodes, voting, quorum: 2, groups, ..<_>::default() })
    }

    #[test]
    fn slow_servers_are_reported_only_if_a_grant_needs_them() {
        let sentence = |[first, second, third, counter]: [u64; 4]| {
            let server = |ms| NodeStatus {
                round_trip: Some(redlock_proto::proto_duration(Duration::from_millis(ms))),
                ..node(1, NodeState::Up, "")
            };
            let counter = NodeStatus { role: NodeRole::Fence.into(), ..server(counter) };
            let nodes = vec![server(first), server(second), server(third), counter];
            let groups = vec![group("", 3, &[])];
            let list = ListNodesResponse { nodes, voting: 3, quorum: 2, groups, ..<_>::default() };
            summarize_nodes(&list).sentence
        };

        assert!(!sentence([900, 1, 1, 1]).contains("slowly"));
        assert!(sentence([900, 300, 1, 1]).contains("slowly, in 300"));
        assert!(sentence([1, 1, 1, 200]).contains("slowly, in 200"));
    }

    #[test]
    fn only_a_lack_of_memory_lets_nodes_without_a_quorum_renew_leases() {
        let rejecting = |error: &str| {
            let detail = format!("the server rejects writes: {error}");
            let nodes = [1, 2].map(|number| node(number, NodeState::Unfit, &detail));
            summarize_group(nodes.into(), &["1 votes", &format!("r1:6379 rejects writes: {error}")])
        };

        let full = rejecting("OOM no memory");
        assert_eq!(
            full.sentence,
            "No locks are granted: 1 votes; Redis is out of memory. Held leases can still be renewed."
        );
        assert_eq!(
            full.wrong,
            ["r1:6379, r2:6379 are unfit: the server rejects writes: OOM no memory"]
        );
        assert!(full.step.unwrap().contains("maxmemory"));
        assert!(rejecting("MISCONF no disk").sentence.contains("cannot be renewed"));
    }

    #[test]
    fn a_failed_node_does_not_distract_from_a_counter_conflict() {
        let summary = summarize_group(vec![node(1, NodeState::Down, "refused")], &["a conflict"]);
        assert_eq!(
            summary.sentence,
            "No locks are granted: a conflict. Held leases can still be renewed."
        );
        assert_eq!(summary.step, None);
    }

    #[test]
    fn quarantines_that_end_at_different_times_are_one_problem() {
        let quarantined = |number, seconds| NodeStatus {
            quarantine_left: Some(redlock_proto::proto_duration(Duration::from_secs(seconds))),
            ..node(
                number,
                NodeState::Quarantined,
                &format!("quarantined for another {seconds}s: x"),
            )
        };
        let summary = summarize_group(vec![quarantined(1, 50), quarantined(2, 48)], &["1 votes"]);
        assert_eq!(summary.wrong, ["r1:6379, r2:6379 are quarantined for another 48s to 50s: x"]);
        assert!(summary.step.unwrap().ends_with("within 50s."));
    }

    #[test]
    fn a_failed_group_is_named_with_the_fate_of_its_leases() {
        let groups = vec![group("default", 1, &["1 votes"]), group("eu", 3, &["no counter"])];
        let mut nodes = ListNodesResponse { groups, voting: 1, quorum: 2, ..<_>::default() };
        assert_eq!(
            summarize_nodes(&nodes).sentence,
            "No locks are granted: 1 votes; no counter. Held leases can still be renewed, except in \
             these node groups: default."
        );

        nodes.groups[0] = group("default", 3, &[]);
        assert_eq!(
            summarize_nodes(&nodes).sentence,
            "Locks are granted, except in these node groups: eu: no counter. Held leases can still \
             be renewed."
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
        assert!(step(&[&slot]).unwrap().starts_with("No primary of slot-5000"));

        for state in [NodeState::Down, NodeState::Silent, NodeState::Unfit] {
            let found =
                NodeStatus { primary: "r7:6379".into(), state: state.into(), ..slot.clone() };
            assert!(step(&[&found]).unwrap().contains("at r7:6379"), "{state:?}");
        }
    }

    #[test]
    fn advice_for_a_server_that_times_out_does_not_start_with_a_restart() {
        for detail in [
            "the Redis connection attempt timed out after 1s (see nodes.timeout)",
            "the node did not respond for 2s (see nodes.timeout); reconnecting",
        ] {
            let hung = node(1, NodeState::Down, detail);
            let counter = NodeStatus { role: NodeRole::Fence.into(), ..hung.clone() };
            for server in [hung, counter] {
                assert!(step(&[&server]).unwrap().starts_with("Check the network to r1:6379"));
            }
        }
    }

    #[test]
    fn a_down_server_outside_the_node_list_suggests_a_mistyped_address() {
        let step = |listed: &[&str]| {
            let down = |number, name: &str| NodeStatus {
                name: name.into(),
                ..node(number, NodeState::Down, "refused")
            };
            let nodes = listed.iter().map(ToString::to_string).collect();
            let settings = Some(StoredSettings { nodes, ..StoredSettings::default() });
            let groups = vec![GroupStatus { settings, ..group("", 2, &[]) }];
            let list = ListNodesResponse {
                nodes: vec![down(2, "b"), down(3, "c")],
                groups,
                ..<_>::default()
            };
            summarize_health(&overview(&[], 4), Some(&list)).step.unwrap()
        };

        let mistyped = step(&["a", "b", "d"]);
        assert!(mistyped.contains("not contain c. If they are correct: Start"), "{mistyped}");
        assert!(step(&["a", "b", "c"]).starts_with("Start the Redis server"));
        assert!(step(&[]).starts_with("Start the Redis server"));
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
            &overview(&["the counter server at r9:6379 is unreachable"], 5),
            Some(&nodes),
        );
        assert!(
            bad.wrong[0].starts_with("The counter server r9:6379")
                && bad.step.unwrap().contains("tokens keep increasing")
        );
    }
}
