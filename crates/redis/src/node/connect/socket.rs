//! The command connection to a Redis server.
//!
//! The calling task reads and writes the socket itself, through `SocketState`.
//!
//! A client library would add a task and two queues, and allocate a value for every argument and
//! reply entry. With one call for every few locks, that costs more than all the locking logic. This
//! module never reconnects, retries or times out; [`crate::node::link`] does that.

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use rustls::ClientConfig;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::current_server::{CommandServer, CurrentServer};
use super::gateway_slot::GatewaySlot;
use super::socket_state::SocketState;
use super::stream::{self, AsyncStream, TcpSettings};
use super::{accepted_passwords, dns_watch};
use crate::node::address::{Location, ServerAddress, Transport};
use crate::node::pipeline::{CommandTransport, PipelinePlanner, SharedDataLossState};
use crate::node::wire::resp::{self, RespReply};
use crate::node::wire::scripts::Scripts;
use crate::node::wire::secret_mask::SecretMask;
use crate::node::wire::server_info::field;
use crate::node::{
    BatchReplies, BatchRoundTripLimit, Connection, ConnectionError, LinkError, Operation,
    ServerInfo,
};
use crate::task::spawn_boxed;

/// A command connection to a Redis server over TCP, TLS or a Unix socket.
pub(crate) struct RedisConnection {
    state: Arc<Mutex<SocketState>>,
    /// A lock that serializes calls in the order in which they are first polled.
    pub(super) calls: tokio::sync::Mutex<()>,
    pub(super) planner: PipelinePlanner,
    slot: Option<GatewaySlot>,
    /// The peer address of a TCP connection to a fixed address.
    peer: Option<SocketAddr>,
    endpoint: Option<Arc<str>>,
    dns_watch: Option<AbortOnDropHandle<()>>,
    /// The password with which the connection was opened.
    password: Arc<str>,
    password_watch: Option<AbortOnDropHandle<()>>,
    /// The record that a successful probe updates, for a node with a fixed address.
    pub(super) current_server: Option<CurrentServer<Option<SocketAddr>>>,
    ended: CancellationToken,
    _end_on_drop: DropGuard,
}

impl RedisConnection {
    /// Connects to a Redis server, authenticates and selects the database.
    pub(crate) async fn connect(
        address: &ServerAddress,
        tls: Option<ClientConfig>,
        settings: TcpSettings,
        scripts: Arc<Scripts>,
        is_lock_node: bool,
    ) -> Result<Self, LinkError> {
        let tls = tls.map(|tls| address.adapt_tls(tls));
        let socket = stream::connect(address, tls, settings).await;
        let (socket, peer) = socket.map_err(|error| LinkError::from_io(&error))?;

        let endpoint = address.with_database(peer.map_or(address.label(), |peer| peer.to_string()));
        Ok(Self {
            peer,
            endpoint: Some(endpoint),
            ..Self::over(socket, address, scripts, is_lock_node).await?
        })
    }

    /// Makes the connection close when the hostname in `address` moves to another server. `open`
    /// connects to that hostname.
    pub(super) fn watch_hostname<Opening>(
        &mut self,
        address: &ServerAddress,
        open: impl Fn() -> Opening + Send + 'static,
    ) where
        Opening: Future<Output = Result<Self, LinkError>> + Send,
    {
        let Location::Fixed(Transport::Tcp { host, .. }) = address.location.clone() else { return };
        let Some(peer) = self.peer else { return };
        if host.parse::<IpAddr>().is_ok() {
            return;
        }

        let info = self.planner.info.clone();
        let state = self.state.clone();
        self.dns_watch = Some(AbortOnDropHandle::new(spawn_boxed(async move {
            let run_id = || field(info.get()?, "run_id").map(Arc::from);
            dns_watch::moved(&host, peer, &state, run_id, open).await;
            state.lock().close(format!("{host} now resolves to another server than {peer}").into());
        })));
    }

    /// Authenticates on an open stream and selects the database, both as given in `address`.
    pub(super) async fn over(
        socket: Box<dyn AsyncStream>,
        address: &ServerAddress,
        scripts: Arc<Scripts>,
        is_lock_node: bool,
    ) -> Result<Self, LinkError> {
        let ended = CancellationToken::new();
        let slot = address.options.slot.map(|slot| GatewaySlot::new(slot, &scripts));
        let mut planner = PipelinePlanner::new(scripts, is_lock_node);
        planner.is_sharded = slot.is_some();

        let socket = Self {
            state: Arc::new(Mutex::new(SocketState::new(socket))),
            calls: tokio::sync::Mutex::new(()),
            planner,
            slot,
            peer: None,
            endpoint: None,
            dns_watch: None,
            password: Arc::default(),
            password_watch: None,
            current_server: None,
            ended: ended.clone(),
            _end_on_drop: ended.drop_guard(),
        };

        let password =
            accepted_passwords::log_in(address, |password| socket.send_login(address, password))
                .await?;
        socket.state().secrets.on_logged_in();
        Ok(Self { password, ..socket })
    }

    /// Makes the connection authenticate again whenever the password file of `address` changes.
    pub(super) fn watch_password_file(&mut self, address: &ServerAddress) {
        let watch = accepted_passwords::follow_password_file(
            self.state.clone(),
            address.clone(),
            self.password.clone(),
        );
        self.password_watch = Some(AbortOnDropHandle::new(spawn_boxed(watch)));
    }

    /// Sets the state for detecting failovers and evictions, which all connections to this Redis
    /// address share.
    pub(super) fn with_endpoint(mut self, endpoint: Arc<SharedDataLossState>) -> Self {
        self.planner.share_data_loss_state(endpoint);
        self
    }

    /// Describes this connection's server, which is at `address` and must have been probed.
    pub(super) fn server<Address>(&self, address: Address) -> CommandServer<Address> {
        let run_id = self.info_field("run_id").map(Arc::from);
        CommandServer { address, run_id, ended: self.ended.clone() }
    }

    /// Returns the underlying stream, and the mask for its errors. The connection must be new and
    /// have no call in flight.
    pub(super) fn into_stream(self) -> (Box<dyn AsyncStream>, SecretMask) {
        let state =
            Arc::into_inner(self.state).expect("nothing waits for a new connection to close");
        state.into_inner().into_stream()
    }

    /// Fails all current and later round trips.
    pub(super) fn close(&self, why: Arc<str>) {
        self.state().close(why);
    }

    fn state(&self) -> MutexGuard<'_, SocketState> {
        self.state.lock()
    }

    /// Sends `AUTH` and `SELECT`, if the address requires them. Returns the accepted password.
    async fn send_login(
        &self,
        address: &ServerAddress,
        password: Option<Arc<str>>,
    ) -> Result<Arc<str>, LinkError> {
        self.state().secrets = SecretMask::new(password.clone());

        let password = password.as_deref();
        let database = address.database.to_string();
        let mut commands: Vec<Vec<&str>> = Vec::new();
        // A named user must authenticate even without a password.
        if address.username.is_some() || password.is_some() {
            commands.push(accepted_passwords::auth_command(address, password.unwrap_or_default()));
        }
        if address.database > 0 {
            commands.push(vec!["SELECT", &database]);
        }

        let replies = self.exchange(commands.len(), |out| {
            for words in &commands {
                resp::write_command(out, words);
            }
        });
        let Some(error) = replies.await?.into_iter().find_map(Result::err) else {
            return Ok(password.unwrap_or_default().into());
        };

        let mut refusal = LinkError::from_reply(&error);
        if let Some(hint) = address.login_hint(password)
            && error.starts_with("WRONGPASS")
        {
            refusal.message = format!("{refusal} ({hint})").into();
        }
        Err(refusal)
    }

    /// Runs [`PipelinePlanner::probe`] after the earlier calls have finished.
    pub(super) async fn read_server_info(
        &self,
        serves_slot: bool,
    ) -> Result<ServerInfo, ConnectionError> {
        let _call = self.calls.lock().await;
        self.planner.probe(self, serves_slot).await
    }
}

impl CommandTransport for RedisConnection {
    fn exchange(
        &self,
        commands: usize,
        write: impl FnOnce(&mut Vec<u8>) + Send,
    ) -> impl Future<Output = Result<Vec<RespReply>, ConnectionError>> + Send {
        self.state.exchange(commands, write)
    }
}

impl Connection for RedisConnection {
    fn probe(&self) -> BoxFuture<'_, Result<ServerInfo, ConnectionError>> {
        Box::pin(async {
            let info = self.read_server_info(false).await?;
            if info.unusable_reason().is_some() {
                return Ok(info);
            }

            if let Some(slot) = &self.slot {
                slot.check_claim(self).await?;
            }
            // This must be the last step, because the link keeps the first probe that completes.
            if let Some(current) = &self.current_server {
                current.set(self.server(self.peer));
            }
            Ok(info)
        })
    }

    fn on_accepted(&self) {
        if let Some(slot) = &self.slot {
            slot.on_accepted();
        }
    }

    fn endpoint(&self) -> Option<Arc<str>> {
        self.endpoint.clone()
    }

    #[inline]
    fn planner(&self) -> Option<&PipelinePlanner> {
        Some(&self.planner)
    }

    fn execute<'a>(
        &'a self,
        batch: &'a [&'a Operation],
        limit: BatchRoundTripLimit,
    ) -> BoxFuture<'a, Result<BatchReplies, ConnectionError>> {
        Box::pin(async move {
            let _call = self.calls.lock().await;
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
        let Some(slot) = &self.slot else {
            return Box::pin(self.planner.execute(self, batch, limit));
        };

        Box::pin(async move {
            // The node needs a new record before its first vote. The claim can be on another shard
            // and get lost alone, so each periodic probe checks it too.
            if batch
                .iter()
                .any(|op| matches!(op, Operation::Record { .. } | Operation::Replication { .. }))
            {
                slot.check_claim(self).await?;
            }
            self.planner.execute(&slot.over(self), batch, limit).await
        })
    }

    fn closed(&self) -> BoxFuture<'static, Arc<str>> {
        let state = self.state.clone();
        Box::pin(poll_fn(move |context| state.lock().poll_closed(context)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    fn scripts() -> Arc<Scripts> {
        Arc::new(Scripts::with_hasher(|_| "hash".to_owned()))
    }

    /// Returns a connection and the server's end of it.
    async fn connected() -> (RedisConnection, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address =
            ServerAddress::parse(&format!("redis://{}", listener.local_addr().unwrap())).unwrap();
        let (connection, accepted) = tokio::join!(
            RedisConnection::connect(
                &address,
                None,
                TcpSettings::new(Duration::from_secs(60)),
                scripts(),
                true
            ),
            listener.accept()
        );
        (connection.unwrap(), accepted.unwrap().0)
    }

    async fn read_request(peer: &mut TcpStream) {
        let mut bytes = [0; 256];
        assert!(peer.read(&mut bytes).await.unwrap() > 0);
    }

    const EMPTY: &[u8] = b"*4\r\n$1\r\n7\r\n$1\r\n8\r\n$0\r\n\r\n$0\r\n\r\n";

    #[tokio::test]
    async fn reply_may_arrive_in_fragments() {
        let (connection, mut peer) = connected().await;
        let answering = async {
            read_request(&mut peer).await;
            for byte in EMPTY.chunks(1) {
                peer.write_all(byte).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        let (replies, ()) =
            tokio::join!(connection.execute(&[], BatchRoundTripLimit::OneRoundTrip), answering);
        assert_eq!(replies.unwrap().time.micros, 7_000_008);
    }

    #[tokio::test]
    async fn close_is_detected_when_idle_and_during_a_call() {
        let (connection, peer) = connected().await;
        let closed = connection.closed();
        drop(peer);
        assert!(!closed.await.is_empty());
        std::assert_matches!(
            connection.execute(&[], BatchRoundTripLimit::OneRoundTrip).await,
            Err(ConnectionError::Closed(_))
        );

        let (connection, mut peer) = connected().await;
        let hanging_up = async {
            read_request(&mut peer).await;
            drop(peer);
        };
        let (replies, ()) =
            tokio::join!(connection.execute(&[], BatchRoundTripLimit::OneRoundTrip), hanging_up);
        std::assert_matches!(replies, Err(ConnectionError::Closed(_)));
    }

    #[tokio::test]
    async fn unsolicited_data_closes_the_connection_and_is_reported() {
        let (connection, mut peer) = connected().await;
        peer.write_all(b"-ERR max number of clients reached\r\n").await.unwrap();
        assert!(connection.closed().await.contains("max number of clients reached"));
    }

    #[tokio::test]
    async fn trailing_data_is_not_used_as_the_next_reply() {
        let (connection, mut peer) = connected().await;
        let answering = async {
            read_request(&mut peer).await;
            peer.write_all(&[EMPTY, EMPTY].concat()).await.unwrap();
        };
        let (replies, ()) =
            tokio::join!(connection.execute(&[], BatchRoundTripLimit::OneRoundTrip), answering);
        assert!(replies.is_ok() || matches!(replies, Err(ConnectionError::Closed(_))));
        let mut next = connection.execute(&[], BatchRoundTripLimit::OneRoundTrip);
        tokio::select! {
            biased;
            outcome = &mut next => std::assert_matches!(&outcome, Err(ConnectionError::Closed(_))),
            () = tokio::time::sleep(Duration::from_secs(60)) => panic!("the call hangs although the connection has trailing data"),
        }
    }

    #[tokio::test]
    async fn error_before_close_becomes_the_close_reason() {
        let (connection, mut peer) = connected().await;
        let refusing = async {
            peer.write_all(b"-DENIED Redis is running in protected mode\r\n").await.unwrap();
            read_request(&mut peer).await;
            drop(peer);
        };
        let (probe, ()) = tokio::join!(connection.probe(), refusing);
        std::assert_matches!(&probe, Err(ConnectionError::Closed(why)) if why.message.contains("protected mode"));
    }

    #[tokio::test]
    async fn auth_error_omits_the_password() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = ServerAddress::parse(&format!(
            "redis://user:secret@{}",
            listener.local_addr().unwrap()
        ))
        .unwrap();
        let refusing = async {
            let mut peer = listener.accept().await.unwrap().0;
            read_request(&mut peer).await;
            peer.write_all(
                b"-ERR unknown command `AUTH`, with args beginning with: `user`, `secret`, \r\n",
            )
            .await
            .unwrap();
            peer
        };
        let (opened, _peer) = tokio::join!(
            RedisConnection::connect(
                &address,
                None,
                TcpSettings::new(Duration::from_secs(60)),
                scripts(),
                true
            ),
            refusing
        );
        let Err(LinkError { message: why, .. }) = opened else {
            panic!("authentication should have failed")
        };
        assert!(why.contains("unknown command") && !why.contains("secret"), "{why}");
    }

    #[tokio::test]
    async fn non_resp_reply_closes_the_connection() {
        let (connection, mut peer) = connected().await;
        let answering = async {
            read_request(&mut peer).await;
            peer.write_all(b"HTTP/1.1 400 Bad Request\r\n").await.unwrap();
        };
        let (replies, ()) =
            tokio::join!(connection.execute(&[], BatchRoundTripLimit::OneRoundTrip), answering);
        std::assert_matches!(&replies, Err(ConnectionError::Closed(why)) if why.message.contains("RESP2"));
    }

    /// Otherwise the next call would read the cancelled call's reply.
    #[tokio::test]
    async fn cancelled_call_closes_the_connection() {
        let (connection, mut peer) = connected().await;
        tokio::select! {
            biased;
            _ = connection.execute(&[], BatchRoundTripLimit::OneRoundTrip) => panic!("the call finished without a reply"),
            () = read_request(&mut peer) => {}
        }
        peer.write_all(EMPTY).await.unwrap();
        let next = connection.execute(&[], BatchRoundTripLimit::OneRoundTrip).await;
        std::assert_matches!(&next, Err(ConnectionError::Closed(why)) if why.message.contains("cancelled"));
        assert!(connection.closed().await.contains("cancelled"));
    }
}
