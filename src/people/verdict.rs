//! One sentence that says whether locks are granted; and if something is wrong, what it is, and the first step of the runbook.

use crate::proto::{ListNodesResponse, NodeRole, NodeState, NodeStatus, OverviewResponse};

use super::span::{of, span};

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mood {
    /// All is well.
    Good,
    /// Locks are granted, and something is wrong.
    Fair,
    /// None is granted.
    Bad,
}

/// What to tell first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// How bad it is.
    pub mood: Mood,
    /// The sentence.
    pub sentence: String,
    /// What is wrong, one thing each.
    pub wrong: Vec<String>,
    /// What to do first.
    pub step: Option<String>,
}

/// `nodes`: if the caller may know of them.
pub fn verdict(overview: &OverviewResponse, nodes: Option<&ListNodesResponse>) -> Verdict {
    let OverviewResponse { not_ready, voting, quorum, nodes: all, groups_not_ready, .. } = overview;
    let is_granting = not_ready.is_empty();
    let sentence = match is_granting {
        true if !groups_not_ready.is_empty() => {
            format!("Locks are granted, but not those of some groups of nodes: {}.", groups_not_ready.join("; "))
        }
        true if nodes.is_some_and(|nodes| nodes.groups.len() > 1) => {
            format!("Locks are granted. In the weakest group {voting} of {all} nodes vote, {quorum} are needed.")
        }
        true => format!("Locks are granted. {voting} of {all} nodes vote, {quorum} are needed."),
        false => format!("No locks are granted: {}.", not_ready.join("; ")),
    };
    let mood = match (is_granting, voting == all && groups_not_ready.is_empty()) {
        (true, true) => Mood::Good,
        (true, false) => Mood::Fair,
        (false, _) => Mood::Bad,
    };
    let mut troubled: Vec<&NodeStatus> =
        nodes.map(|nodes| nodes.nodes.iter()).into_iter().flatten().filter(is_troubled).collect();
    // What helps soonest comes first. The order of the others stays.
    troubled.sort_by_key(|node| urgency(node));
    let step = match troubled.first() {
        _ if not_ready.iter().any(|why| why == LEAVING) => Some("Ask another proxy: this one ends soon.".to_owned()),
        Some(node) => Some(step(node)),
        None if mood == Mood::Good => None,
        None => Some("Ask it what it sees: `redlockd nodes`.".to_owned()),
    };
    Verdict { mood, sentence, wrong: troubled.into_iter().map(wrong).collect(), step }
}

/// A reason why a proxy grants none.
const LEAVING: &str = "shutting down";

fn is_troubled(node: &&NodeStatus) -> bool {
    node.state() != NodeState::Up
}

fn urgency(node: &NodeStatus) -> u8 {
    match node.state() {
        NodeState::Down | NodeState::Unspecified => 0,
        NodeState::Unfit => 1,
        NodeState::Silent | NodeState::Suspended => 2,
        NodeState::Quarantined => 3,
        NodeState::Up => 4,
    }
}

/// The word of a state.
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

/// A server, its word, and its reason, which often begins with the word.
fn wrong(node: &NodeStatus) -> String {
    let (word, role) = (word(node.state()), if node.role() == NodeRole::Fence { "The counter " } else { "" });
    let reason = node.detail.strip_prefix(word).map_or(&*node.detail, |rest| rest.trim_start_matches([':', ' ']));
    format!("{role}{} is {word}: {reason}", node.node)
}

/// As the runbook has it: `docs/runbook.md`.
fn step(node: &NodeStatus) -> String {
    match (node.state(), node.role()) {
        (NodeState::Down, NodeRole::Fence) => {
            format!("Start {} again, or an empty server behind its name: tokens go on rising.", node.node)
        }
        (NodeState::Down | NodeState::Unspecified | NodeState::Up, _) => {
            format!("Start {}, or correct what its reason names.", node.node)
        }
        (NodeState::Silent | NodeState::Suspended, _) => {
            format!("Look for what keeps {} busy: `redis-cli SLOWLOG GET`, a fork to save, a full disk.", node.node)
        }
        (NodeState::Unfit, _) => format!("`redlockd check` says what to do about {}.", node.node),
        (NodeState::Quarantined, _) => match of(node.quarantine_left) {
            Some(left) => format!("Wait: {} votes again by itself, in {} at the latest.", node.node, span(left)),
            None => format!("Wait: {} votes again by itself.", node.node),
        },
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
        NodeStatus { node, role, state: state.into(), detail: detail.to_owned(), ..NodeStatus::default() }
    }

    #[test]
    fn one_sentence_says_whether_locks_are_granted() {
        let good = verdict(&overview(&[], 5), Some(&ListNodesResponse::default()));
        assert_eq!(good.sentence, "Locks are granted. 5 of 5 nodes vote, 3 are needed.");
        assert_eq!((good.mood, good.step), (Mood::Good, None));
        let bad = verdict(&overview(&["2 nodes can vote, 3 are needed"], 2), None);
        assert_eq!(bad.sentence, "No locks are granted: 2 nodes can vote, 3 are needed.");
        assert!(bad.mood == Mood::Bad && bad.step.unwrap().contains("redlockd nodes"));
        assert!(verdict(&overview(&[LEAVING], 5), None).step.unwrap().contains("another proxy"));
    }

    #[test]
    fn the_first_step_is_the_one_that_helps_soonest() {
        let nodes = vec![
            node(1, NodeState::Up, ""),
            node(2, NodeState::Quarantined, "quarantined: it restarted"),
            node(3, NodeState::Down, "connection refused"),
        ];
        let fair = verdict(&overview(&[], 3), Some(&ListNodesResponse { nodes, ..ListNodesResponse::default() }));
        assert_eq!(fair.mood, Mood::Fair);
        assert_eq!(fair.wrong, ["r3:6379 is down: connection refused", "r2:6379 is quarantined: it restarted"]);
        assert_eq!(fair.step.unwrap(), "Start r3:6379, or correct what its reason names.");
        let fence = NodeStatus { role: NodeRole::Fence.into(), ..node(9, NodeState::Down, "refused") };
        let nodes = ListNodesResponse { nodes: vec![fence], ..ListNodesResponse::default() };
        let bad = verdict(&overview(&["the fencing counter at r9:6379 can not be reached"], 5), Some(&nodes));
        assert!(bad.wrong[0].starts_with("The counter r9:6379") && bad.step.unwrap().contains("tokens go on"));
    }
}
