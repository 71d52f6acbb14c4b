//! Communication with one Redis server: a lock node, or the counter server, which only issues
//! fencing tokens.
//!
//! The [`Node`] and [`Connection`] traits abstract the transport, so that the layers above them
//! work with both real and simulated nodes. Each module uses only those below it:
//!
//! | Module | Job |
//! | --- | --- |
//! | [`link`] | Queues operations, sends batches, enforces timeouts, probes and reconnects |
//! | [`membership`] | Shares between the links which nodes may vote |
//! | [`connect`] | Implements the two traits for real servers |
//! | [`pipeline`] | Chooses the commands and round trips for a batch |
//! | [`wire`] | Encodes commands and decodes replies |
//! | [`calls`] | Builds the maintenance operations, and gives their replies types |
//! | [`operation`], [`address`] | Describe what to run, and where |
//!
//! A broken connection is replaced, never resumed. Only releases carry over to the next connection,
//! and no command is resent implicitly.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use redlockd_engine::membership::preflight::FailureCause;
use redlockd_engine::membership::{MembershipProof, ReplicationInfo, ServerState};
use redlockd_engine::nodes::node_identity::EndpointStatus;
use redlockd_engine::voting::reply::Reply;
use tokio::time::Instant;

pub mod address;
pub mod calls;
pub mod connect;
pub mod link;
pub mod membership;
pub(crate) mod operands;
pub mod operation;
pub mod pipeline;
pub mod reserved_keys;
pub mod time_and_random;
pub mod wire;

pub use connect::discovered_primary::{DiscoveredPrimary, HashSlotProblem};
pub use connect::gateway_slot::claimed_slot;
pub use connect::link_error::LinkError;
pub use operands::{Key, NodeTimestamp, ReleaseNotification};
pub use operation::Operation;

/// The number of network round trips to a Redis node that one batch of operations may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchRoundTripLimit {
    /// The batch should finish in a single round trip, because its deadline leaves no time for
    /// more.
    ///
    /// Only commands that had no effect are resent.
    OneRoundTrip,
    /// The batch may use up to three round trips.
    ///
    /// It can therefore try cheap native `SET` commands before falling back to a Lua script. The
    /// second round trip handles what the first could not, and the third sends a script that the
    /// server has not cached.
    RoundTrips,
}

/// A factory for connections to one Redis server.
pub trait Node: Send + Sync + 'static {
    /// Opens a new connection, authenticated and with its database selected.
    fn connect(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, ConnectionError>>;

    /// Returns whether a load balancer may choose the server of each connection. The link then
    /// opens several connections at once if a reconnect hangs.
    fn may_be_load_balanced(&self) -> bool {
        false
    }

    /// Adds to the error of a connection attempt that has just timed out what it was waiting for: a
    /// DNS lookup, or an announced primary.
    fn explain_timeout(&self, timeout: LinkError) -> LinkError {
        timeout
    }

    /// Tries to connect to an earlier connection's [`Connection::endpoint`], without a timeout.
    fn test_endpoint<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, EndpointStatus> {
        Box::pin(connect::tcp_connect::test_endpoint(endpoint))
    }

    /// Probes the node's last server, even if discovery no longer leads to it. Returns `None` after
    /// an error.
    fn probe_last_server(&self) -> BoxFuture<'_, Option<ServerInfo>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns whether every address in the node's URL refuses connections.
    fn refuses_connections(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Opens a connection for pub/sub messages only.
    fn listen(&self) -> BoxFuture<'_, Result<Box<dyn PubSubConnection>, ConnectionError>>;

    /// Opens a pub/sub connection to the server of the command connection that was probed last. It
    /// fails once that connection is dropped.
    fn listen_on_current_server(
        &self,
    ) -> BoxFuture<'_, Result<Box<dyn PubSubConnection>, ConnectionError>> {
        self.listen()
    }
}

/// A command connection to a Redis server. Commands arrive in order or not at all. Dropping the
/// connection closes it.
pub trait Connection: Send + Sync {
    /// Reads the server's identity, role and settings.
    fn probe(&self) -> BoxFuture<'_, Result<ServerInfo, ConnectionError>>;

    /// Runs a batch of operations in order, within the given round-trip limit.
    ///
    /// The call has no timeout. The caller enforces one, and can still use a late reply.
    fn execute<'a>(
        &'a self,
        batch: &'a [&'a Operation],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>>;

    /// Returns the server that this connection found through Redis Cluster or Sentinel, or `None`
    /// if the node has a fixed address.
    fn placement(&self) -> Option<&DiscoveredPrimary> {
        None
    }

    /// Returns the server's resolved address and database, or `None` if the node's configured address
    /// stands for them.
    fn endpoint(&self) -> Option<Arc<str>> {
        None
    }

    /// Returns the planner that probes the server and runs this connection's batches. With `None`,
    /// the link can neither read `INFO` fields nor control the checks for data loss.
    #[inline]
    fn planner(&self) -> Option<&pipeline::PipelinePlanner> {
        None
    }

    /// Returns a field of the `INFO` reply that [`Connection::probe`] read first.
    fn info_field(&self, name: &str) -> Option<&str> {
        self.planner()?.info_field(name)
    }

    /// Returns the input of the safety checks, as of the connection's first probe.
    fn server_state(&self) -> ServerState {
        wire::server_info::parse_server_state(|name| self.info_field(name))
    }

    /// Records that the server has passed all checks, and that the connection is about to be used.
    fn on_accepted(&self) {}

    /// Returns the `INFO` of a slot node's server, or that of its previous server with the given
    /// `run_id`. Returns `None` after an error, and for other kinds of node.
    fn slot_server_info(&self, _previous: Option<Arc<str>>) -> BoxFuture<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns the server's `repl-backlog-ttl` as read by [`Connection::probe`], or `None` if it is
    /// unknown.
    fn backlog_ttl(&self) -> Option<Duration> {
        *self.planner()?.backlog_ttl.lock()
    }

    /// Makes the next call check for a failover and for evicted keys.
    ///
    /// The check runs even if the server has no replica and no eviction policy.
    fn request_data_loss_check(&self) {
        if let Some(planner) = self.planner() {
            planner.request_data_loss_check();
        }
    }

    /// Sets whether later calls only log evictions, instead of invalidating the membership record.
    fn tolerate_evictions(&self, is_tolerated: bool) {
        if let Some(planner) = self.planner() {
            planner.monitor.tolerate_evictions(is_tolerated);
        }
    }

    /// Sets whether the node list in effect has no other node.
    fn set_only_node(&self, is_only_node: bool) {
        if let Some(planner) = self.planner() {
            planner.is_only_node.store(is_only_node, Ordering::Relaxed);
        }
    }

    /// Returns the server's latest `evicted_keys` statistic, or `None` if it has reported none.
    fn evicted_keys(&self) -> Option<u64> {
        self.planner()?.monitor.evicted_keys()
    }

    /// Returns whether the server has stored an eviction baseline, so that scripts mark ended holds.
    fn marks_holds(&self) -> bool {
        self.planner().is_some_and(|planner| planner.monitor.has_eviction_baseline())
    }

    /// Returns whether [`Connection::execute_overlapping`] may be used while other calls are in
    /// flight.
    fn allows_overlap(&self) -> bool {
        false
    }

    /// Runs a batch like [`Connection::execute`], but does not wait for earlier calls to finish.
    ///
    /// Operations of calls that overlap can run in either order.
    fn execute_overlapping<'a>(
        &'a self,
        batch: &'a [&'a Operation],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        self.execute(batch, limit)
    }

    /// Waits until the connection closes, and returns the reason.
    fn closed(&self) -> BoxFuture<'static, Arc<str>>;
}

/// A pub/sub connection to a Redis server. Dropping it closes the connection.
pub trait PubSubConnection: Send + Sync {
    /// Subscribes to `channels`. Once this returns, every message on those channels is delivered
    /// until the subscription or the connection ends.
    ///
    /// Subscribing again serves as a liveness check.
    fn subscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>>;

    /// Unsubscribes from `channels`.
    fn unsubscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>>;

    /// Receives the next message. Cancel safe.
    ///
    /// An error means that messages might have been lost, and the connection must be discarded.
    fn next(&mut self) -> BoxFuture<'_, Result<Arc<str>, ConnectionError>>;
}

/// A Redis pub/sub channel on which nodes publish lock events
/// (`docs/design/protocol/wait-queues.md`, "Wake-ups").
///
/// Lock keys are hashed onto 256 wake channels and 256 watch channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PubSubChannel {
    /// A channel that announces lock releases, so that proxies can wake their waiters.
    Wake(u8),
    /// A channel that announces all lock events, for clients that watch locks.
    Watch(u8),
    /// A channel whose subscriber count shows whether any proxy has clients watching locks.
    ///
    /// It carries no messages. Nodes publish lock events only while it has a subscriber.
    Watchers,
    /// A channel whose subscriber count shows whether any proxy has clients waiting for locks.
    ///
    /// It carries no messages. Nodes announce lock releases only while it has a subscriber.
    Waiters,
}

impl fmt::Display for PubSubChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wake(number) => write!(f, "redlockd:wake:{number}"),
            Self::Watch(number) => write!(f, "redlockd:watch:{number}"),
            Self::Watchers => f.write_str(WATCHERS),
            Self::Waiters => f.write_str(WAITERS),
        }
    }
}

const WATCHERS: &str = "redlockd:watchers";
const WAITERS: &str = "redlockd:waiters";

/// Hashes a lock key to one of 256 pub/sub channels. The result must be identical in all proxy
/// versions and in `events.lua`.
pub fn channel_number(prefix: &str, name: &str) -> u8 {
    prefix
        .bytes()
        .chain(name.bytes())
        .fold(0, |sum: u8, byte| sum.wrapping_mul(31).wrapping_add(byte))
}

/// The replies to one batch of operations, with the node state that was read alongside them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchReplies {
    /// The node's wall-clock time when it was last read during this batch.
    pub time: NodeTimestamp,
    /// The node's wall-clock times from earlier round trips of this batch.
    pub earlier: Vec<NodeTimestamp>,
    /// The cluster membership data stored on the node, as read before this batch changed it. Empty
    /// if the node has none.
    pub record: Arc<str>,
    /// The highest reserved fencing token, as stored on this node. Empty if the node stores none.
    ///
    /// This is the end of the latest token block of the counter server.
    pub block: Arc<str>,
    /// One reply per operation, in batch order.
    pub replies: Vec<Reply>,
}

/// The timestamps of a node's reply, and whether the reply counts as a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyMetadata {
    /// The node's clock when it ran the operation.
    pub time: NodeTimestamp,
    /// The proxy's clock just before the operation was sent.
    pub sent: Instant,
    /// Proof that the reply counts as a vote, or `None` if the node was not allowed to vote.
    pub vote: Option<MembershipProof>,
}

/// A Redis server's identity, role and settings, as read with `INFO` and `CONFIG GET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// The server's `run_id`, which changes on every restart.
    pub run_id: Arc<str>,
    /// The product name and version, such as `redis 7.0.15`.
    pub version: Arc<str>,
    /// The time since the server started.
    pub uptime: Duration,
    /// The replication role, `master` or `slave`.
    pub role: Arc<str>,
    /// Whether the server runs in Redis Cluster mode.
    pub cluster: bool,
    /// Whether the server is still loading its data from disk.
    pub loading: bool,
    /// The server's replication ID and replica state.
    pub replication: ReplicationInfo,
    /// The server's eviction and persistence settings.
    pub settings: ServerSettings,
}

/// A Redis server's eviction and persistence settings. A field is `None` if the server does not
/// report it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerSettings {
    /// The value of the `maxmemory-policy` setting.
    pub eviction: Option<Arc<str>>,
    /// The value of the `appendonly` setting.
    pub append_only: Option<Arc<str>>,
    /// The value of the `appendfsync` setting.
    pub fsync: Option<Arc<str>>,
    /// The value of the `save` setting, which is empty without snapshots.
    pub save: Option<Arc<str>>,
    /// The value of the `stop-writes-on-bgsave-error` setting.
    pub stop_writes_on_bgsave_error: Option<Arc<str>>,
}

impl ServerInfo {
    /// Returns the reason why this server cannot be used as a node, or `None` if it can.
    pub fn unusable_reason(&self) -> Option<String> {
        if &*self.role != "master" {
            return Some(format!(
                "the server is a replica (role {}) and can lose locks in a failover; configure independent \
                 masters as nodes",
                self.role
            ));
        }
        if self.cluster {
            return Some(
                "the server runs in cluster mode; use the whole cluster with a redis+cluster:// URL"
                    .to_owned(),
            );
        }
        if self.loading {
            return Some(
                "the server is still loading its data from disk; retrying until it has finished"
                    .to_owned(),
            );
        }
        None
    }
}

/// An error that fails an entire call to a Redis server, as opposed to a single operation in it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// The server rejected the whole call. The connection is still usable.
    #[error("{0}")]
    Server(Arc<str>),
    /// The connection was closed or could not be opened.
    #[error("{0}")]
    Closed(LinkError),
}

/// The facts about a [`LinkError`] that decisions depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionFailure {
    /// The step that failed.
    pub step: ConnectionStep,
    /// The kind of failure.
    pub cause: FailureCause,
}

impl ConnectionFailure {
    /// Returns whether a server has refused the credentials, in any step.
    pub fn is_login_refused(self) -> bool {
        self.cause == FailureCause::LoginRefused
    }
}

/// The step in which a connection has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionStep {
    /// The login at a configured address.
    Login,
    /// The search for a primary on which a majority of the Sentinels agrees.
    SentinelMajority,
    /// The connection to a primary that Redis Cluster or the Sentinels have announced.
    AnnouncedPrimary,
    /// Any other step, or the use of an open connection.
    Other,
}
