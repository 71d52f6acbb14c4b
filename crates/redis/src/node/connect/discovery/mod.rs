//! Connects to nodes that have no fixed address: a hash slot of a Redis Cluster, or the primary of
//! a Sentinel service (`docs/design/protocol/topologies.md`, "Rules for both kinds").
//!
//! Discovery only chooses the server of the next connection. A connection never moves: it closes at
//! the first sign that its server is no longer the primary, and the proxy then reconnects. The
//! membership record decides whether the new server may vote.

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::current_server::CurrentServer;
use super::socket::RedisConnection;
use crate::node::address::ServerAddress;
use crate::node::address::topology::{HostPort, Topology};
use crate::node::pipeline::{CommandTransport, PipelinePlanner, SharedDataLossState};
use crate::node::wire::resp::{self, RespReply, RespValue};
use crate::node::{
    BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, DiscoveredPrimary, LinkError,
    Operation, PubSubConnection, ServerInfo,
};

mod cluster_members;
mod dialer;
mod sentinel;
mod slot;
mod subscriber;

pub use crate::node::wire::slot_commands::slot_prefix;
pub use cluster_members::SharedMemberList;
pub(super) use dialer::Dialer;
use dialer::ServerEndpoint;
use sentinel::SentinelNode;
use slot::SlotNode;
use subscriber::Subscriber;

/// The connection factory of one node without a fixed address.
pub(super) struct Discovery {
    /// The credentials and database for the node's servers.
    login: ServerAddress,
    dialer: Arc<Dialer>,
    kind: Arc<NodeKind>,
    current: CurrentServer<ServerEndpoint>,
    /// The primary that the latest connection attempt has found. `None` during its discovery.
    announced: Mutex<Option<HostPort>>,
}

enum NodeKind {
    Slot(Box<SlotNode>),
    Sentinel(SentinelNode),
}

impl Discovery {
    /// Creates the factory, without connecting yet.
    pub(super) fn new(login: &ServerAddress, topology: Topology, dialer: Dialer) -> Self {
        let dialer = Arc::new(dialer);
        let kind = match topology {
            Topology::Slot { slot, slots, seeds } => {
                NodeKind::Slot(Box::new(SlotNode::new(slot, slots, seeds, &dialer.scripts)))
            }
            Topology::Sentinel { service, sentinels, username, password_file } => {
                let login = sentinel::login(login, username, password_file);
                NodeKind::Sentinel(SentinelNode::new(service, sentinels, login, dialer.clone()))
            }
        };
        Self {
            login: login.clone(),
            dialer,
            kind: Arc::new(kind),
            current: CurrentServer::new(),
            announced: Mutex::default(),
        }
    }

    /// Replaces a slot node's own member list. Has no effect once a connection exists.
    pub(super) fn share(&mut self, members: &SharedMemberList) {
        if let Some(NodeKind::Slot(slot)) = Arc::get_mut(&mut self.kind) {
            slot.members.known = members.clone();
        }
    }

    /// Finds the node's current server and opens a command connection to it.
    pub(super) async fn connect(
        &self,
        detection: Arc<SharedDataLossState>,
    ) -> Result<Box<dyn Connection>, LinkError> {
        *self.announced.lock() = None;
        let (server, config_epoch) = match &*self.kind {
            NodeKind::Slot(slot) => (slot.find_primary(&self.dialer, &self.login).await?, None),
            NodeKind::Sentinel(sentinel) => sentinel.find_primary().await?,
        };
        *self.announced.lock() = Some(server.address.clone());

        let mut socket = self
            .dialer
            .open(&server, &self.login)
            .await
            .map_err(|error| error.at_primary(&server.address))?;
        socket.watch_password_file(&self.login);

        Ok(Box::new(DiscoveredConnection {
            socket: socket.with_endpoint(detection),
            kind: self.kind.clone(),
            dialer: self.dialer.clone(),
            login: self.login.clone(),
            config_epoch,
            server,
            placement: OnceLock::new(),
            current: self.current.clone(),
        }))
    }

    /// Returns the primary that the latest connection attempt has found, if it got that far.
    pub(super) fn announced_primary(&self) -> Option<HostPort> {
        self.announced.lock().clone()
    }

    /// Describes each listed Sentinel that names no primary. Empty for a slot node.
    pub(super) async fn failed_sentinels(&self) -> Vec<String> {
        match &*self.kind {
            NodeKind::Slot(_) => Vec::new(),
            NodeKind::Sentinel(sentinel) => sentinel.failed_sentinels().await,
        }
    }

    /// Connects to the node's last primary, without a discovery. Returns `None` after an error.
    pub(super) async fn open_last_primary(&self) -> Option<RedisConnection> {
        self.dialer.open(&self.current.last_address()?, &self.login).await.ok()
    }

    /// Opens a pub/sub connection to the same server as the command connection.
    pub(super) async fn listen(&self) -> Result<Box<dyn PubSubConnection>, ConnectionError> {
        self.current
            .listen(self.dialer.discovery_timeout(), |server| self.open_subscriber(server))
            .await
    }

    /// Opens a pub/sub connection to `server`, and also returns its reply to `INFO server`.
    async fn open_subscriber(
        &self,
        server: ServerEndpoint,
    ) -> Result<(Subscriber, String), ConnectionError> {
        let socket = self.dialer.open(&server, &self.login).await?;
        let replies = socket.exchange(1, |out| resp::write_command(out, &["INFO", "server"]));
        let info = match replies.await?.pop() {
            Some(Ok(RespValue::Bytes(info))) => String::from_utf8_lossy(&info).into_owned(),
            Some(Err(error)) => return Err(LinkError::from_reply(&error).into()),
            _ => String::new(),
        };

        let (stream, secrets) = socket.into_stream();
        let slot_prefix = match &*self.kind {
            NodeKind::Slot(slot) => slot.channel_prefix(),
            NodeKind::Sentinel(_) => None,
        };
        Ok((Subscriber::new(stream, secrets, slot_prefix), info))
    }
}

/// A command connection that is usable only while its server remains the node's primary.
struct DiscoveredConnection {
    socket: RedisConnection,
    kind: Arc<NodeKind>,
    server: ServerEndpoint,
    dialer: Arc<Dialer>,
    login: ServerAddress,
    /// The Sentinel service's `config-epoch` under which `server` is the primary.
    config_epoch: Option<u64>,
    placement: OnceLock<DiscoveredPrimary>,
    current: CurrentServer<ServerEndpoint>,
}

impl DiscoveredConnection {
    async fn run_probe(&self) -> Result<ServerInfo, ConnectionError> {
        let placement = match &*self.kind {
            NodeKind::Slot(slot) => slot.inspect(&self.socket, &self.server).await?,
            NodeKind::Sentinel(sentinel) => sentinel.placement(&self.server, self.config_epoch),
        };
        let is_usable = self.placement.get_or_init(|| placement).problem.is_none();
        let serves_slot = is_usable && matches!(*self.kind, NodeKind::Slot(_));

        let info = self.socket.read_server_info(serves_slot).await?;
        if is_usable && info.unusable_reason().is_none() {
            self.current.set(self.socket.server(self.server.clone()));
        }
        Ok(info)
    }
}

impl CommandTransport for DiscoveredConnection {
    async fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> Result<Vec<RespReply>, ConnectionError> {
        let replies = match &*self.kind {
            NodeKind::Slot(slot) => slot.exchange(&self.socket, commands, write).await,
            NodeKind::Sentinel(sentinel) => {
                sentinel
                    .exchange(&self.socket, (&self.server, self.config_epoch), commands, write)
                    .await
            }
        };
        // The replies to overlapping calls must not count either.
        replies.inspect_err(|error| self.socket.close(error.to_string().into()))
    }
}

impl Connection for DiscoveredConnection {
    fn probe(&self) -> BoxFuture<'_, Result<ServerInfo, ConnectionError>> {
        Box::pin(self.run_probe())
    }

    fn placement(&self) -> Option<&DiscoveredPrimary> {
        self.placement.get()
    }

    fn endpoint(&self) -> Option<Arc<str>> {
        match *self.kind {
            // The Redis Cluster, not an address, decides which server has a slot.
            NodeKind::Slot(_) => None,
            NodeKind::Sentinel(_) => {
                Some(self.login.with_database(self.server.address.to_string()))
            }
        }
    }

    fn on_accepted(&self) {
        if let NodeKind::Slot(slot) = &*self.kind {
            slot.members.on_accepted(&self.server);
        }
    }

    fn slot_server_info(&self, previous: Option<Arc<str>>) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            let NodeKind::Slot(slot) = &*self.kind else { return None };
            let socket = match previous {
                Some(_) => {
                    &self.dialer.open(&slot.members.accepted_primary()?, &self.login).await.ok()?
                }
                None => &self.socket,
            };

            match socket.exchange(1, |out| resp::write_command(out, &["INFO"])).await.ok()?.pop()? {
                Ok(RespValue::Bytes(info)) => Some(String::from_utf8_lossy(&info).into_owned()),
                _ => None,
            }
        })
    }

    #[inline]
    fn planner(&self) -> Option<&PipelinePlanner> {
        Some(&self.socket.planner)
    }

    fn execute<'a>(
        &'a self,
        batch: &'a [&'a Operation],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        Box::pin(async move {
            let _call = self.socket.calls.lock().await;
            self.execute_overlapping(batch, limit).await
        })
    }

    fn allows_overlap(&self) -> bool {
        true
    }

    fn execute_overlapping<'a>(
        &'a self,
        batch: &'a [&'a Operation],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        Box::pin(self.socket.planner.execute(self, batch, limit))
    }

    fn closed(&self) -> BoxFuture<'static, Arc<str>> {
        self.socket.closed()
    }
}
