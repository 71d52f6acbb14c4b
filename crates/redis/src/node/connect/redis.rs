//! The [`Node`] implementation for real Redis servers.
//!
//! Commands use a `RedisConnection`. Pub/sub uses the `fred` client, except on Redis Cluster and
//! Sentinel nodes (see [`super::discovery`]).
//!
//! Reconnects and retries in `fred` are disabled, because a subscriber must know when it might have
//! missed messages. Each client therefore lives only as long as its one connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fred::clients::Client;
use fred::error::{Error, ErrorKind};
use fred::interfaces::{ClientLike, EventInterface, PubsubInterface};
use fred::types::config::{
    Config, ConnectionConfig, PerformanceConfig, Server, ServerConfig, TlsConnector,
    UnresponsiveConfig,
};
use fred::types::{Builder, InfoKind, Message, RespVersion, Value};
use futures::future::{BoxFuture, TryFutureExt as _};
use redlock_types::dns;
use tokio::sync::broadcast;
use tokio::task::JoinError;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::tls::nodes::NodeTls;

use super::current_server::CurrentServer;
use super::discovery::{Dialer, Discovery, SharedMemberList};
use super::socket::RedisConnection;
use super::stream::{self, TcpSettings};
use super::{accepted_passwords, tcp_connect};
pub use crate::hash::sha1;
use crate::node::address::topology::Topology;
use crate::node::address::{Location, ServerAddress, Transport};
use crate::node::pipeline::SharedDataLossState;
use crate::node::time_and_random::{Env as _, SystemEnv};
use crate::node::wire::database_events::{DatabaseFilter, scripts_for};
use crate::node::wire::resp::format_error;
use crate::node::wire::scripts::Scripts;
use crate::node::wire::secret_mask::SecretMask;
use crate::node::{
    Connection, ConnectionError, LinkError, Node, PubSubChannel, PubSubConnection, ServerInfo,
};

/// The capacity of the buffer for unread pub/sub messages. A subscriber that overflows it loses
/// messages and reconnects.
///
/// `fred` allocates a queue of this length for each event type, which takes megabytes.
const MESSAGE_BUFFER: usize = 4_096;

/// The capacity of the pub/sub buffer, in messages, for the preflight check of a Redis server.
///
/// The test waits for only one message.
const PREFLIGHT_MESSAGE_BUFFER: usize = 512;

/// How long a command repeats an attempt for a slow lookup. By default, the resolver waits five
/// seconds for each dead name server, and uses up to three.
const SLOW_DNS_TIMEOUT: Duration = Duration::from_secs(12);

/// The pause between those attempts.
const SLOW_DNS_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A connection factory for one node on Redis or Valkey.
pub struct RedisNode {
    address: ServerAddress,
    tls: Option<Arc<NodeTls>>,
    connect_timeout: Duration,
    scripts: Arc<Scripts>,
    is_lock_node: bool,
    message_buffer: usize,
    endpoint: Arc<SharedDataLossState>,
    /// The connection factory for a Redis Cluster or Sentinel node. `None` for a fixed address.
    discovery: Option<Discovery>,
    /// The server behind a fixed address. Its own address is `None` for a Unix socket.
    current_server: CurrentServer<Option<SocketAddr>>,
}

impl RedisNode {
    /// Creates a connection factory for a Redis server, without connecting yet.
    ///
    /// `tls` is required only for `rediss://` addresses. `is_lock_node` is false for the counter
    /// server.
    pub fn new(
        address: &ServerAddress,
        tls: Option<Arc<NodeTls>>,
        connect_timeout: Duration,
        is_lock_node: bool,
    ) -> Self {
        let scripts = scripts_for(address.database);
        // An evicted counter only costs a block of tokens.
        let endpoint = SharedDataLossState::new(address.label().to_string(), is_lock_node);
        let discovery = address.topology().map(|topology| {
            let dialer = Dialer { tls: tls.clone(), connect_timeout, scripts: scripts.clone() };
            Discovery::new(address, topology.clone(), dialer)
        });

        Self {
            discovery,
            current_server: CurrentServer::new(),
            endpoint,
            address: address.clone(),
            tls,
            connect_timeout,
            scripts,
            is_lock_node,
            message_buffer: MESSAGE_BUFFER,
        }
    }

    /// Disables the detection of evicted keys, for callers that must not write to the Redis server.
    pub fn ignoring_eviction(self) -> Self {
        Self { endpoint: SharedDataLossState::new(self.address.label().to_string(), false), ..self }
    }

    /// Makes a slot node share the list of cluster members with the other slots of its URL.
    pub fn sharing(mut self, members: &SharedMemberList) -> Self {
        if let Some(discovery) = &mut self.discovery {
            discovery.share(members);
        }
        self
    }

    /// Uses a smaller pub/sub message buffer, which is enough for a short-lived subscriber.
    ///
    /// An idle proxy would retain the memory of a full-size buffer for a long time.
    pub fn with_small_buffer(self) -> Self {
        Self { message_buffer: PREFLIGHT_MESSAGE_BUFFER, ..self }
    }

    fn tcp_settings(&self) -> TcpSettings {
        TcpSettings::new(self.connect_timeout)
    }

    /// Runs `attempt`, which connects to this node within a time limit. Repeats it if it has failed
    /// in a slow lookup, whose answer serves a later attempt.
    pub async fn retry_while_dns_is_slow<T, E, Attempt>(
        &self,
        attempt: impl Fn() -> Attempt,
    ) -> Result<T, E>
    where
        Attempt: Future<Output = Result<T, E>>,
    {
        let deadline = SystemEnv.now() + SLOW_DNS_TIMEOUT;
        let mut was_resolving = false;

        loop {
            let result = attempt().await;
            let is_resolving = self.hosts().iter().any(|host| dns::unanswered(host).is_some());
            // The answer can arrive too late in an attempt, so one more attempt follows it.
            let may_be_dns = is_resolving || was_resolving;
            if result.is_ok() || !may_be_dns || SystemEnv.now() >= deadline {
                return result;
            }

            was_resolving = is_resolving;
            sleep(SLOW_DNS_RETRY_INTERVAL).await;
        }
    }

    /// Returns the hosts in the node's URL, and that of its announced primary.
    fn hosts(&self) -> Vec<String> {
        let listed = match &self.address.location {
            Location::Fixed(Transport::Tcp { host, .. }) => return vec![host.clone()],
            _ => self.address.topology().map_or(&[][..], Topology::hosts),
        };
        let announced = self.discovery.as_ref().and_then(Discovery::announced_primary);
        listed.iter().chain(&announced).map(|address| address.host.clone()).collect()
    }

    /// Describes each listed Sentinel that names no primary. Call it after a successful
    /// [`Self::open`].
    pub async fn failed_sentinels(&self) -> Vec<String> {
        match &self.discovery {
            Some(discovery) => discovery.failed_sentinels().await,
            None => Vec::new(),
        }
    }

    /// Builds the configuration for the `fred` Redis client. It selects no database, because all
    /// databases share their channels.
    async fn config(
        &self,
        peer: Option<SocketAddr>,
        password: Option<Arc<str>>,
    ) -> Result<Config, ConnectionError> {
        let failed = |error: io::Error| ConnectionError::Closed(error.to_string().into());
        let (server, encrypted) = match self.address.transport().map_err(failed)? {
            Transport::Tcp { host, port, tls } => {
                let address = match peer {
                    Some(peer) => peer,
                    // Resolve here, because fred would spend the whole timeout on the first address.
                    None => tcp_connect::resolve_reachable(host, *port).await.map_err(failed)?,
                };
                let name = if *tls { Some(host.as_str().into()) } else { None };
                let server = Server {
                    host: address.ip().to_string().into(),
                    port: address.port(),
                    tls_server_name: name,
                };
                (ServerConfig::Centralized { server }, *tls)
            }
            Transport::Unix { path } => (ServerConfig::Unix { path: path.clone() }, false),
        };

        // A named user must authenticate even without a password.
        let password = if self.address.username.is_some() {
            Some(password.unwrap_or_default())
        } else {
            password
        };
        let tls = match &self.tls {
            Some(tls) if encrypted => Some(self.address.adapt_tls(tls.config())),
            _ => None,
        };

        Ok(Config {
            // RESP3 needs `HELLO`, which some servers lack, and in which fred splits a password at
            // its spaces.
            version: RespVersion::RESP2,
            fail_fast: true,
            server,
            username: self.address.username.clone(),
            password: password.map(|password| password.as_ref().to_owned()),
            tls: tls.map(|tls| TlsConnector::from(tls).into()),
            ..Config::default()
        })
    }

    /// Opens a pub/sub connection to `peer`, or to the configured address if that is `None`.
    async fn open_listener(
        &self,
        peer: Option<SocketAddr>,
    ) -> Result<RedisPubSubConnection, ConnectionError> {
        accepted_passwords::log_in(&self.address, |password| {
            self.open_listener_with(peer, password)
        })
        .await
    }

    async fn open_listener_with(
        &self,
        peer: Option<SocketAddr>,
        password: Option<Arc<str>>,
    ) -> Result<RedisPubSubConnection, ConnectionError> {
        let mut connection = ConnectionConfig {
            connection_timeout: self.connect_timeout,
            internal_command_timeout: self.connect_timeout,
            max_command_attempts: 1,
            auto_client_setname: false,
            reconnect_on_auth_error: false,
            unresponsive: UnresponsiveConfig { max_timeout: None, ..UnresponsiveConfig::default() },
            ..ConnectionConfig::default()
        };
        connection.tcp.nodelay = Some(true);
        #[cfg(target_os = "linux")]
        {
            connection.tcp.user_timeout = Some(self.tcp_settings().user_timeout);
        }

        let secrets = SecretMask::new(password.clone());
        let client = Builder::from_config(self.config(peer, password).await?)
            .set_connection_config(connection)
            .set_performance_config(PerformanceConfig {
                default_command_timeout: Duration::ZERO,
                broadcast_channel_capacity: self.message_buffer,
                ..Default::default()
            })
            .build()
            .map_err(|error| closed(&error, &secrets))?;

        // If this future is dropped, the task must not go on to open an unused connection.
        let task = AbortOnDropHandle::new(client.connect());
        client.wait_for_connect().await.map_err(|error| closed(&error, &secrets))?;
        let messages = client.message_rx();
        Ok(RedisPubSubConnection { client, secrets, messages, task })
    }

    async fn open_last_server(&self) -> Option<RedisConnection> {
        if let Some(discovery) = &self.discovery {
            return discovery.open_last_primary().await;
        }

        let tls = self.tls.as_deref().map(NodeTls::config);
        let tcp = self.tcp_settings();
        RedisConnection::connect(&self.address, tls, tcp, self.scripts.clone(), true).await.ok()
    }

    /// Opens a command connection like [`Node::connect`], but with a typed error.
    pub fn open(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, LinkError>> {
        match &self.discovery {
            Some(discovery) => Box::pin(discovery.connect(self.endpoint.clone())),
            None => Box::pin(self.open_fixed()),
        }
    }

    async fn open_fixed(&self) -> Result<Box<dyn Connection>, LinkError> {
        let tcp = self.tcp_settings();
        let is_lock_node = self.is_lock_node;
        let settings = (self.address.clone(), self.tls.clone(), self.scripts.clone());
        let open = move || {
            let (node, tls, scripts) = settings.clone();
            let tls = tls.as_deref().map(NodeTls::config);
            async move { RedisConnection::connect(&node, tls, tcp, scripts, is_lock_node).await }
        };

        let mut connection = open().await?.with_endpoint(self.endpoint.clone());
        connection.current_server = Some(self.current_server.clone());
        connection.watch_hostname(&self.address, open);
        connection.watch_password_file(&self.address);
        Ok(Box::new(connection))
    }
}

impl Node for RedisNode {
    fn connect(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, ConnectionError>> {
        Box::pin(self.open().err_into())
    }

    fn may_be_load_balanced(&self) -> bool {
        self.discovery.is_none()
    }

    fn explain_timeout(&self, timeout: LinkError) -> LinkError {
        if let Location::Fixed(Transport::Tcp { host, .. }) = &self.address.location {
            return timeout.waiting_for(host);
        }
        match self.discovery.as_ref().and_then(Discovery::announced_primary) {
            Some(primary) => timeout.waiting_for(&primary.host).at_primary(primary),
            None => timeout,
        }
    }

    fn probe_last_server(&self) -> BoxFuture<'_, Option<ServerInfo>> {
        Box::pin(async { self.open_last_server().await?.read_server_info(false).await.ok() })
    }

    fn refuses_connections(&self) -> BoxFuture<'_, bool> {
        Box::pin(stream::is_refused(&self.address))
    }

    fn listen(&self) -> BoxFuture<'_, Result<Box<dyn PubSubConnection>, ConnectionError>> {
        match &self.discovery {
            Some(discovery) => Box::pin(discovery.listen()),
            None => Box::pin(async {
                Ok(Box::new(self.open_listener(None).await?) as Box<dyn PubSubConnection>)
            }),
        }
    }

    fn listen_on_current_server(
        &self,
    ) -> BoxFuture<'_, Result<Box<dyn PubSubConnection>, ConnectionError>> {
        let open = move |peer| async move {
            let listener = self.open_listener(peer).await?;
            let info = listener.server_info().await?;
            Ok::<_, ConnectionError>((listener, info))
        };
        let connection: BoxFuture<'_, Result<Box<dyn PubSubConnection>, ConnectionError>> =
            match &self.discovery {
                Some(discovery) => Box::pin(discovery.listen()),
                None => Box::pin(self.current_server.listen(self.connect_timeout, open)),
            };

        let database = self.address.database;
        Box::pin(connection.map_ok(move |connection| {
            Box::new(DatabaseFilter { connection, database }) as Box<dyn PubSubConnection>
        }))
    }
}

/// Returns the reason why the pub/sub connection closed, given the result of its background task.
fn close_reason(task: Result<Result<(), Error>, JoinError>, secrets: &SecretMask) -> Arc<str> {
    match task {
        Ok(Err(error)) => error_message(&error, secrets),
        Ok(Ok(())) => "connection closed by the Redis server".into(),
        Err(error) => error.to_string().into(),
    }
}

struct RedisPubSubConnection {
    client: Client,
    secrets: SecretMask,
    messages: broadcast::Receiver<Message>,
    /// The task that owns the socket. Aborting it closes the connection.
    task: AbortOnDropHandle<Result<(), Error>>,
}

impl RedisPubSubConnection {
    /// Returns the reply to `INFO server`, which RESP2 allows only before the first subscription.
    async fn server_info(&self) -> Result<String, ConnectionError> {
        let reply = self.client.info::<Value>(Some(InfoKind::Server)).await;
        let reply = reply.map_err(|error| closed(&error, &self.secrets))?;
        Ok(String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned())
    }
}

fn channel_names(channels: &[PubSubChannel]) -> Vec<String> {
    channels.iter().map(PubSubChannel::to_string).collect()
}

impl PubSubConnection for RedisPubSubConnection {
    fn subscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(async {
            // fred does not wait for the subscription to be confirmed. The reply to a PING right
            // behind it confirms it, or carries its error.
            let (sent, answered) = tokio::join!(
                self.client.subscribe(channel_names(channels)),
                self.client.ping::<Value>(None)
            );
            sent.and(answered.map(drop)).map_err(|error| classify_error(&error, &self.secrets))
        })
    }

    fn unsubscribe<'a>(
        &'a self,
        channels: &'a [PubSubChannel],
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(async {
            let (sent, answered) = tokio::join!(
                self.client.unsubscribe(channel_names(channels)),
                self.client.ping::<Value>(None)
            );
            sent.and(answered.map(drop)).map_err(|error| classify_error(&error, &self.secrets))
        })
    }

    fn next(&mut self) -> BoxFuture<'_, Result<Arc<str>, ConnectionError>> {
        Box::pin(async {
            tokio::select! {
                biased;
                message = self.messages.recv() => match message {
                    // A message that is not a string was not published by redlockd.
                    Ok(message) => Ok(message.value.as_string().unwrap_or_default().into()),
                    Err(lost) => Err(ConnectionError::Closed(lost.to_string().into())),
                },
                ended = &mut self.task => Err(ConnectionError::Closed(close_reason(ended, &self.secrets).into())),
            }
        })
    }
}

/// Converts an error from the `fred` Redis client to a `ConnectionError`, which shows whether the
/// connection is still usable.
fn classify_error(error: &Error, secrets: &SecretMask) -> ConnectionError {
    match error.kind() {
        ErrorKind::IO
        | ErrorKind::Canceled
        | ErrorKind::Timeout
        | ErrorKind::Protocol
        | ErrorKind::Tls
        | ErrorKind::Parse => closed(error, secrets),
        _ => ConnectionError::Server(error_message(error, secrets)),
    }
}

fn closed(error: &Error, secrets: &SecretMask) -> ConnectionError {
    ConnectionError::Closed(error_message(error, secrets).into())
}

fn error_message(error: &Error, secrets: &SecretMask) -> Arc<str> {
    format_error(&secrets.apply(error.details()))
}
