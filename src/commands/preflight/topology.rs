//! Preflight checks for lock nodes on a Redis Cluster or behind Sentinel
//! (`docs/design/protocol/topologies.md`, "Redis Cluster and Sentinel").
//!
//! On a Redis Cluster, each lock node is one hash slot, served by that slot's current primary.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::format_exact_duration;
use redlockd_engine::membership::effective_failover_margin;
use redlockd_engine::membership::preflight::{
    self, FindingSeverity, MembershipStatus, PreflightFinding, ServerProbe,
};
use redlockd_engine::quorum::Quorum;
use redlockd_redis::node::address::ServerAddress;
use redlockd_redis::node::address::topology::{OWN_SENTINEL_ADDRESSES, Topology};
use redlockd_redis::node::{ConnectionFailure, ConnectionStep, DiscoveredPrimary, HashSlotProblem};

/// The number of keys on a Redis server above which a full `SCAN` is considered slow.
const MAX_SCANNED_KEYS: u64 = 1_000_000;

/// One configured lock node, with the result of its inspection.
pub(super) struct InspectedNode<'a> {
    pub address: &'a ServerAddress,
    pub probe: &'a ServerProbe,
    /// The location of the node's current primary. `None` for a standalone or unreachable server.
    pub placement: Option<&'a DiscoveredPrimary>,
    /// The reason why the node is unreachable, if it is.
    pub failure: Option<ConnectionFailure>,
    /// Whether the stored node list has this hash slot, or no list is stored.
    pub is_listed: bool,
}

impl InspectedNode<'_> {
    fn problem(&self) -> Option<HashSlotProblem> {
        self.placement?.problem
    }

    fn primary(&self) -> Option<&str> {
        Some(&self.placement?.primary)
    }

    fn shares_primary(&self) -> bool {
        matches!(self.problem(), Some(HashSlotProblem::SharedPrimary { .. }))
    }
}

/// Adjusts the preflight findings for nodes that use Redis Cluster or Sentinel.
///
/// `findings` comes from the checks for standalone servers. This also adds the problems that only
/// Cluster and Sentinel nodes can have.
pub(super) fn adapt_findings(
    findings: &mut Vec<PreflightFinding>,
    nodes: &[InspectedNode<'_>],
    failover_margin: Duration,
) {
    findings.retain_mut(|finding| {
        let node = nodes.iter().find(|node| node.probe.address == finding.node);
        node.is_none_or(|node| adapt(finding, node, nodes))
    });
    if nodes.iter().all(|node| node.placement.is_none()) {
        return;
    }

    findings.retain(|finding| finding.name != "one-machine");
    findings.extend(on_one_machine(nodes));

    for node in nodes {
        let Some(placement) = node.placement else { continue };
        for finding in settings_findings(&node.probe.address, placement, failover_margin) {
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
}

/// Rewrites a finding for the kind of Redis deployment that `node` is on. Returns `false` if the
/// finding does not apply there.
fn adapt(
    finding: &mut PreflightFinding,
    node: &InspectedNode<'_>,
    all: &[InspectedNode<'_>],
) -> bool {
    let scheme = if node.address.is_encrypted() { "rediss" } else { "redis" };
    let step = node.failure.map(|failure| failure.step);
    let is_login_refused = node.failure.is_some_and(ConnectionFailure::is_login_refused);

    match (finding.name, node.address.topology(), node.problem()) {
        ("replicas", Some(_), _) => return false,
        ("cluster-mode", None, _) => {
            finding.advice = format!(
                "Set nodes.urls to the single URL {scheme}+cluster://{}, with the same credentials. \
                 With fewer than three shards, end it with ?slots=16383",
                node.address.label()
            );
        }
        ("unreachable", _, Some(problem)) => {
            let (name, severity, advice) = explain(problem, node, all, scheme);
            finding.name = name;
            finding.severity = severity;
            finding.advice = advice;
        }
        ("unreachable", Some(_), _)
            if step == Some(ConnectionStep::AnnouncedPrimary) && !is_login_refused =>
        {
            finding.advice =
                "The cluster or the Sentinels announced this address: make it reachable \
                 from the proxy, or correct their announce settings. With TLS, they announce the \
                 TLS port only with tls-cluster yes or tls-replication yes"
                    .to_owned();
        }
        ("unreachable", Some(Topology::Sentinel { .. }), _)
            if step == Some(ConnectionStep::SentinelMajority) =>
        {
            finding.name = "sentinels";
            finding.advice = format!(
                "Start the Sentinels, or correct their addresses, their login, the service name or \
                 the URL's choice of TLS. {OWN_SENTINEL_ADDRESSES}"
            );
        }
        _ => {}
    }
    true
}

/// Returns the name, severity and remedy of the finding for `problem`.
fn explain(
    problem: HashSlotProblem,
    node: &InspectedNode<'_>,
    all: &[InspectedNode<'_>],
    scheme: &str,
) -> (&'static str, FindingSeverity, String) {
    let primary = node.primary().unwrap_or_default();

    match problem {
        HashSlotProblem::SharedPrimary { .. } => {
            let (severity, advice) = explain_shared_primary(node, all);
            ("same-shard", severity, advice)
        }
        HashSlotProblem::Migrating => (
            "migrating",
            FindingSeverity::Warning,
            "Finish the hash slot migration: the node cannot vote until then".into(),
        ),
        HashSlotProblem::NotACluster => (
            "cluster-mode",
            FindingSeverity::Unsafe,
            format!("Use the URL {scheme}://{primary} for this server"),
        ),
        HashSlotProblem::TooOld => (
            "version",
            FindingSeverity::Unsafe,
            "Use Redis 7.0 or newer, or Valkey, for sharded pub/sub".into(),
        ),
        _ => (
            "cluster-down",
            FindingSeverity::Warning,
            format!("Run `redis-cli --cluster check {primary}` and restore the failed shards"),
        ),
    }
}

/// Returns the severity and remedy for a slot that shares its primary with another one.
fn explain_shared_primary(
    node: &InspectedNode<'_>,
    all: &[InspectedNode<'_>],
) -> (FindingSeverity, String) {
    let distinct: Vec<_> = all.iter().filter(|node| !node.shares_primary()).collect();
    let listed = all.iter().filter(|node| node.is_listed).count();
    let voters = distinct.iter().filter(|node| node.is_listed).count();
    let has_quorum = Quorum::of(listed).is_some_and(|quorum| quorum.reached(voters));
    let is_new = distinct.iter().all(|node| {
        node.probe.server.as_ref().is_ok_and(|server| server.membership == MembershipStatus::None)
    });
    let slots = node.placement.map_or(&[][..], |placement| &placement.one_slot_per_primary);

    // A start would store these slots on a new cluster, which could then not choose others.
    if is_new {
        return (FindingSeverity::Unsafe, new_slots_advice(slots));
    }

    let severity = if has_quorum { FindingSeverity::Warning } else { FindingSeverity::Unsafe };
    let unlisted = all.iter().find(|other| !other.is_listed && other.primary() == node.primary());
    if let Some(unlisted) = unlisted {
        let advice = format!(
            "Remove {} from ?slots= and restart every proxy, or move it to another primary: it is \
             not in the node list, but can take the vote of the primary that it shares",
            unlisted.probe.address
        );
        return (severity, advice);
    }

    let has_free_primary = slots.len() > distinct.len();
    (severity, added_slot_advice(has_free_primary, has_quorum, slots))
}

/// Returns the advice for a new cluster whose slots share a primary. `slots` has the highest slot of
/// each primary, which a rebalance moves last.
fn new_slots_advice(slots: &[u16]) -> String {
    match slots {
        [first, second, third, ..] => {
            format!(
                "End the URL with ?slots={first},{second},{third}, which are on three primaries"
            )
        }
        _ => "Each of the three Redis nodes needs its own shard. Add shards, or end the URL with \
              ?slots=16383 to use a single node"
            .to_owned(),
    }
}

/// Returns the advice for slots in use that share a primary. Replacing them in the URL would start a
/// second lock service.
fn added_slot_advice(has_free_primary: bool, has_quorum: bool, slots: &[u16]) -> String {
    let slots = Vec::from_iter(slots.iter().map(u16::to_string)).join(", ");
    let remedy = match has_free_primary {
        true => format!(
            "Move the hash slot to a primary that hosts no other configured slot. Or add a slot of \
             that primary (one of {slots}) to ?slots= on every proxy, and swap the two with \
             `redlockd nodes set`"
        ),
        false => "Add a shard, and move the hash slot to it".to_owned(),
    };
    let outlook = match has_quorum {
        true => {
            "Otherwise one more failure stops locking. To keep fewer than three shards, reduce the \
             node list to one slot with `redlockd nodes set` before you move another slot"
        }
        false => {
            "Until then, locking is stopped and the node list cannot change. To keep fewer than \
             three shards, then reduce that list to one slot with `redlockd nodes set`"
        }
    };
    format!("{remedy}. {outlook}. Keep every slot in use in ?slots=")
}

/// Returns a finding if one machine runs the Redis primaries of enough nodes to form a quorum.
fn on_one_machine(nodes: &[InspectedNode<'_>]) -> Option<PreflightFinding> {
    let mut probes = Vec::new();
    for node in nodes {
        let mut probe = node.probe.clone();
        if let Some(placement) = node.placement {
            probe.address = placement.primary.clone();
        }
        probes.push(probe);
    }

    preflight::findings(&probes, Duration::MAX)
        .into_iter()
        .find(|finding| finding.name == "one-machine")
}

fn settings_findings(
    node: &Arc<str>,
    placement: &DiscoveredPrimary,
    failover_margin: Duration,
) -> Vec<PreflightFinding> {
    let mut found = Vec::new();

    if placement.requires_full_coverage && placement.one_slot_per_primary.len() > 1 {
        found.push(warning(
            "full-coverage",
            "",
            "cluster-require-full-coverage is yes, so the loss of any shard stops locking".into(),
            "Set cluster-require-full-coverage to no on every member".into(),
        ));
    }

    if let Some(timeout) = placement.node_timeout
        && effective_failover_margin(failover_margin, timeout) < 2 * timeout
    {
        let needed = format_exact_duration(2 * timeout);
        let timeout = format_exact_duration(timeout);
        let margin = format_exact_duration(failover_margin);
        found.push(warning(
            "node-timeout",
            "",
            format!("cluster-node-timeout is {timeout}, and nodes.failover_margin is {margin}"),
            format!(
                "Raise nodes.failover_margin to {needed}. Otherwise an isolated primary can renew \
                 a lease while another client is granted the same lock"
            ),
        ));
    }

    if placement.keys_per_scan > MAX_SCANNED_KEYS {
        found.push(warning(
            "scan-cost",
            node,
            format!(
                "every scan for locks must visit the primary's {} keys",
                placement.keys_per_scan
            ),
            "Grant +cluster|getkeysinslot, or expect a slow recovery and a slow `redlockd list`"
                .into(),
        ));
    }

    if placement.unlisted_sentinels > 0 {
        found.push(warning(
            "sentinels",
            node,
            format!(
                "the Sentinels know {} more Sentinels than the URL lists",
                placement.unlisted_sentinels
            ),
            "List every Sentinel on every proxy, or run SENTINEL RESET to forget removed ones"
                .into(),
        ));
    }

    found
}

/// Returns the finding for a Sentinel of `node` that names no primary. `why` has its address.
pub(super) fn failed_sentinel(node: &str, why: impl Display) -> PreflightFinding {
    warning(
        "sentinels",
        node,
        format!("a Sentinel names no primary ({why})"),
        "Restore that Sentinel, or correct its address. The node is usable only while a majority \
         of the listed Sentinels responds"
            .into(),
    )
}

fn warning(name: &'static str, node: &str, value: String, advice: String) -> PreflightFinding {
    PreflightFinding { name, severity: FindingSeverity::Warning, node: node.into(), value, advice }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_reported_only_beyond_their_limits() {
        let names = |keys, timeout_ms, margin| {
            let placement = DiscoveredPrimary {
                keys_per_scan: keys,
                node_timeout: Some(Duration::from_millis(timeout_ms)),
                ..DiscoveredPrimary::default()
            };
            let found =
                settings_findings(&"slot-1".into(), &placement, Duration::from_secs(margin));
            found.into_iter().map(|finding| finding.name).collect::<Vec<_>>()
        };
        assert_eq!(names(1_000_000, 10_000, 20), [""; 0]);
        assert_eq!(names(1_000_000, 60_000, 30), [""; 0], "the proxy raises the default margin");
        assert_eq!(names(1_000_001, 10_001, 20), ["node-timeout", "scan-cost"]);
    }
}
