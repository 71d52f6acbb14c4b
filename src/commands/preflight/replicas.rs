//! Reports whether anything stops an old primary, and what the loss of a replica will do.

use redlock_types::text::format_exact_duration;
use redlockd_engine::membership::preflight::{FindingSeverity, PreflightFinding, UNFENCED_PRIMARY};
use redlockd_engine::membership::{
    LostReplica, MembershipView, ReplicaFlag, SafetyCheck, replica_timeout,
};
use redlockd_engine::quorum::NodeIndex;
use redlockd_redis::node::DiscoveredPrimary;

use super::inspection::ObservedServerState;
use crate::config::ProxyConfig;

/// The name of the finding about a node whose replica may have been promoted.
pub(super) const LOST_REPLICA: &str = "lost-replica";

/// One inspected lock node, with the way in which the proxy has found it.
pub(super) struct ReplicatedNode<'a> {
    pub index: NodeIndex,
    pub address: &'a str,
    pub server: &'a ObservedServerState,
    pub placement: Option<&'a DiscoveredPrimary>,
}

impl ReplicatedNode<'_> {
    fn sentinel(&self) -> Option<&DiscoveredPrimary> {
        self.placement.filter(|placement| !placement.is_slot)
    }

    /// Returns a finding if neither the proxy nor `min-replicas-to-write` would stop the node's old
    /// primary. That matters only for the only node under the `wait` policy.
    pub(super) fn unfenced_finding(&self) -> Option<PreflightFinding> {
        if !self.server.info.replication.has_others || self.server.requires_replicas {
            return None;
        }

        let advice = match self.sentinel() {
            // With one unlisted Sentinel, a majority of the listed ones overlaps every majority.
            Some(service) if service.unlisted_sentinels > 1 => {
                "List every Sentinel in the URL, or run SENTINEL RESET to forget removed ones. \
                 Otherwise two clients can hold a lock"
            }
            None if self.server.state.replicas.is_unreadable() => {
                "INFO does not show the progress of the replicas. Set min-replicas-to-write 1 on \
                 the primary and its replicas, or turn replication off. Otherwise two clients can \
                 hold a lock"
            }
            _ => return None,
        };
        Some(PreflightFinding {
            name: UNFENCED_PRIMARY,
            severity: FindingSeverity::Warning,
            node: self.address.into(),
            value: "the only node has replicas, and nothing stops its old primary in a partition"
                .into(),
            advice: advice.into(),
        })
    }

    /// Returns a finding if a proxy would assume that the node's replica may have been promoted.
    pub(super) fn lost_replica_finding(
        &self,
        config: &ProxyConfig,
        members: &MembershipView,
    ) -> Option<PreflightFinding> {
        let ObservedServerState { info, state, replica_flag, .. } = self.server;
        let flag = ReplicaFlag::of(replica_flag, &info.run_id, &state.replicas);
        let is_lost = flag == ReplicaFlag::Own && !state.replicas.has_replica();
        if !is_lost || !self.is_watched(members) || is_lifted(config) {
            return None;
        }

        let loss = LostReplica {
            node: config.nodes.names[self.index].clone(),
            group: config.group.clone(),
            timeout: replica_timeout(config.nodes.failover_margin),
        };
        Some(PreflightFinding {
            name: LOST_REPLICA,
            severity: FindingSeverity::Warning,
            node: self.address.into(),
            value: loss.problem(),
            advice: loss.remedy(),
        })
    }

    /// Returns whether the node has a replica on which the group's votes can depend.
    pub(super) fn depends_on_replica(&self, members: &MembershipView) -> bool {
        self.is_watched(members) && self.server.state.replicas.has_replica()
    }

    fn is_watched(&self, members: &MembershipView) -> bool {
        members.relies_on_wait() && self.sentinel().is_none()
    }
}

fn is_lifted(config: &ProxyConfig) -> bool {
    config.allow_unsafe.iter().any(|name| name == SafetyCheck::UnfencedPrimary.name())
}

/// Returns the note for a group whose votes can depend on replicas.
///
/// It is not a finding, because `redlockd check` must succeed for a correct setup.
pub(super) fn note(config: &ProxyConfig) -> String {
    if is_lifted(config) {
        return format!(
            "replicas: allow_unsafe has {UNFENCED_PRIMARY}, so this proxy does not stop an old \
             primary. Remove that name once every proxy runs version 0.3.0 or later"
        );
    }

    let timeout = format_exact_duration(replica_timeout(config.nodes.failover_margin));
    format!(
        "replicas: locking stops {timeout} after every reachable node has lost its replicas. Give \
         all proxies the same nodes.failover_margin, of 1.5 times the longest outage of a replica. \
         After you remove a node's last replica, run `redlockd nodes confirm-stopped`"
    )
}
