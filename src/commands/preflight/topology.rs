//! Preflight checks for lock nodes on a Redis Cluster or behind Sentinel (section 13 in
//! `docs/protocol.md`).
//!
//! On a Redis Cluster, each lock node is one hash slot, served by that slot's current primary.

use std::sync::Arc;
use std::time::Duration;

use redlockd_cluster::node::address::RedisAddress;
use redlockd_cluster::node::address::topology::Topology;
use redlockd_cluster::node::{DiscoveredPrimary, HashSlotProblem};
use redlockd_engine::preflight::{
    self, FindingSeverity, MembershipStatus, PreflightFinding, ServerProbe,
};
use redlockd_engine::quorum::Quorum;

/// The number of keys on a Redis server above which a full `SCAN` is considered slow.
const MAX_SCANNED_KEYS: u64 = 1_000_000;

/// One configured lock node, with the result of its inspection.
pub(super) struct InspectedNode<'a> {
    pub address: &'a RedisAddress,
    pub probe: &'a ServerProbe,
    /// The location of the node's current primary. `None` for a standalone or unreachable server.
    pub placement: Option<&'a DiscoveredPrimary>,
}

impl InspectedNode<'_> {
    fn problem(&self) -> Option<HashSlotProblem> {
        self.placement?.problem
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
    for (node, placement) in nodes.iter().filter_map(|node| Some((node, node.placement?))) {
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
            (finding.name, finding.severity, finding.advice) = explain(problem, node, all, scheme);
        }
        ("unreachable", Some(_), _)
            if finding.value.starts_with("primary ") && !finding.value.contains("auth:") =>
        {
            finding.advice =
                "The cluster or the Sentinels announced this address: make it reachable \
                 from the proxy, or correct their announce settings. With TLS, they announce the \
                 TLS port only with tls-cluster yes or tls-replication yes"
                    .to_owned();
        }
        ("unreachable", Some(Topology::Sentinel { .. }), _)
            if finding.value.starts_with(DiscoveredPrimary::NO_SENTINEL_MAJORITY) =>
        {
            finding.name = "sentinels";
            finding.advice = "Start the Sentinels, or correct their addresses, their login or the \
                 service name"
                .to_owned();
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
    let primary = node.placement.map_or("", |placement| &placement.primary);
    let (warning, unsafe_) = (FindingSeverity::Warning, FindingSeverity::Unsafe);
    match problem {
        HashSlotProblem::SharedPrimary { .. } => {
            let distinct: Vec<_> = all.iter().filter(|node| !node.shares_primary()).collect();
            let has_quorum =
                Quorum::of(all.len()).is_some_and(|quorum| quorum.reached(distinct.len()));
            let is_new = distinct.iter().all(|node| {
                node.probe
                    .server
                    .as_ref()
                    .is_ok_and(|server| server.marker == MembershipStatus::None)
            });
            let slots = node.placement.map_or(&[][..], |placement| &placement.one_slot_per_primary);
            // A start would store these slots on a new cluster, which could then not choose others.
            let severity = if has_quorum && !is_new { warning } else { unsafe_ };
            (
                "same-shard",
                severity,
                if is_new {
                    new_slots_advice(slots)
                } else {
                    added_slot_advice(slots.len() > distinct.len(), slots)
                },
            )
        }
        HashSlotProblem::Migrating => (
            "migrating",
            warning,
            "Finish the hash slot migration: the node cannot vote until then".into(),
        ),
        HashSlotProblem::NotACluster => {
            ("cluster-mode", unsafe_, format!("Use the URL {scheme}://{primary} for this server"))
        }
        HashSlotProblem::TooOld => {
            ("version", unsafe_, "Use Redis 7.0 or newer, or Valkey, for sharded pub/sub".into())
        }
        _ => (
            "cluster-down",
            warning,
            format!("Run `redis-cli --cluster check {primary}` and restore the failed shards"),
        ),
    }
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
fn added_slot_advice(has_free_primary: bool, slots: &[u16]) -> String {
    let slots = Vec::from_iter(slots.iter().map(u16::to_string)).join(", ");
    let remedy = match has_free_primary {
        true => format!(
            "Move the hash slot to a primary that hosts no other configured slot. Or add a slot of \
             that primary (one of {slots}) to ?slots= on every proxy, and swap the two with \
             `redlockd nodes set`"
        ),
        false => "Add a shard, and move the hash slot to it".to_owned(),
    };
    format!("{remedy}. Otherwise one more failure stops locking. Keep every slot in use in ?slots=")
}

/// Returns a finding if one machine runs the Redis primaries of enough nodes to form a quorum.
fn on_one_machine(nodes: &[InspectedNode<'_>]) -> Option<PreflightFinding> {
    let at_primary = |node: &InspectedNode<'_>| ServerProbe {
        address: node.placement.map_or(&node.probe.address, |placement| &placement.primary).clone(),
        ..node.probe.clone()
    };
    let probes: Vec<ServerProbe> = nodes.iter().map(at_primary).collect();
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
    let mut warn = |name, node: &str, value: String, advice: String| {
        let (severity, node) = (FindingSeverity::Warning, node.into());
        found.push(PreflightFinding { name, severity, node, value, advice });
    };
    if placement.requires_full_coverage {
        warn(
            "full-coverage",
            "",
            "cluster-require-full-coverage is yes, so the loss of any shard stops locking".into(),
            "Set cluster-require-full-coverage to no on every member".into(),
        );
    }
    if let Some(timeout) = placement.node_timeout.filter(|timeout| failover_margin < 2 * *timeout) {
        let [timeout, margin, needed] =
            [timeout, failover_margin, 2 * timeout].map(humantime::format_duration);
        warn(
            "node-timeout",
            "",
            format!("cluster-node-timeout is {timeout}, and nodes.failover_margin is {margin}"),
            format!(
                "Raise nodes.failover_margin to {needed}. Otherwise an isolated primary can renew \
                 a lease while another client is granted the same lock"
            ),
        );
    }
    if placement.keys_per_scan > MAX_SCANNED_KEYS {
        warn(
            "scan-cost",
            node,
            format!(
                "every scan for locks must visit the primary's {} keys",
                placement.keys_per_scan
            ),
            "Grant +cluster|getkeysinslot, or expect a slow recovery and a slow `redlockd list`"
                .into(),
        );
    }
    if placement.unlisted_sentinels > 0 {
        warn(
            "sentinels",
            node,
            format!(
                "the Sentinels know {} more Sentinels than the URL lists",
                placement.unlisted_sentinels
            ),
            "List every Sentinel on every proxy, or run SENTINEL RESET to forget removed ones"
                .into(),
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_reported_only_beyond_their_limits() {
        let names = |keys, timeout_ms| {
            let mut placement = DiscoveredPrimary::default();
            placement.keys_per_scan = keys;
            placement.node_timeout = Some(Duration::from_millis(timeout_ms));
            let found = settings_findings(&"slot-1".into(), &placement, Duration::from_secs(30));
            found.into_iter().map(|finding| finding.name).collect::<Vec<_>>()
        };
        assert_eq!(names(1_000_000, 15_000), [""; 0]);
        assert_eq!(names(1_000_001, 15_001), ["node-timeout", "scan-cost"]);
    }
}
