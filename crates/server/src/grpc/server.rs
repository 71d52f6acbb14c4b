//! Accepts client connections over TCP and the Unix socket, and serves them until shutdown.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, OptionFuture};
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::TcpIncoming;
use tracing::{debug, warn};

use super::fair_reader::FairReader;
use super::http_version::{self, HttpVersion, MAX_HEAD_SIZE};
use super::routes::GrpcRouter;
use super::wakeup_batching::RequestExecutor;
use crate::transport::{ClientStream, ConnectionAcceptor, UnixSocketListener};
use redlockd_api::admission::Peer;

/// Interval of the keep-alive probes that detect dead clients. Also the timeout for a new client's
/// first bytes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limit on HTTP/2 streams that a client cancels before the server has accepted them, per
/// connection.
///
/// Lock clients often cancel waiting requests, so hyper's default limit of 20 would close their
/// connections.
const MAX_PENDING_RESETS: usize = 4_096;

/// Maximum number of concurrent calls per connection, including those that wait for a lock.
///
/// Admission control normally rejects excess calls first. This limit bounds memory use (4 KB per
/// call) when calls arrive faster than they can be rejected.
const MAX_CONCURRENT_STREAMS: u32 = 7_000;

/// HTTP/2 flow-control window of one stream, in bytes. It must be much smaller than the connection
/// window.
///
/// h2 closes a connection whose number of small unread frames exceeds half of the connection window
/// divided by 256. If both windows were equal, a briefly unread session or a burst of a few
/// thousand calls would reach that limit. With this window, one stream cannot reach it.
const STREAM_WINDOW: u32 = 64 * 1024 - 1;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;

/// Delay after a failed `accept`. If the process is out of file descriptors, an immediate retry
/// would fail too.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The listeners on which the proxy accepts API clients.
pub struct Listeners {
    /// The TCP listener.
    pub tcp: TcpListener,
    /// The acceptor that performs TLS handshakes and decides whether plaintext connections are
    /// allowed.
    pub acceptor: Arc<ConnectionAcceptor>,
    /// The Unix socket for local clients, if one is configured.
    pub socket: Option<UnixSocketListener>,
}

/// Accepts connections and distributes them round-robin over `threads`.
///
/// When `ended` is cancelled, stops accepting and waits for the open connections to finish their
/// requests.
pub async fn serve(
    Listeners { tcp, acceptor, socket }: Listeners,
    services: GrpcRouter,
    threads: Vec<Handle>,
    ended: CancellationToken,
) {
    // TCP keep-alive detects clients that die before HTTP/2 keep-alive starts.
    let mut incoming = TcpIncoming::from(tcp)
        .with_nodelay(Some(true))
        .with_keepalive(Some(KEEPALIVE_INTERVAL))
        .with_keepalive_interval(Some(KEEPALIVE_TIMEOUT))
        .with_keepalive_retries(Some(3));
    let server = ApiServer {
        services,
        acceptor: acceptor.clone(),
        connections: GracefulShutdown::new(),
        http2: http2(threads.len()),
        http1: http1(),
        ended: ended.clone(),
    };

    for thread in threads.iter().cycle() {
        tokio::select! {
            biased;
            () = ended.cancelled() => break,
            accepted = accept(&mut incoming) => match accepted {
                Some(stream) => server.serve_tcp(stream, acceptor.clone(), thread),
                None => break,
            },
            stream = accept_unix(socket.as_ref()) => server.serve_unix(stream, thread),
        }
    }

    drop(incoming);
    tokio::join!(
        OptionFuture::from(socket.map(UnixSocketListener::close)),
        server.connections.shutdown()
    );
}

struct ApiServer {
    services: GrpcRouter,
    acceptor: Arc<ConnectionAcceptor>,
    connections: GracefulShutdown,
    http2: http2::Builder<RequestExecutor>,
    http1: http1::Builder,
    ended: CancellationToken,
}

impl ApiServer {
    fn serve_tcp(&self, stream: TcpStream, acceptor: Arc<ConnectionAcceptor>, thread: &Handle) {
        // This fails only if the client has already disconnected.
        let Ok(peer) = stream.peer_addr() else { return };
        self.spawn_connection(Peer::Address(peer.ip().to_canonical()), thread, async move {
            // Re-register the socket with the runtime of the thread that serves it.
            let stream = stream.into_std().and_then(TcpStream::from_std).ok()?;

            // hyper's keep-alive starts only after the first bytes, which a dead client never
            // sends.
            let has_data = tokio::time::timeout(KEEPALIVE_INTERVAL, has_first_byte(&stream))
                .await
                .unwrap_or(false);
            if has_data { acceptor.open(stream, peer).await } else { None }
        });
    }

    fn serve_unix(&self, stream: UnixStream, thread: &Handle) {
        let Ok(user) = stream.peer_cred() else { return };
        self.spawn_connection(Peer::User(user.uid()), thread, async move {
            stream.into_std().and_then(UnixStream::from_std).ok().map(ClientStream::Unix)
        });
    }

    /// Spawns a task on `thread` that completes the handshake and then serves the connection.
    fn spawn_connection(
        &self,
        peer: Peer,
        thread: &Handle,
        handshake: impl Future<Output = Option<ClientStream>> + Send + 'static,
    ) {
        let services = self.services.for_peer(peer);
        // Any remaining permits are reserved for clients with few connections.
        let permit = match services.connection_permit() {
            Ok(permit) => permit,
            Err(limit) => return self.acceptor.report_connection_limit(peer, limit.limit),
        };

        let watcher = self.connections.watcher();
        let http2 = self.http2.clone();
        let http1 = self.http1.clone();
        let ended = self.ended.clone();
        let listener = self.acceptor.listener();
        thread.spawn(async move {
            let _permit = permit;

            let established = tokio::select! {
                biased;
                () = ended.cancelled() => None,
                established = establish(&services, listener, handshake) => established,
            };
            let Some((stream, version)) = established else { return };

            let budget = services.memory_budget();
            let stream = TokioIo::new(stream);
            let serving = match version {
                HttpVersion::Http2 => {
                    Either::Left(watcher.watch(http2.serve_connection(stream, services)))
                }
                HttpVersion::Http1 => {
                    Either::Right(watcher.watch(http1.serve_connection(stream, services)))
                }
            };

            tokio::select! {
                result = serving => {
                    if let Err(error) = result {
                        debug!(%error, "client connection closed with an error");
                    }
                }
                () = budget.overrun() => warn!(%peer, "closed a client connection because its \
                    unread responses exceed the memory limit"),
            }
        });
    }
}

/// Completes the handshake, records the peer's credentials and detects the HTTP version.
async fn establish(
    services: &GrpcRouter,
    listener: IpAddr,
    handshake: impl Future<Output = Option<ClientStream>>,
) -> Option<(FairReader<ClientStream>, HttpVersion)> {
    let stream = handshake.await?;
    services.record_credentials(stream.peer_credentials(listener));

    let mut stream = services.fair_reader(stream);
    let detection = http_version::detect_version(&mut stream);
    let Ok(Ok(version)) = tokio::time::timeout(KEEPALIVE_INTERVAL, detection).await else {
        return None;
    };
    Some((stream, version))
}

/// Accepts the next Unix socket connection. Never completes if there is no socket.
async fn accept_unix(socket: Option<&UnixSocketListener>) -> UnixStream {
    let Some(socket) = socket else { return std::future::pending().await };
    loop {
        match socket.accept().await {
            Ok(stream) => return stream,
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Accepts the next TCP connection, retrying after errors. Returns `None` if the listener has
/// ended.
async fn accept(
    incoming: &mut (impl futures::Stream<Item = io::Result<TcpStream>> + Unpin),
) -> Option<TcpStream> {
    let mut is_logged = false;
    loop {
        match incoming.next().await? {
            Ok(stream) => return Some(stream),
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                if !is_logged {
                    is_logged = true;
                    warn!(%error, "cannot accept client connections; retrying");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Waits for the client's first byte without consuming it. Returns `false` if the client
/// disconnects first.
async fn has_first_byte(stream: &TcpStream) -> bool {
    matches!(stream.peek(&mut [0]).await, Ok(1))
}

/// Returns whether an `accept` error affects only one connection and not the listener.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionReset, Interrupted, TimedOut, WouldBlock,
    };
    matches!(
        error.kind(),
        BrokenPipe | ConnectionAborted | ConnectionReset | Interrupted | TimedOut | WouldBlock
    )
}

fn http2(threads: usize) -> http2::Builder<RequestExecutor> {
    let mut builder = http2::Builder::new(RequestExecutor { threads });
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        // The related limit of 1,024 resets for protocol errors keeps hyper's default.
        // Cancellations do not count towards it.
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        // gRPC clients ignore the `Date` header.
        .auto_date_header(false);
    builder
}

/// Configures the HTTP/1.1 server.
///
/// Requests on a connection are sequential, so one buffer limit bounds its memory. A half-close
/// counts as a disconnect.
fn http1() -> http1::Builder {
    let mut builder = http1::Builder::new();
    // The header timeout would also close idle connections. Version detection has already received
    // the first request head, and TCP keep-alive detects dead clients.
    builder.header_read_timeout(None).max_buf_size(MAX_HEAD_SIZE);
    builder
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::stream;
    use tokio::time::Instant;

    use super::*;

    /// Returns how long `accept` takes to get past these errors.
    async fn time_to_skip(errors: Vec<io::Error>) -> Duration {
        let began = Instant::now();
        let mut incoming = stream::iter(VecDeque::from(errors).into_iter().map(Err));
        assert!(accept(&mut incoming).await.is_none());
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn accept_backs_off_when_out_of_file_descriptors() {
        // EMFILE.
        let full = (0..20).map(|_| io::Error::from_raw_os_error(24)).collect();
        assert!(time_to_skip(full).await >= 20 * ACCEPT_RETRY_DELAY);
        let gone = (0..20).map(|_| io::ErrorKind::ConnectionAborted.into()).collect();
        assert_eq!(time_to_skip(gone).await, Duration::ZERO);
    }
}
