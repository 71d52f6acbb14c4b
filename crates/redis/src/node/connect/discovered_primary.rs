//! Describes the primary that was found for a node through Redis Cluster or Sentinel.
//!
//! Such a node has no fixed address. It is either one hash slot of a Redis Cluster (a slot node) or
//! the primary of a Redis Sentinel service (a Sentinel node).

use std::sync::Arc;
use std::time::Duration;

/// A node's primary server, as found through Redis Cluster or Sentinel when connecting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscoveredPrimary {
    /// The server's `host:port`.
    pub primary: Arc<str>,
    /// Whether the node is a hash slot, as opposed to a Sentinel service.
    pub is_slot: bool,
    /// The `config-epoch` of the Sentinel service, or `None` if no Sentinel reports one.
    pub config_epoch: Option<u64>,
    /// The problem that excludes this node from the quorum, if there is one.
    pub problem: Option<HashSlotProblem>,
    /// The highest hash slot of each primary in the Redis Cluster.
    pub one_slot_per_primary: Vec<u16>,
    /// Whether `cluster-require-full-coverage` is known to be set.
    pub requires_full_coverage: bool,
    /// The value of `cluster-node-timeout`, or `None` if the server does not report it.
    pub node_timeout: Option<Duration>,
    /// The number of keys that `SCAN` must visit to list one hash slot.
    ///
    /// This is the server's total key count, or zero if the server can restrict a scan to one slot.
    pub keys_per_scan: u64,
    /// The number of Sentinels that monitor the service but are missing from the configured URL.
    pub unlisted_sentinels: usize,
}

impl DiscoveredPrimary {
    pub(super) fn on(primary: &impl ToString) -> Self {
        Self { primary: primary.to_string().into(), ..Self::default() }
    }
}

/// The reason why a Redis Cluster hash slot cannot currently be used as a lock node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HashSlotProblem {
    /// The slot's keys are being moved to another server.
    #[error("the slot is migrating to another server")]
    Migrating,
    /// The server refuses commands with `CLUSTERDOWN`.
    #[error("the Redis Cluster is down and refuses commands")]
    ClusterDown,
    /// Another configured hash slot is on the same server, and each server has only one vote.
    #[error(
        "the slot has the same primary as slot {voting_slot}; each server has only one vote, so \
         move this slot and leave slot {voting_slot} in place"
    )]
    SharedPrimary {
        /// The configured hash slot on that server whose vote is counted instead.
        voting_slot: u16,
    },
    /// The URL is a cluster URL, but the server does not run in cluster mode.
    #[error("the server does not run in cluster mode")]
    NotACluster,
    /// The server lacks sharded pub/sub.
    #[error("the Redis Cluster is older than Redis 7.0")]
    TooOld,
}

impl HashSlotProblem {
    /// Returns whether the problem usually ends without an operator's help.
    pub(in crate::node) fn is_temporary(self) -> bool {
        matches!(self, Self::Migrating | Self::ClusterDown)
    }
}
