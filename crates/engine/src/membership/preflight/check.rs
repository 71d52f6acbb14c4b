//! Lists the preflight checks, with the names that reports and `allow_unsafe` use.

/// The names of the unsafe findings that stop a proxy from starting.
pub const UNSAFE_FINDINGS: [&str; 10] = [
    Check::SameServer.name(),
    Check::SameShard.name(),
    Check::Replica.name(),
    Check::ClusterMode.name(),
    EVICTION,
    Check::OldVersion.name(),
    Check::Foreign.name(),
    PLAINTEXT_TOKENS,
    UNFENCED_PRIMARY,
    REPLICATION_ID,
];

/// The name of the check that fails if a server can evict locks.
pub const EVICTION: &str = "eviction";

/// The name of the check that fails if nothing stops the only node's old primary after a failover.
pub const UNFENCED_PRIMARY: &str = "unfenced-primary";

/// The name of the check that fails if a server hides its failovers.
pub const REPLICATION_ID: &str = "replication-id";

/// The name of the check that fails if clients' access tokens would cross the network unencrypted.
pub const PLAINTEXT_TOKENS: &str = "plaintext-tokens";

/// A preflight check, named after the problem that it finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// A server cannot be queried.
    Unreachable,
    /// No majority of a node's Sentinels names one primary.
    SentinelMajority,
    /// A URL turns certificate verification off.
    UnverifiedTls,

    /// Two hash slots are on one primary.
    SameShard,
    /// A hash slot is moving to another server.
    Migrating,
    /// A Redis Cluster refuses commands.
    ClusterDown,
    /// A cluster URL leads to a standalone server.
    NotACluster,
    /// A Redis Cluster lacks sharded pub/sub.
    OldCluster,
    /// The loss of any shard stops a Redis Cluster.
    FullCoverage,
    /// The failover margin is too short for `cluster-node-timeout`.
    NodeTimeout,
    /// A scan for locks must visit many other keys.
    ScanCost,
    /// A URL lacks some of the Sentinels.
    UnlistedSentinels,
    /// One of the listed Sentinels names no primary.
    FailedSentinel,

    /// A server is not a primary.
    Replica,
    /// A URL for a standalone server leads to a member of a Redis Cluster.
    ClusterMode,
    /// A server's clock differs from the proxy's.
    ClockOffset,
    /// A round trip takes more than half of the node timeout.
    RoundTrip,
    /// A node grants an exclusive lease on a lock that has a shared holder.
    OverwrittenSharedLock,
    /// Other programs have keys under the key prefix.
    ForeignKeys,
    /// A failed snapshot would stop all grants.
    Snapshots,

    /// A server is too old for a required command.
    OldVersion,
    /// A server refuses the proxy's writes.
    Writes,
    /// A required command is denied or renamed.
    Permission,
    /// A server lacks a required feature.
    Capability,
    /// A node refuses `PERSIST`.
    Persist,

    /// A node does not report its eviction policy.
    UnknownEvictionPolicy,
    /// A node can evict locks.
    Eviction,
    /// A node has evicted keys, so a change to `wait` starts its recovery.
    EvictedKeys,

    /// One of several standalone nodes has replicas.
    Replicas,
    /// A server can fail over unnoticed.
    ReplicationId,
    /// Nothing stops the only node's old primary after a failover.
    UnfencedPrimary,
    /// A node's replica may have been promoted.
    LostReplica,

    /// Two URLs lead to one server process.
    SameServer,
    /// The number of nodes is even.
    Even,
    /// One machine runs a quorum of the nodes.
    OneMachine,

    /// A node cannot vote until it has recovered.
    Quarantined,
    /// A node's identity or membership record conflicts with the configuration.
    Foreign,
    /// Some nodes have no membership record, although others have one.
    NoMarker,
    /// Another server is in use as a node.
    ServerInUse,
    /// A server without a `run_id` cannot vote with these settings.
    Anonymous,
    /// Running proxies use another counter server.
    CounterInUse,
    /// One proxy's empty key prefix prevents resyncs.
    EmptyPrefix,
    /// A setting in effect differs from the configured one.
    StoredSetting,

    /// The server works only with other flags. `redlockd check` finds them by further inspections.
    Flags,
}

impl Check {
    /// Returns the stable name in reports and in `allow_unsafe`. Related checks share a name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Anonymous => "anonymous",
            Self::Capability => "capability",
            Self::ClockOffset => "clock-offset",
            Self::ClusterDown => "cluster-down",
            Self::ClusterMode | Self::NotACluster => "cluster-mode",
            Self::CounterInUse => "counter-in-use",
            Self::EmptyPrefix => "empty-prefix",
            Self::Even => "even",
            Self::EvictedKeys => "evicted-keys",
            Self::Eviction => EVICTION,
            Self::Flags => "flags",
            Self::Foreign => "foreign",
            Self::ForeignKeys => "foreign-keys",
            Self::FullCoverage => "full-coverage",
            Self::LostReplica => "lost-replica",
            Self::Migrating => "migrating",
            Self::NoMarker => "no-marker",
            Self::NodeTimeout => "node-timeout",
            Self::OneMachine => "one-machine",
            Self::Permission | Self::Persist => "permission",
            Self::Quarantined => "quarantined",
            Self::Replica => "replica",
            Self::Replicas => "replicas",
            Self::ReplicationId => REPLICATION_ID,
            Self::RoundTrip => "round-trip",
            Self::SameServer => "same-server",
            Self::SameShard => "same-shard",
            Self::ScanCost => "scan-cost",
            Self::SentinelMajority | Self::UnlistedSentinels | Self::FailedSentinel => "sentinels",
            Self::ServerInUse => "server-in-use",
            Self::StoredSetting | Self::UnknownEvictionPolicy => "settings",
            Self::Snapshots => "snapshots",
            Self::UnfencedPrimary => UNFENCED_PRIMARY,
            Self::Unreachable => "unreachable",
            Self::UnverifiedTls => "unverified-tls",
            Self::OldVersion | Self::OldCluster | Self::OverwrittenSharedLock => "version",
            Self::Writes => "writes",
        }
    }

    /// Returns whether the problem can keep a reachable server from voting after a bootstrap.
    pub fn can_delay_bootstrap(self) -> bool {
        matches!(
            self,
            Self::Permission
                | Self::Persist
                | Self::Writes
                | Self::Capability
                | Self::Foreign
                | Self::StoredSetting
                | Self::UnknownEvictionPolicy
        )
    }

    /// Describes the consequence of ignoring this check with `--allow-unsafe`.
    ///
    /// Returns `None` if the proxy might then be unable to grant locks. `has_spare_servers` is
    /// whether locks can be granted without the unusable servers, such as replicas and duplicates.
    pub fn override_effect(self, has_spare_servers: bool) -> Option<&'static str> {
        match self {
            Self::Eviction => Some("a lock that Redis evicts can be granted to a second client"),
            Self::UnfencedPrimary | Self::ReplicationId => {
                Some("a failover can give a lock two holders")
            }
            Self::Replica | Self::ClusterMode | Self::NotACluster if has_spare_servers => {
                Some("the proxy runs without the servers that failed this check")
            }
            Self::SameServer if has_spare_servers => {
                Some("a server that is listed twice votes only once in each group")
            }
            _ => None,
        }
    }
}
