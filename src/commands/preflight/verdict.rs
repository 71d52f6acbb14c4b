//! Concludes from the findings of a node group whether a proxy can grant locks on it.

use redlockd_engine::membership::MembershipView;
use redlockd_engine::membership::preflight::{MembershipStatus, PreflightFinding, ServerProbe};

use super::replicas::LOST_REPLICA;

/// The verdict on all node groups if a finding prevents the start of a proxy.
pub(super) const NO_START: &str =
    "No locks can be granted: a proxy refuses to start with this configuration.";

/// The findings that keep a reachable server from serving, each with its effect.
const OBSTACLES: [(&str, &str); 5] = [
    ("writes", "rejects writes"),
    ("counter-in-use", "is not the one that other proxies use"),
    ("foreign", "is unfit"),
    ("anonymous", "is unfit"),
    ("server-in-use", "is not the one that other proxies use"),
];

/// Returns the sentences that state whether a proxy that has started can grant locks, or why not.
///
/// `enforced` has the findings whose nodes only keep the existing leases.
pub(super) fn describe(
    servers: &[ServerProbe],
    findings: &[PreflightFinding],
    enforced: &[PreflightFinding],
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

    if usable.iter().all(|node| has_finding(findings, node, LOST_REPLICA)) {
        return "No locks can be granted: every usable node has lost its replica.".to_owned();
    }

    let has_quorum = quorum.reached(usable.iter().filter(|node| is_member(node)).count());
    let leases = if has_quorum { " Held leases can still be renewed." } else { "" };
    let safe = usable.iter().filter(|node| enforced.iter().all(|it| it.node != node.address));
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
fn obstacle(findings: &[PreflightFinding], probe: &ServerProbe) -> Option<&'static str> {
    if probe.server.is_err() {
        return Some("is unreachable");
    }

    let found = OBSTACLES.into_iter().find(|(name, _)| has_finding(findings, probe, name));
    found.map(|(_, effect)| effect)
}

fn has_finding(findings: &[PreflightFinding], probe: &ServerProbe, name: &str) -> bool {
    findings.iter().any(|it| it.name == name && it.node == probe.address)
}

fn is_member(probe: &ServerProbe) -> bool {
    probe.server.as_ref().is_ok_and(|server| server.membership == MembershipStatus::Member)
}

fn refuses_commands(probe: &ServerProbe) -> bool {
    probe.server.as_ref().is_ok_and(|server| !server.refused.is_empty())
}
