//! Concludes from the findings of a node group whether a proxy can grant locks on it.

use redlockd_engine::membership::MembershipView;
use redlockd_engine::membership::preflight::{Check, Finding, Rating, ServerFacts};

/// The verdict on all node groups if a finding prevents the start of a proxy.
pub(super) const NO_START: &str =
    "No locks can be granted: a proxy refuses to start with this configuration.";

/// The findings that keep a reachable server from serving, each with its effect.
const OBSTACLES: [(Check, &str); 5] = [
    (Check::Writes, "rejects writes"),
    (Check::CounterInUse, "is not the one that other proxies use"),
    (Check::Foreign, "is unfit"),
    (Check::Anonymous, "is unfit"),
    (Check::ServerInUse, "is not the one that other proxies use"),
];

/// Returns the sentences that state whether a proxy that has started can grant locks, or why not.
pub(super) fn describe(
    servers: &[ServerFacts],
    findings: &[Finding],
    members: &MembershipView,
) -> String {
    if members.has_policy_conflict() {
        return "No locks can be granted: nodes.on_data_loss conflicts with the policy in effect."
            .to_owned();
    }

    let quorum = members.quorum();
    let nodes = Vec::from_iter(quorum.members().map(|node| &servers[node]));
    let usable = Vec::from_iter(nodes.iter().filter(|node| obstacle(findings, node).is_none()));
    if !quorum.reached(usable.len()) {
        let (usable, listed, needed) = (usable.len(), quorum.listed(), quorum.size());
        return format!(
            "No locks can be granted: too few nodes are usable ({usable} of {listed}, quorum: \
             {needed})."
        );
    }

    if usable.iter().all(|node| has_finding(findings, node, Check::LostReplica)) {
        return "No locks can be granted: every usable node has lost its replica.".to_owned();
    }

    let has_quorum = quorum.reached(usable.iter().filter(|node| node.is_member()).count());
    let leases = if has_quorum { " Held leases can still be renewed." } else { "" };
    let safe = usable.iter().filter(|node| !only_keeps_leases(findings, node));
    if !quorum.reached(safe.count()) {
        return format!("No locks can be granted: too few nodes are safe.{leases}");
    }

    if let Some(counter) = servers.iter().find(|probe| !probe.votes)
        && let Some(problem) = obstacle(findings, counter)
    {
        return format!("No locks can be granted: the counter server {problem}.{leases}");
    }

    let mut serving = servers.iter().filter(|probe| obstacle(findings, probe).is_none());
    if serving.any(refuses_commands) {
        "Locks may not be granted: a server refuses commands.".to_owned()
    } else if has_quorum {
        "Locks can be granted.".to_owned()
    } else {
        "No locks can be granted until a quorum of the nodes has joined or recovered.".to_owned()
    }
}

/// Returns the reason why a server cannot serve, such as `is unreachable`.
fn obstacle(findings: &[Finding], probe: &ServerFacts) -> Option<&'static str> {
    if probe.server.is_err() {
        return Some("is unreachable");
    }

    let found = OBSTACLES.into_iter().find(|(check, _)| has_finding(findings, probe, *check));
    found.map(|(_, effect)| effect)
}

fn has_finding(findings: &[Finding], probe: &ServerFacts, check: Check) -> bool {
    findings.iter().any(|it| it.check == check && it.node == probe.address)
}

/// Returns whether a proxy would use the node for its existing leases, but for no new one.
fn only_keeps_leases(findings: &[Finding], node: &ServerFacts) -> bool {
    findings.iter().any(|it| it.rating == Rating::Enforced && it.node == node.address)
}

fn refuses_commands(probe: &ServerFacts) -> bool {
    probe.server.as_ref().is_ok_and(|server| !server.refused.is_empty())
}
