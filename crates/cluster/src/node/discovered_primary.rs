//! Describes the server that currently backs a node without a fixed address.
//!
//! Such a node is either one hash slot of a Redis Cluster (a slot node) or the primary of a Redis
//! Sentinel service (a Sentinel node).

use std::sync::Arc;
use std::time::Duration;

/// The Redis Cluster or Sentinel primary that currently backs a node, as found when connecting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiscoveredPrimary {
    /// The server's `host:port`.
    pub primary: Arc<str>,
    /// The reason why the node cannot vote on that server, if there is one.
    pub problem: Option<HashSlotProblem>,
    /// The highest hash slot of each primary in the Redis Cluster.
    pub one_slot_per_primary: Vec<u16>,
    /// Whether `cluster-require-full-coverage` is known to be set.
    pub requires_full_coverage: bool,
    /// The value of `cluster-node-timeout`, or `None` if the server does not report it.
    pub node_timeout: Option<Duration>,
    /// The number of keys that `SCAN` must visit to scan one hash slot, which is all keys on the
    /// server. Zero if the server can restrict a scan to one slot.
    pub keys_per_scan: u64,
    /// The number of Sentinels that monitor the service but are missing from the configured URL.
    pub unlisted_sentinels: usize,
}

impl DiscoveredPrimary {
    /// The start of the error message for a node whose Sentinels do not agree on a primary.
    pub const NO_SENTINEL_MAJORITY: &str = "no majority of the Sentinels names one primary";

    pub(super) fn on(primary: &impl ToString) -> Self {
        Self { primary: primary.to_string().into(), ..Self::default() }
    }
}

/// The reason why a Redis Cluster hash slot cannot act as a voting node on the server that owns the
/// slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HashSlotProblem {
    /// The slot's keys are being moved to another server.
    #[error("the slot is migrating to another server")]
    Migrating,
    /// The server refuses commands with `CLUSTERDOWN`.
    #[error("the Redis Cluster is down and refuses commands")]
    ClusterDown,
    /// The server also owns a hash slot that acts as another node, and a server must not vote
    /// twice.
    #[error("the slot has the same primary as slot {voting_slot}, and a server votes only once")]
    SharedPrimary {
        /// The hash slot of the node that casts this server's vote.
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
    pub(super) fn is_temporary(self) -> bool {
        matches!(self, Self::Migrating | Self::ClusterDown)
    }
}
