//! Describes where a node without a fixed address currently runs.

use std::sync::Arc;
use std::time::Duration;

/// The server of a slot node or a Sentinel node, as the probe of a new connection found it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// The server's `host:port`.
    pub primary: Arc<str>,
    /// The reason why the node cannot vote on that server, if there is one.
    pub problem: Option<PlacementProblem>,
    /// The highest slot of each primary of the cluster.
    pub one_slot_per_primary: Vec<u16>,
    /// Whether `cluster-require-full-coverage` is known to be set.
    pub requires_full_coverage: bool,
    /// The value of `cluster-node-timeout`, or `None` if the server does not report it.
    pub node_timeout: Option<Duration>,
    /// The number of keys that a scan of the slot visits, or zero if it visits only the slot's own.
    pub keys_per_scan: u64,
    /// The number of Sentinels that monitor the service beyond those that the URL lists.
    pub unlisted_sentinels: usize,
}

impl Placement {
    /// The start of the error of a Sentinel node that has no placement.
    pub const NO_SENTINEL_MAJORITY: &str = "no majority of the Sentinels names one primary";

    pub(super) fn on(primary: &impl ToString) -> Self {
        Self { primary: primary.to_string().into(), ..Self::default() }
    }
}

/// The reason why a slot node cannot vote on the server that owns its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlacementProblem {
    /// The slot's keys are being moved to another server.
    #[error("the slot is migrating to another server")]
    Migrating,
    /// The server refuses commands with `CLUSTERDOWN`.
    #[error("the Redis Cluster is down and refuses commands")]
    ClusterDown,
    /// The server also owns the slot of another node.
    #[error("the slot has the same primary as slot {voting_slot}, and a server votes only once")]
    SharedPrimary {
        /// The slot that votes for this server.
        voting_slot: u16,
    },
    /// The URL is a cluster URL, but the server does not run in cluster mode.
    #[error("the server does not run in cluster mode")]
    NotACluster,
    /// The server lacks sharded pub/sub.
    #[error("the Redis Cluster is older than Redis 7.0")]
    TooOld,
}

impl PlacementProblem {
    /// Returns whether the problem usually ends without an operator's help.
    pub(super) fn is_temporary(self) -> bool {
        matches!(self, Self::Migrating | Self::ClusterDown)
    }
}
