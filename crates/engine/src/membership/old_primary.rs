//! Stops the votes of old primaries, without a setting on the servers.
//!
//! A primary cannot tell a dead replica from a promoted one. A node *vouches* for its group while
//! it has no replica flag, or while a replica acknowledges its writes. If none has done so for two
//! thirds of the failover margin, all of them may have been replaced, and their votes stop.
//!
//! See `docs/design/protocol/recovery.md`, "Stopping old primaries".

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redlock_types::text::format_duration;

use super::identity::replaced_server::NodeKind;
use super::node::NodeMembership;
use super::phase::Phase;
use super::replicas::{ReplicaFlagAction, ReplicaState};
use super::{MembershipView, SafetyCheck, VoteStatus};
use crate::quorum::NodeIndex;

/// A replica acknowledges once per second, so a shorter timeout would stop a healthy server.
const MIN_REPLICA_TIMEOUT: Duration = Duration::from_secs(6);

/// The longest interval between the probes of a node whose votes need evidence.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between probes while the votes wait for a replica's acknowledgement.
const WAITING_PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Returns how long a group keeps voting after every node has lost its replicas.
///
/// The remaining third of the margin covers the delays of the network and the drift of the clocks.
pub fn replica_timeout(failover_margin: Duration) -> Duration {
    (failover_margin * 2 / 3).max(MIN_REPLICA_TIMEOUT)
}

/// A node whose replica has stopped following it, and may have been promoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostReplica {
    /// The node's name.
    pub node: Arc<str>,
    /// The name of the node's group. Empty for the default group.
    pub group: Arc<str>,
    /// The group's [`replica_timeout`].
    pub timeout: Duration,
}

impl LostReplica {
    /// Describes the problem and its effect.
    pub fn problem(&self) -> String {
        format!(
            "the server has lost its replica, which may have been promoted. Locking stops {} after \
             that is true of every reachable node",
            format_duration(self.timeout)
        )
    }

    /// Describes the remedies.
    pub fn remedy(&self) -> String {
        let Self { node, group, .. } = self;
        let flag = if group.is_empty() { String::new() } else { format!("--group {group} ") };
        format!(
            "Start a replica. If none was promoted and none will return, run `redlockd nodes \
             confirm-stopped {flag}{node}`"
        )
    }
}

impl fmt::Display for LostReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.problem(), self.remedy())
    }
}

/// The part of a node's next probe that concerns its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaProbe {
    /// The update of the flag to send.
    pub action: ReplicaFlagAction,
    /// The longest time until the following probe.
    pub max_pause: Duration,
}

impl MembershipView {
    pub(super) fn on_replicas(&mut self, node: NodeIndex, state: &ReplicaState, sent: Duration) {
        let has_changed = self.nodes[node].replicas_mut().on_probe(state, sent);
        // The next probe stores the flag, or reports the loss.
        self.needs_broadcast |= has_changed && self.watches_replicas(node);
        self.review_need_for_evidence(node);
    }

    /// Records the node's replica flag, which is empty if it has none. `sent` is the time of the
    /// request.
    pub fn on_replica_flag(&mut self, node: NodeIndex, text: &str, sent: Duration) {
        let run_id = self.nodes[node].process().run_id.clone();
        self.nodes[node].replicas_mut().on_flag(text, &run_id, sent);
        self.review_need_for_evidence(node);
    }

    fn review_need_for_evidence(&mut self, node: NodeIndex) {
        self.collect_evidence();
        let is_watched = self.watches_replicas(node);
        let replicas = self.nodes[node].replicas_mut();
        replicas.needs_evidence = is_watched && !replicas.is_standalone();
    }

    /// Returns whether the rule applies to `node`. Sentinel names the primary of its nodes instead.
    fn watches_replicas(&self, node: NodeIndex) -> bool {
        if mutant!("old-primaries-keep-voting") {
            return false;
        }
        self.enforces(SafetyCheck::UnfencedPrimary)
            && self.relies_on_wait()
            && self.nodes[node].kind != NodeKind::Sentinel
    }

    /// Returns what the node's next probe must include, or `None` if its votes need no evidence.
    pub fn replica_probe(&self, node: NodeIndex) -> Option<ReplicaProbe> {
        let replicas = &self.nodes[node].connection().replicas;
        let is_waiting = replicas.has_replica() && self.may_be_old_primary(node);
        let max_pause = if is_waiting { WAITING_PROBE_INTERVAL } else { PROBE_INTERVAL };
        replicas.needs_evidence.then(|| ReplicaProbe { action: replicas.due_action(), max_pause })
    }

    /// Raises `vouched_at` to the latest evidence of any node.
    pub(super) fn collect_evidence(&mut self) {
        self.vouched_at = self.vouched_at.max(self.nodes.iter().filter_map(vouched_at).max());
    }

    /// Returns whether the node's last reply is no vote, because every node may have been replaced.
    pub fn may_be_old_primary(&self, node: NodeIndex) -> bool {
        let known = &self.nodes[node];
        let is_outdated = |at| known.last_reply_at() > at + replica_timeout(self.failover_margin);
        known.connection().replicas.needs_evidence && self.vouched_at.is_none_or(is_outdated)
    }

    /// Returns the status of a node that [may be an old primary](Self::may_be_old_primary).
    pub(super) fn old_primary_status(&self, node: NodeIndex) -> VoteStatus {
        match self.lost_replica(node) {
            Some(loss) => VoteStatus::LostReplica(Arc::new(loss)),
            // The first acknowledgement takes about a second.
            None => VoteStatus::Unverified,
        }
    }

    /// Returns a description if the node has lost its replica, even if it still votes.
    pub fn lost_replica(&self, node: NodeIndex) -> Option<LostReplica> {
        let known = &self.nodes[node];
        let replicas = &known.connection().replicas;
        let timeout = replica_timeout(self.failover_margin);
        let is_lost = replicas.has_lost_replica(known.last_reply_at().saturating_sub(timeout));

        (replicas.needs_evidence && is_lost).then(|| LostReplica {
            node: self.cluster.nodes[node].clone(),
            group: self.cluster.group.name.clone(),
            timeout,
        })
    }
}

/// Returns the latest time at which the node has shown that it was not replaced.
///
/// Only a member of the group counts. Its record then shows whether the other nodes were replaced.
fn vouched_at(node: &NodeMembership) -> Option<Duration> {
    let connection = node.connection();
    if !matches!(connection.phase, Phase::Voting | Phase::Recovering(_) | Phase::Reconfiguring) {
        return None;
    }

    match connection.replicas.needs_evidence {
        true => connection.replicas.not_replaced_at(),
        false => Some(node.last_request_at()),
    }
}
