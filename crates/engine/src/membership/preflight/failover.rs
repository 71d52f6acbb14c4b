//! Rules about replicas: whether a proxy detects a failover, and whether the old primary stops.

use super::check::Check;
use super::facts::{GroupFacts, Placement, ServerFacts};
use super::finding::{Finding, Rating};
use crate::membership::{LostReplica, ReplicaFlag, replica_timeout};
use crate::nodes::node_identity::DataLossPolicy;

pub(super) fn replicas(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    // Redis Cluster and Sentinel need replicas, and a single node has no other spare.
    let needs_replicas = node.is_discovered || group.is_single();

    (node.properties()?.has_replicas && !needs_replicas).then(|| {
        Finding::new(
            Check::Replicas,
            Rating::Warning,
            &node.address,
            "the server has replicas",
            "Remove the replicas, and then run `redlockd nodes confirm-stopped`: a promoted \
             replica can lack the newest locks, so the node must recover after every failover",
        )
    })
}

/// Reports a server whose failovers the proxy cannot detect, because it has no replication ID.
pub(super) fn replication_id(
    server: &ServerFacts,
    group: &GroupFacts,
    groups: &[&GroupFacts],
) -> Option<Finding> {
    if !hides_failovers(server, group) {
        return None;
    }

    let is_accepted = group.accepts_lost_locks(server);
    let is_allowed = group.config.allows(Check::ReplicationId);
    let rating = match group.forbids_lost_locks() {
        false if is_accepted || is_allowed => Rating::AcceptedWarning,
        false => Rating::Warning,
        true if is_allowed => Rating::AcceptedUnsafe,
        true if is_probed_in_used_group(&server.address, group, groups) => Rating::Enforced,
        true => Rating::Refused,
    };

    let has_replicas = server.tests()?.replication.has_others;
    let sign = if has_replicas { "has replicas" } else { "hides its settings" };
    let value = format!(
        "the server {sign} and reports no master_replid, so the proxy cannot detect a failover \
         that loses locks"
    );
    let advice = if is_accepted {
        "A lock that a failover loses can be granted again, without an alert. Fencing tokens \
         follow the server's clock, so they still increase"
    } else {
        "Use a server whose INFO reports master_replid, or turn replication off and add \
         replication-id to allow_unsafe. If a rare second holder is acceptable, set \
         nodes.on_data_loss to `resume` instead"
    };
    Some(Finding::new(Check::ReplicationId, rating, &server.address, value, advice))
}

fn hides_failovers(server: &ServerFacts, group: &GroupFacts) -> bool {
    let Some((properties, tests)) = server.tested() else { return false };
    // An anonymous server has no vote under `wait`, and a finding of its own.
    let is_anonymous = group.node_at(&server.address).is_some_and(|it| it.node.anonymous.is_some());
    !is_anonymous && tests.replication.hides_failovers(properties.append_only.is_none())
}

/// Returns whether a running proxy repeats the check at `address`, for a group that has been used.
///
/// No probe checks a counter server, unless it is also a node of this group or of another one.
fn is_probed_in_used_group(address: &str, group: &GroupFacts, groups: &[&GroupFacts]) -> bool {
    let is_own_node = group.stored.shows_earlier_use && group.node_at(address).is_some();
    is_own_node
        || groups.iter().any(|other| {
            other.stored.shows_earlier_use
                && other.forbids_lost_locks()
                && other.node_at(address).is_some_and(|node| hides_failovers(node, other))
        })
}

/// Reports the only node under `wait` if neither the proxy nor `min-replicas-to-write` would stop
/// its old primary.
pub(super) fn unfenced_primary(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let tests = node.tests()?;
    let is_only_protection = group.is_single() && group.stored.policy == DataLossPolicy::Wait;
    if !is_only_protection || !tests.replication.has_others || tests.requires_replicas {
        return None;
    }

    let advice = match sentinel(node) {
        // With one unlisted Sentinel, a majority of the listed ones overlaps every majority.
        Some(service) if service.unlisted_sentinels > 1 => {
            "List every Sentinel in the URL, or run SENTINEL RESET to forget removed ones. \
             Otherwise two clients can hold a lock"
        }
        None if tests.state.replicas.is_unreadable() => {
            "INFO does not show the progress of the replicas. Set min-replicas-to-write 1 on the \
             primary and its replicas, or turn replication off. Otherwise two clients can hold a \
             lock"
        }
        _ => return None,
    };

    // A failover or a backup can add a replica, and must not prevent a restart.
    let is_unsafe = group.forbids_lost_locks() && !group.stored.shows_earlier_use;
    let rating = match (is_unsafe, group.config.allows(Check::UnfencedPrimary)) {
        (true, false) => Rating::Refused,
        (true, true) => Rating::AcceptedUnsafe,
        (false, false) => Rating::Warning,
        (false, true) => Rating::AcceptedWarning,
    };
    let value = "the only node has replicas, and nothing stops its old primary in a partition";
    Some(Finding::new(Check::UnfencedPrimary, rating, &node.address, value, advice))
}

/// Reports a node if a proxy would assume that its replica may have been promoted.
pub(super) fn lost_replica(node: &ServerFacts, group: &GroupFacts) -> Option<Finding> {
    let (server, tests) = node.tested()?;
    let replicas = &tests.state.replicas;
    let flag = ReplicaFlag::of(&tests.replica_flag, &server.run_id, replicas);
    let is_lost = flag == ReplicaFlag::Own && !replicas.has_replica();
    if !is_lost || !is_watched(node, group) || group.config.allows(Check::UnfencedPrimary) {
        return None;
    }

    let loss = LostReplica {
        node: node.node.name.clone(),
        group: group.config.group.clone(),
        timeout: replica_timeout(group.config.failover_margin),
    };
    let (value, advice) = (loss.problem(), loss.remedy());
    Some(Finding::new(Check::LostReplica, Rating::Warning, &node.address, value, advice))
}

/// Returns whether a node has a replica on which the group's votes can depend.
pub fn depends_on_replicas(group: &GroupFacts) -> bool {
    group.nodes().any(|node| {
        is_watched(node, group) && node.tests().is_some_and(|it| it.state.replicas.has_replica())
    })
}

/// Returns whether a proxy watches the node's replicas to learn of their promotion.
fn is_watched(node: &ServerFacts, group: &GroupFacts) -> bool {
    group.config.policy == DataLossPolicy::Wait
        && group.stored.policy == DataLossPolicy::Wait
        && sentinel(node).is_none()
}

fn sentinel(node: &ServerFacts) -> Option<&Placement> {
    node.placement.as_ref().filter(|placement| !placement.is_slot)
}
