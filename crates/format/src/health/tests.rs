use redlock_proto::{
    GroupStatus, NodeCause, NodeRole, NodeState, Outage, OutageCause, StoredSettings,
    proto_duration,
};

use super::*;

const NODES: u32 = 3;
const QUORUM: u32 = 2;

fn seconds(seconds: u64) -> Option<prost_types::Duration> {
    Some(proto_duration(Duration::from_secs(seconds)))
}

/// Returns a lock node of the default group. Its texts are meaningless, because nothing reads them.
fn node(number: usize, state: NodeState, cause: NodeCause) -> NodeStatus {
    NodeStatus {
        node: format!("r{number}:6379"),
        group: "default".into(),
        role: NodeRole::Lock.into(),
        state: state.into(),
        cause: cause.into(),
        detail: if state == NodeState::Up { "" } else { "detail" }.into(),
        reason: "why".into(),
        ..NodeStatus::default()
    }
}

fn down(number: usize) -> NodeStatus {
    node(number, NodeState::Down, NodeCause::Other)
}

fn quarantined(number: usize, cause: NodeCause, left: u64) -> NodeStatus {
    NodeStatus { quarantine_left: seconds(left), ..node(number, NodeState::Quarantined, cause) }
}

fn counter_server(server: NodeStatus) -> NodeStatus {
    NodeStatus { role: NodeRole::Fence.into(), ..server }
}

fn outage(cause: OutageCause, voting: u32) -> Outage {
    Outage {
        group: "default".into(),
        cause: cause.into(),
        reasons: vec!["a `reason`".into()],
        voting,
        quorum: QUORUM,
        nodes: NODES,
        affected_nodes: NODES - voting,
        quorum_in: None,
        can_renew: voting >= QUORUM,
    }
}

fn quarantine(cause: OutageCause) -> Outage {
    Outage { quorum_in: seconds(230), ..outage(cause, 0) }
}

/// Returns the status of the node groups `groups`.
fn list(groups: &[&str], outages: Vec<Outage>, nodes: Vec<NodeStatus>) -> ListNodesResponse {
    let status = |name: &&str| {
        let own = outages.iter().filter(|outage| outage.group == *name);
        let failing = nodes.iter().filter(|node| node.group == *name && is_unhealthy(node));
        GroupStatus {
            name: (*name).into(),
            voting: NODES - failing.filter(|node| node.role() == NodeRole::Lock).count() as u32,
            quorum: QUORUM,
            nodes: NODES,
            not_ready: own.flat_map(|outage| outage.reasons.clone()).collect(),
            settings: None,
        }
    };
    let groups = Vec::from_iter(groups.iter().map(status));
    let voting = groups.iter().map(|group| group.voting).min().unwrap();
    ListNodesResponse { nodes, groups, outages, voting, quorum: QUORUM, ..<_>::default() }
}

fn summary(outages: Vec<Outage>, nodes: Vec<NodeStatus>) -> HealthSummary {
    summarize_nodes(&list(&["default"], outages, nodes))
}

fn step(nodes: Vec<NodeStatus>) -> String {
    summary(Vec::new(), nodes).next_step.unwrap()
}

#[test]
fn a_healthy_cluster_has_no_next_step() {
    let good = summary(Vec::new(), Vec::new());
    assert_eq!(good.headline, "Locks are granted. 3 of 3 nodes can vote (quorum: 2).");
    assert_eq!((good.level, good.next_step), (HealthLevel::Good, None));
}

#[test]
fn every_outage_has_a_short_headline_and_a_step_even_without_the_nodes() {
    for cause in (1..).map_while(|number| OutageCause::try_from(number).ok()) {
        let overview = readiness_of(&list(&["default"], vec![quarantine(cause)], Vec::new()));
        let HealthSummary { level, headline, next_step, .. } = summarize_health(&overview, None);

        assert!(headline.split(' ').count() <= 20 && !headline.contains('`'), "{headline}");
        assert!(level == HealthLevel::Bad && next_step.is_some(), "{cause:?}");
    }
}

#[test]
fn a_quarantine_is_one_problem_with_one_step() {
    let nodes = [(1, 228), (2, 230), (3, 230)];
    let nodes = nodes.map(|(number, left)| quarantined(number, NodeCause::DataLoss, left));
    let summary = summary(vec![quarantine(OutageCause::DataLoss)], nodes.into());

    assert_eq!(
        summary.headline,
        "No locks are granted for another 3m50s: all 3 nodes may have lost locks. This proxy \
         cannot renew leases."
    );
    assert_eq!(
        summary.problems,
        ["r1:6379, r2:6379, r3:6379 are quarantined for another 3m48s to 3m50s: why"]
    );
    assert_eq!(
        summary.next_step.unwrap(),
        "Wait, or run `redlockd nodes end-quarantine` if no holder of a lost lock is still \
         working."
    );
}

#[test]
fn a_bootstrap_is_advised_after_the_repair_of_any_server() {
    let step = |third| {
        let new = |number| quarantined(number, NodeCause::NotBootstrapped, 230);
        let outages = vec![quarantine(OutageCause::NotBootstrapped)];
        summary(outages, vec![new(1), new(2), third]).next_step.unwrap()
    };

    let all_new = step(quarantined(3, NodeCause::NotBootstrapped, 230));
    assert!(all_new.starts_with("If the cluster is new, run `redlockd bootstrap`"), "{all_new}");
    let one_down = step(down(3));
    assert!(one_down.starts_with("Start ") && one_down.ends_with(&all_new), "{one_down}");
}

#[test]
fn no_end_is_promised_if_waiting_does_not_help() {
    let evicting = summary(vec![quarantine(OutageCause::Evictions)], Vec::new());
    assert!(!evicting.headline.contains("3m50s"), "{}", evicting.headline);
    assert!(evicting.next_step.unwrap().contains("noeviction"));

    let outages =
        vec![quarantine(OutageCause::DataLoss), outage(OutageCause::CounterUnreachable, 0)];
    let both = summary(outages, vec![down(1), counter_server(down(9))]);
    assert!(both.headline.starts_with("No locks are granted: the counter server is unreachable."));
    assert_eq!(both.problems[1], "The counter server r9:6379 is down: why");
    assert!(both.next_step.unwrap().starts_with("Restart the counter server at r9:6379"));
}

#[test]
fn a_failed_node_does_not_distract_from_the_cause_of_the_outage() {
    let full = [2, 3].map(|number| node(number, NodeState::Unfit, NodeCause::OutOfMemory));
    let outages = vec![Outage { can_renew: true, ..outage(OutageCause::OutOfMemory, 0) }];
    let memory = summary(outages, [&[down(1)], &full[..]].concat());
    assert_eq!(
        memory.headline,
        "No locks are granted: Redis is out of memory. Held leases can still be renewed."
    );
    assert!(memory.next_step.unwrap().starts_with("Raise `maxmemory`"));

    let conflict = summary(vec![outage(OutageCause::CounterConflict, 2)], vec![down(1)]);
    assert_eq!(conflict.problems, ["a `reason`", "r1:6379 is down: why"]);
    assert!(conflict.next_step.unwrap().contains("fencing.url"));
}

#[test]
fn a_failed_group_is_named_in_the_headline_and_in_commands() {
    let in_eu = Outage { group: "eu".into(), ..quarantine(OutageCause::DataLoss) };
    let groups = ["default", "eu"];

    let partial = summarize_nodes(&list(&groups, vec![in_eu.clone()], vec![down(1)]));
    assert_eq!(
        partial.headline,
        "Locks are granted, except in the node group eu for another 3m50s: all 3 nodes may have \
         lost locks. This proxy cannot renew that group's leases."
    );
    assert!(partial.next_step.unwrap().contains("end-quarantine --group eu`"));

    let outages = vec![outage(OutageCause::CounterRejectsWrites, 3), in_eu];
    assert_eq!(
        summarize_nodes(&list(&groups, outages, Vec::new())).headline,
        "No locks are granted: in default, the counter server rejects writes. This proxy cannot \
         renew leases in the node group eu."
    );
}

#[test]
fn the_text_of_an_unknown_cause_is_shown_unchanged() {
    let unknown_cause = Outage { cause: 999, ..outage(OutageCause::NoQuorum, 1) };
    let summary = summary(vec![unknown_cause], Vec::new());

    assert_eq!((&*summary.headline, summary.next_step), ("No locks are granted.", None));
    assert_eq!(summary.problems, ["a `reason`"]);
}

#[test]
fn slow_servers_are_reported_only_if_a_grant_needs_them() {
    let sentence = |[first, second, third, counter]: [u64; 4]| {
        let server = |ms| NodeStatus {
            round_trip: Some(proto_duration(Duration::from_millis(ms))),
            ..node(1, NodeState::Up, NodeCause::Unspecified)
        };
        let counter = counter_server(server(counter));
        summary(Vec::new(), vec![server(first), server(second), server(third), counter]).headline
    };

    assert!(!sentence([900, 1, 1, 1]).contains("slowly"));
    assert!(sentence([900, 300, 1, 1]).contains("slowly, in 300"));
    assert!(sentence([1, 1, 1, 200]).contains("slowly, in 200"));
}

#[test]
fn a_possible_loss_lowers_the_health_level_for_ten_minutes() {
    let level = |node| summary(Vec::new(), vec![node]).level;
    for (age, expected) in [(599, HealthLevel::Fair), (600, HealthLevel::Good)] {
        let up = node(1, NodeState::Up, NodeCause::Unspecified);
        assert_eq!(level(NodeStatus { evicted_ago: seconds(age), ..up.clone() }), expected);
        assert_eq!(level(NodeStatus { resumed_ago: seconds(age), ..up }), expected);
    }
}

#[test]
fn losses_of_different_ages_are_one_problem() {
    let evicted = |number, age| NodeStatus {
        evicted_ago: seconds(age),
        ..node(number, NodeState::Up, NodeCause::Unspecified)
    };
    assert_eq!(
        summary(Vec::new(), vec![evicted(1, 50), evicted(2, 30)]).problems,
        ["r1:6379, r2:6379 evicted keys 30s to 50s ago, and may have lost locks"]
    );
}

#[test]
fn advice_for_a_slot_names_its_primary() {
    let slot = NodeStatus { node: "slot-5000".into(), ..down(1) };
    assert!(step(vec![slot.clone()]).starts_with("No primary of slot-5000"));

    for state in [NodeState::Down, NodeState::Silent, NodeState::Unfit] {
        let found = NodeStatus { primary: "r7:6379".into(), state: state.into(), ..slot.clone() };
        assert!(step(vec![found]).contains("at r7:6379"), "{state:?}");
    }
}

#[test]
fn advice_for_a_server_that_may_hang_does_not_start_with_a_restart() {
    for cause in [NodeCause::Timeout, NodeCause::Unspecified] {
        let hung = node(1, NodeState::Down, cause);
        for server in [hung.clone(), counter_server(hung)] {
            assert!(step(vec![server]).starts_with("Check the network to r1:6379"));
        }
    }
}

#[test]
fn advice_for_an_unanswered_lookup_names_the_name_servers() {
    let unresolved = node(1, NodeState::Down, NodeCause::DnsTimeout);
    for server in [unresolved.clone(), counter_server(unresolved)] {
        assert!(step(vec![server]).starts_with("Check the name servers"));
    }
}

#[test]
fn a_down_server_outside_the_node_list_suggests_a_mistyped_address() {
    let step = |listed: &[&str]| {
        let named = |number, name: &str| NodeStatus { name: name.into(), ..down(number) };
        let outages = vec![outage(OutageCause::NoQuorum, 1)];
        let mut list = list(&["default"], outages, vec![named(2, "b"), named(3, "c")]);

        let nodes = listed.iter().map(ToString::to_string).collect();
        list.groups[0].settings = Some(StoredSettings { nodes, ..StoredSettings::default() });
        summarize_nodes(&list).next_step.unwrap()
    };

    let mistyped = step(&["a", "b", "d"]);
    assert!(mistyped.contains("not contain c. If they are correct: Start"), "{mistyped}");
    assert!(step(&["a", "b", "c"]).starts_with("Start the Redis server"));
    assert!(step(&[]).starts_with("Start the Redis server"));
}

#[test]
fn the_next_step_addresses_the_most_urgent_node() {
    let restarted = quarantined(1, NodeCause::DataLoss, 50);
    let promoted = node(2, NodeState::Quarantined, NodeCause::OldServer);

    assert!(step(vec![restarted.clone()]).ends_with("vote again automatically within 50s."));
    let in_group = NodeStatus { group: "eu".into(), ..promoted.clone() };
    assert!(step(vec![in_group]).contains("confirm-stopped --group eu r2:6379`"));
    assert!(step(vec![restarted.clone(), promoted]).contains("confirm-stopped r2:6379`"));
    assert!(step(vec![restarted, down(3)]).starts_with("Start the Redis server at r3:6379"));
}

#[test]
fn the_warning_of_a_node_that_is_up_is_a_problem() {
    let up = node(1, NodeState::Up, NodeCause::Unspecified);
    let nodes = vec![NodeStatus { detail: "it has lost its replica".into(), ..up }];

    let summary = summarize_nodes(&list(&["default"], Vec::new(), nodes));
    assert_eq!(summary.level, HealthLevel::Fair);
    assert_eq!(summary.problems, ["r1:6379 is up, but it has lost its replica"]);
}
