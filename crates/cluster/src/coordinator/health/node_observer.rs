//! Turns the events of a node's connection into metrics and log messages.

use std::time::Duration;

use redlockd_engine::membership::{LostReplica, RecoveryReason, VoteStatus};
use redlockd_redis::metrics::NodeMetrics;
use redlockd_redis::node::ServerInfo;
use redlockd_redis::node::link::LinkObserver;
use redlockd_redis::node::link::operation_queue::Reachability;
use tracing::{error, info, warn};

use super::server_condition::explain_refusal;

/// An observer of a node's connection that logs state changes and updates the node's metrics.
pub struct NodeObserver {
    metrics: NodeMetrics,
}

impl NodeObserver {
    /// Creates an observer for the node that `metrics` belongs to.
    pub fn new(metrics: NodeMetrics) -> Self {
        Self { metrics }
    }
}

/// Returns the `reason` label of `redlock_node_quarantined`, or `None` if its record and its clock
/// allow the node to vote.
pub(in crate::coordinator) fn no_vote_reason(status: &VoteStatus) -> Option<&'static str> {
    match status {
        VoteStatus::Voting | VoteStatus::Unsafe(_) | VoteStatus::LostReplica(_) => None,
        VoteStatus::New { .. } => Some(RecoveryReason::Missing.as_str()),
        VoteStatus::Quarantined { reason, .. } | VoteStatus::Recovering { reason, .. } => {
            Some(reason.as_str())
        }
        VoteStatus::Superseded => Some("out_named"),
        VoteStatus::ClockSuspect => Some("suspect"),
        VoteStatus::Unverified
        | VoteStatus::RaisingMaxTtl
        | VoteStatus::ChangingNodeList
        | VoteStatus::OtherGroup => Some("joining"),
        VoteStatus::Standby(_) | VoteStatus::Unfit(_) => Some("foreign"),
    }
}

fn report_lossless_failover(metrics: &NodeMetrics) {
    metrics.lossless_failover();
    info!(node = metrics.address(), "the failover has lost no data, so the node keeps its vote");
}

fn report_resumption(metrics: &NodeMetrics) {
    metrics.resumed();
    warn!(
        node = metrics.address(),
        "node resumed without a quarantine, because nodes.on_data_loss is `resume` or an operator \
         ran `redlockd nodes end-quarantine`; any lock that it has lost can be granted again"
    );
}

impl LinkObserver for NodeObserver {
    fn on_call(&self, operations: usize, took: Duration) {
        self.metrics.call(operations, took);
    }

    fn on_error(&self, kind: &'static str) {
        self.metrics.error(kind);
    }

    fn on_probe(&self, probe: &ServerInfo, took: Duration, restarted: bool) {
        self.metrics.connected(took, restarted);

        let node = self.metrics.address();
        let version = &*probe.version;
        let run_id = &*probe.run_id;
        if restarted {
            warn!(
                node,
                version,
                run_id,
                "reconnected to a different Redis process; the server restarted or was replaced"
            );
        } else {
            info!(node, version, run_id, "connected to the Redis server");
        }
    }

    fn on_vote_status(&self, status: &VoteStatus) {
        let node = self.metrics.address();
        self.metrics.no_vote(no_vote_reason(status));

        match status {
            VoteStatus::Voting => info!(node, "node can vote"),
            VoteStatus::Unverified
            | VoteStatus::RaisingMaxTtl
            | VoteStatus::ChangingNodeList
            | VoteStatus::OtherGroup
            | VoteStatus::Recovering { .. }
            | VoteStatus::New { .. } => {
                info!(node, %status, "node cannot vote yet");
            }
            VoteStatus::Quarantined { .. } | VoteStatus::ClockSuspect | VoteStatus::Superseded => {
                warn!(node, status = %status.describe(node), "node cannot vote")
            }
            VoteStatus::Standby(_) => info!(node, %status, "node cannot vote yet"),
            VoteStatus::Unfit(_) | VoteStatus::LostReplica(_) => {
                error!(node, %status, "node cannot vote")
            }
            VoteStatus::Unsafe(_) => error!(node, %status, "node only renews and releases leases"),
        }
    }

    fn on_vote_lost(&self) {
        self.metrics.vote_lost();
    }

    fn on_holds_restored(&self, holds: u64) {
        self.metrics.holds_restored(holds);
    }

    fn on_lossless_failover(&self) {
        report_lossless_failover(&self.metrics);
    }

    fn on_resumed(&self) {
        report_resumption(&self.metrics);
    }

    fn on_resumed_after_use(&self) {
        self.metrics.resumed_after_use();
    }

    fn on_evictions(&self, keys: u64) {
        self.metrics.evicted(keys);
    }

    fn on_write_refusal(&self, error: Option<&str>) {
        let node = self.metrics.address();
        match error.map(explain_refusal) {
            Some(why) => warn!(node, %why, "server rejects writes, so it cannot grant new locks"),
            None => info!(node, "server accepts writes again"),
        }
    }

    fn on_lost_replica(&self, loss: Option<&LostReplica>) {
        let node = self.metrics.address();
        match loss {
            Some(why) => warn!(node, %why, "server has lost its replica"),
            None => info!(node, "server is no longer known to lack its replica"),
        }
    }

    fn on_reach(&self, reach: &Reachability) {
        let node = self.metrics.address();
        match reach {
            Reachability::Up => info!(node, "node is reachable"),
            Reachability::Silent => warn!(
                node,
                "request timed out; the node is treated as unresponsive until it replies. If it is \
                 only slow, raise nodes.timeout, or fencing.timeout for a counter server"
            ),
            Reachability::Down(why) => warn!(node, %why, "node is down"),
            Reachability::Unfit(why) => {
                error!(node, %why, "node is connected but unfit to store locks")
            }
            Reachability::Suspended => {
                warn!(node, "requests to the node are suspended after several consecutive timeouts")
            }
        }
    }
}

/// An observer that only updates request metrics, used for a node's additional connections.
///
/// The first connection's [`NodeObserver`] reports state changes, so they are logged once.
pub struct RequestMetricsObserver(pub NodeMetrics);

impl LinkObserver for RequestMetricsObserver {
    fn on_call(&self, operations: usize, took: Duration) {
        self.0.call(operations, took);
    }

    fn on_error(&self, kind: &'static str) {
        self.0.error(kind);
    }

    fn on_vote_lost(&self) {
        self.0.vote_lost();
    }

    fn on_holds_restored(&self, holds: u64) {
        self.0.holds_restored(holds);
    }

    fn on_lossless_failover(&self) {
        report_lossless_failover(&self.0);
    }

    fn on_resumed(&self) {
        report_resumption(&self.0);
    }
}
