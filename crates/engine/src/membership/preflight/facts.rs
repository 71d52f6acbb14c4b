//! The facts that the rules read: the configuration, each server's replies and the stored settings.

use std::sync::Arc;
use std::time::Duration;

use super::check::Check;
use super::finding::Rating;
use crate::membership::{AnonymousServerConflict, ReplicationInfo, ServerState};
use crate::nodes::membership_record::ANONYMOUS;
use crate::nodes::node_identity::DataLossPolicy;

/// Everything that the preflight checks know about one node group.
#[derive(Clone, Debug)]
pub struct GroupFacts {
    /// The lock nodes in configuration order, followed by the counter server.
    pub servers: Vec<ServerFacts>,
    /// This proxy's configuration.
    pub config: ConfigFacts,
    /// The settings and the history that the nodes store.
    pub stored: StoredFacts,
}

impl GroupFacts {
    /// Returns the lock nodes, in configuration order.
    pub fn nodes(&self) -> impl Iterator<Item = &ServerFacts> {
        self.servers.iter().filter(|server| server.votes)
    }

    /// Returns the counter server, if one is configured.
    pub fn counter(&self) -> Option<&ServerFacts> {
        self.servers.iter().find(|server| !server.votes)
    }

    /// Returns the lock node at `address`. The counter server can have the address of a node.
    pub(super) fn node_at(&self, address: &str) -> Option<&ServerFacts> {
        self.nodes().find(|node| *node.address == *address)
    }

    /// Returns whether the node list in effect has one node.
    pub(super) fn is_single(&self) -> bool {
        self.stored.listed_nodes == 1
    }

    /// Returns whether `resume` is in effect, and the configuration or an operator has chosen it.
    fn has_chosen_resume(&self) -> bool {
        self.stored.policy == DataLossPolicy::Resume && !self.stored.has_policy_conflict
    }

    /// Returns whether a lock that Redis loses unnoticed would violate the data loss policy.
    ///
    /// A proxy that is configured with `resume` must start, because it stores that policy.
    pub(super) fn forbids_lost_locks(&self) -> bool {
        self.config.policy == DataLossPolicy::Wait && !self.has_chosen_resume()
    }

    /// Returns whether `node` is a hosted or compatible service that is the only server under
    /// `resume`. Its user has accepted lost locks, and may be unable to change its settings.
    pub(super) fn accepts_lost_locks(&self, node: &ServerFacts) -> bool {
        let is_service = node.tested().is_some_and(|(server, tests)| {
            server.append_only.is_none()
                || tests.replication.replid.is_empty()
                || *server.run_id == *ANONYMOUS
        });
        is_service && self.is_single() && self.has_chosen_resume() && self.counter().is_none()
    }
}

/// The part of a proxy's configuration that the rules read.
#[derive(Clone, Debug, Default)]
pub struct ConfigFacts {
    /// The name of the group. Empty for the default group.
    pub group: Arc<str>,
    /// The value of `nodes.timeout`.
    pub timeout: Duration,
    /// The value of `nodes.failover_margin`.
    pub failover_margin: Duration,
    /// The value of `nodes.key_prefix`.
    pub key_prefix: Arc<str>,
    /// The value of `nodes.on_data_loss`.
    pub policy: DataLossPolicy,
    /// The value of `allow_unsafe`.
    pub allow_unsafe: Vec<String>,
}

impl ConfigFacts {
    /// Returns whether `allow_unsafe` has the name of `check`.
    pub fn allows(&self, check: Check) -> bool {
        self.allow_unsafe.iter().any(|name| name == check.name())
    }

    /// Returns the rating of an unsafe finding that prevents a start unless it is allowed.
    pub(super) fn rate_unsafe(&self, check: Check) -> Rating {
        if self.allows(check) { Rating::Allowed } else { Rating::Refused }
    }

    /// Returns `group NAME`, or an empty text for the default group.
    pub fn group_label(&self) -> String {
        if self.group.is_empty() { String::new() } else { format!("group {}", self.group) }
    }
}

/// The conclusions that a starting proxy would draw from all identities and membership records.
#[derive(Clone, Debug, Default)]
pub struct StoredFacts {
    /// The length of the node list in effect.
    pub listed_nodes: usize,
    /// The data loss policy in effect.
    pub policy: DataLossPolicy,
    /// Whether `resume` is in effect, although neither the configuration nor an operator chose it.
    pub has_policy_conflict: bool,
    /// Whether a node shows that the group is not new.
    pub shows_earlier_use: bool,
    /// The key prefixes that proxies have registered.
    pub key_prefixes: Vec<Arc<str>>,
    /// The names that the servers store, if they are one cluster under other names than configured.
    pub other_names: Option<Vec<Arc<str>>>,
    /// The reason why the counter server must not be used, if running proxies use another one.
    pub counter_conflict: Option<String>,
    /// A description and a remedy for each setting in effect that differs from the configured one.
    /// The node list comes first.
    pub differences: Vec<(String, String)>,
    /// Whether the node list differs from the configured one, and no operator has set it.
    pub has_other_unpinned_list: bool,
}

/// Everything that the preflight checks know about one configured server.
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// The server's `host:port` or Unix socket path, or the name of its hash slot or service.
    pub address: Arc<str>,
    /// `true` for a lock node, `false` for the counter server, which issues fencing tokens.
    pub votes: bool,
    /// Whether the URL selects TLS.
    pub uses_tls: bool,
    /// Whether the URL turns certificate verification off.
    pub skips_verification: bool,
    /// Whether the URL leads to the server through Redis Cluster or Sentinel.
    pub is_discovered: bool,
    /// The current primary of a discovered server. `None` for a standalone or unreachable server.
    pub placement: Option<Placement>,
    /// A description of each listed Sentinel that names no primary, although a majority does.
    pub failed_sentinels: Vec<String>,
    /// The server's properties, or the reason why it could not be queried.
    pub server: Result<ServerProperties, Failure>,
    /// The server's place in the group. The counter server has the default.
    pub node: NodeFacts,
}

impl ServerFacts {
    /// Returns the server's properties, or `None` if it could not be queried.
    pub fn properties(&self) -> Option<&ServerProperties> {
        self.server.as_ref().ok()
    }

    /// Returns the server's properties and test results, or `None` if no test call succeeded.
    pub(super) fn tested(&self) -> Option<(&ServerProperties, &TestResults)> {
        let server = self.properties()?;
        Some((server, server.tests.as_ref()?))
    }

    pub(super) fn tests(&self) -> Option<&TestResults> {
        self.properties()?.tests.as_ref()
    }

    /// Returns the status of the membership record, or `None` if the server could not be queried.
    pub fn membership(&self) -> Option<&MembershipStatus> {
        self.server.is_ok().then_some(&self.node.membership)
    }

    /// Returns whether the server responds, and its record is compatible with the configuration.
    pub fn is_member(&self) -> bool {
        self.membership() == Some(&MembershipStatus::Member)
    }

    /// Returns whether the server's hash slot has no vote, because another one has its primary.
    pub fn shares_primary(&self) -> bool {
        self.placement.as_ref().is_some_and(|it| it.problem == Some(SlotProblem::SharedPrimary))
    }
}

/// A lock node's place in its group, according to the identities and membership records.
#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    /// The node's configured name.
    pub name: Arc<str>,
    /// The node's status according to its membership record.
    pub membership: MembershipStatus,
    /// Whether a node list is stored, and lacks this node's address.
    pub is_unlisted: bool,
    /// Whether the server's identity is that of another node or cluster.
    pub is_wrong_server: bool,
    /// The reason why the server must not vote while another one may be in use as this node.
    pub blocked: Option<String>,
    /// The reason why the server must not vote, if it is anonymous.
    pub anonymous: Option<AnonymousServerConflict>,
}

/// The status of a node's membership record in a preflight check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum MembershipStatus {
    /// The node has no membership record.
    #[default]
    None,
    /// The node is a cluster member, and its membership record is compatible with this proxy's
    /// configuration.
    Member,
    /// The node cannot vote yet. Contains the reason and the approximate remaining time.
    Joining(String),
    /// The node's membership record conflicts with this proxy's configuration, for example in its
    /// list of nodes. Contains the reason.
    Foreign(String),
}

/// The properties and settings that a Redis server reports.
#[derive(Clone, Debug, Default)]
pub struct ServerProperties {
    /// The `run_id` that identifies the server process.
    pub run_id: Arc<str>,
    /// The product and version, such as `redis 7.0.15`.
    pub version: Arc<str>,
    /// The replication role: `master` or `slave`.
    pub role: Arc<str>,
    /// Whether Redis Cluster is enabled.
    pub cluster: bool,
    /// The `maxmemory-policy` setting. `None` if the server does not report it.
    pub eviction: Option<Arc<str>>,
    /// The `appendonly` setting. `None` if the server refuses `CONFIG GET`.
    pub append_only: Option<Arc<str>>,
    /// The `appendfsync` setting. `None` if the server refuses `CONFIG GET`.
    pub fsync: Option<Arc<str>>,
    /// The `save` setting, which is empty without snapshots. `None` if it is unknown.
    pub save: Option<Arc<str>>,
    /// The `stop-writes-on-bgsave-error` setting. `None` if it is unknown.
    pub stop_writes_on_bgsave_error: Option<Arc<str>>,
    /// Whether the server is a lock node with replicas.
    pub has_replicas: bool,
    /// How far the server's wall clock is ahead of the proxy's, in microseconds.
    pub clock_offset_us: i64,
    /// The measured round-trip time of one request.
    pub round_trip: Duration,
    /// One error message for each required operation that the server refused.
    pub refused: Vec<String>,
    /// The results of the test calls. `None` if none succeeded.
    pub tests: Option<TestResults>,
}

impl ServerProperties {
    /// Returns whether the server is a primary outside Redis Cluster.
    ///
    /// A proxy never uses a replica or a Redis Cluster member, even if `--allow-unsafe` names that
    /// finding.
    pub(super) fn is_standalone_primary(&self) -> bool {
        &*self.role == "master" && !self.cluster
    }
}

/// The state and the behaviour that a server has shown in the test calls.
#[derive(Clone, Debug, Default)]
pub struct TestResults {
    /// The server's replication ID and replica state.
    pub replication: ReplicationInfo,
    /// The server's eviction settings and replicas.
    pub state: ServerState,
    /// The text of a lock node's replica flag. Empty if it has none.
    pub replica_flag: Arc<str>,
    /// Whether this lock node has evicted keys since its first use or its last recovery.
    pub has_new_evictions: bool,
    /// Whether `min-replicas-to-write` is in effect.
    pub requires_replicas: bool,
    /// Whether this lock node grants an exclusive lease on a lock that has a shared holder.
    pub overwrites_shared_locks: bool,
    /// Whether this lock node runs the commands that locks need, but refuses `PERSIST`.
    pub refuses_persist: bool,
    /// The number of other programs' keys that a sample found under the key prefix.
    pub foreign_keys: usize,
}

/// The reason why a server could not be queried.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The description for people.
    pub message: Arc<str>,
    /// The kind of failure.
    pub cause: FailureCause,
    /// The step that failed.
    pub step: FailedStep,
}

/// The reason why a connection to a server has failed.
///
/// If several servers fail, the first of their causes in this order describes the whole attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureCause {
    /// The server has refused the credentials.
    LoginRefused,
    /// The Redis user lacks a permission.
    NoPermission,
    /// The server refuses `INFO`, or its reply lacks a required field.
    UnusableInfo,
    /// The slot or the certificate is wrong. The message has its own remedy.
    Explained,
    /// The lookup of the server's hostname has no answer.
    DnsTimeout,
    /// The server has not responded.
    Timeout,
    /// Any other cause, such as a refused or reset connection.
    Other,
}

/// The step of a failed connection, as far as it changes the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedStep {
    /// The search for a primary on which a majority of the Sentinels agrees.
    SentinelMajority {
        /// The sentence that states which addresses a Sentinel URL must list.
        url_advice: &'static str,
    },
    /// The connection to a primary that Redis Cluster or the Sentinels have announced.
    AnnouncedPrimary,
    /// Any other step.
    Other,
}

/// A server's current primary, as found through Redis Cluster or Sentinel.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// The primary's `host:port`.
    pub primary: Arc<str>,
    /// Whether the server is a hash slot, as opposed to a Sentinel service.
    pub is_slot: bool,
    /// The problem that excludes the hash slot from the quorum, if there is one.
    pub problem: Option<SlotProblem>,
    /// The highest hash slot of each primary in the Redis Cluster.
    pub one_slot_per_primary: Vec<u16>,
    /// Whether `cluster-require-full-coverage` is known to be set.
    pub requires_full_coverage: bool,
    /// The value of `cluster-node-timeout`, or `None` if the server does not report it.
    pub node_timeout: Option<Duration>,
    /// The number of keys that `SCAN` must visit to list one hash slot.
    pub keys_per_scan: u64,
    /// The number of Sentinels that monitor the service but are missing from the URL.
    pub unlisted_sentinels: usize,
}

/// The reason why a hash slot cannot be used as a lock node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotProblem {
    /// The slot's keys are being moved to another server.
    Migrating,
    /// The server refuses commands with `CLUSTERDOWN`.
    ClusterDown,
    /// Another configured hash slot is on the same server, and each server has only one vote.
    SharedPrimary,
    /// The server does not run in cluster mode.
    NotACluster,
    /// The server lacks sharded pub/sub.
    TooOld,
}
