//! Accepts connections, and serves what comes over them until it is told to end.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::Either;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::TcpIncoming;
use tracing::{debug, warn};

use crate::admission::Peer;
use crate::transport::{Door, Socket, Stream};

use super::bunches::Calls;
use super::pieces::InPieces;
use super::routes::Services;
use super::speech::{self, LONGEST_HEAD, Speech};

/// Finds clients whose machine is gone; and so soon has a client to say its first word.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lock clients cancel waits all day; the default of 20 would end their connections.
const MAX_PENDING_RESETS: usize = 4_096;

/// Calls under way on a connection, those that wait for locks too. What bounds requests is the coordinator; this is for those that come faster
/// than it can refuse them: each takes 4 KB until then.
const MAX_CALLS: u32 = 7_000;

/// What may be on its way to one stream, and to all streams of a connection. h2 ends a connection on which too many short frames are
/// unread, as many as half of its window has room for, at 256 bytes each: with windows of one size a session that is not read
/// from for a moment, or some thousand calls in one go, would end all that their client has there. With these, one stream alone
/// can not.
const STREAM_WINDOW: u32 = 64 * 1024 - 1;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;

/// After the system could not give us a connection: there may be no more files, and it would say so again at once.
const RETRY_ACCEPT: Duration = Duration::from_millis(100);

/// Where callers may come.
pub struct Ports {
    /// Over the network.
    pub tcp: TcpListener,
    /// How a connection over it begins.
    pub door: Arc<Door>,
    /// Of this machine.
    pub socket: Option<Socket>,
}

/// Serves until `ended` is cancelled, and then until all connections have ended; requests that are under way by then are served. Connections go to
/// the threads in turn.
pub async fn serve(Ports { tcp, door, socket }: Ports, services: Services, threads: Vec<Handle>, ended: CancellationToken) {
    // The system's keep-alive is for those who die before HTTP/2's begins.
    let mut incoming = TcpIncoming::from(tcp)
        .with_nodelay(Some(true))
        .with_keepalive(Some(KEEPALIVE_INTERVAL))
        .with_keepalive_interval(Some(KEEPALIVE_TIMEOUT))
        .with_keepalive_retries(Some(3));
    let server = Server {
        services,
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
                Some(stream) => server.over_tcp(stream, door.clone(), thread),
                None => break,
            },
            stream = accept_at(socket.as_ref()) => server.over_socket(stream, thread),
        }
    }
    drop((incoming, socket));
    server.connections.shutdown().await;
}

struct Server {
    services: Services,
    connections: GracefulShutdown,
    http2: http2::Builder<Calls>,
    http1: http1::Builder,
    ended: CancellationToken,
}

impl Server {
    fn over_tcp(&self, stream: TcpStream, door: Arc<Door>, thread: &Handle) {
        // One that is gone already says nothing any more.
        let Ok(peer) = stream.peer_addr() else { return };
        self.welcome(Peer::Address(peer.ip().to_canonical()), thread, async move {
            // From now on it wakes the thread that serves it.
            let stream = stream.into_std().and_then(TcpStream::from_std).ok()?;
            // hyper's keep-alive begins after the client's first word, and a dead one would never say it.
            let speaks = tokio::time::timeout(KEEPALIVE_INTERVAL, speaks(&stream)).await.unwrap_or(false);
            if speaks { door.open(stream, peer).await } else { None }
        });
    }

    fn over_socket(&self, stream: UnixStream, thread: &Handle) {
        let Ok(user) = stream.peer_cred() else { return };
        self.welcome(Peer::User(user.uid()), thread, async move {
            stream.into_std().and_then(UnixStream::from_std).ok().map(Stream::Unix)
        });
    }

    /// Serves a connection, once it has begun.
    fn welcome(&self, peer: Peer, thread: &Handle, begins: impl Future<Output = Option<Stream>> + Send + 'static) {
        let services = self.services.to(peer);
        // The others are for clients who have few.
        let Some(place) = services.connect() else { return debug!(%peer, "it has too many connections") };
        let (watcher, http2, http1) = (self.connections.watcher(), self.http2.clone(), self.http1.clone());
        let ended = self.ended.clone();
        thread.spawn(async move {
            let _place = place;
            let begun = tokio::select! {
                biased;
                () = ended.cancelled() => None,
                begun = begin(&services, begins) => begun,
            };
            let Some((stream, speech)) = begun else { return };
            let (room, stream) = (services.room(), TokioIo::new(stream));
            let serving = match speech {
                Speech::Http2 => Either::Left(watcher.watch(http2.serve_connection(stream, services))),
                Speech::Http1 => Either::Right(watcher.watch(http1.serve_connection(stream, services))),
            };
            tokio::select! {
                served = serving => served.unwrap_or_else(|error| debug!(%error, "a connection ended")),
                () = room.overrun() => warn!(%peer, "it reads none of its answers, and has lost its connection"),
            }
        });
    }
}

/// A connection whose client has said what it speaks.
async fn begin(services: &Services, begins: impl Future<Output = Option<Stream>>) -> Option<(InPieces<Stream>, Speech)> {
    let stream = begins.await?;
    services.begins(&stream);
    let mut stream = services.read(stream);
    let speech = tokio::time::timeout(KEEPALIVE_INTERVAL, speech::hear(&mut stream)).await.ok()?.ok()?;
    Some((stream, speech))
}

/// The next connection from this machine; never, if there is no socket.
async fn accept_at(socket: Option<&Socket>) -> UnixStream {
    let Some(socket) = socket else { return std::future::pending().await };
    loop {
        match socket.accept().await {
            Ok(stream) => return stream,
            Err(_) => tokio::time::sleep(RETRY_ACCEPT).await,
        }
    }
}

/// The next connection; `None` if there will be no other.
async fn accept(incoming: &mut (impl futures::Stream<Item = io::Result<TcpStream>> + Unpin)) -> Option<TcpStream> {
    let mut is_said = false;
    loop {
        match incoming.next().await? {
            Ok(stream) => return Some(stream),
            Err(error) if is_of_the_peer(&error) => {}
            Err(error) => {
                if !std::mem::replace(&mut is_said, true) {
                    warn!(%error, "no connection can be accepted; it is tried again all the time");
                }
                tokio::time::sleep(RETRY_ACCEPT).await;
            }
        }
    }
}

/// Waits for a client's first byte. `false` if it goes without.
async fn speaks(stream: &TcpStream) -> bool {
    matches!(stream.peek(&mut [0]).await, Ok(1))
}

/// Whether it is the one connection that failed, and not ours to accept any.
fn is_of_the_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | Interrupted | TimedOut | WouldBlock)
}

fn http2(threads: usize) -> http2::Builder<Calls> {
    let mut builder = http2::Builder::new(Calls { threads });
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(MAX_CALLS)
        // The other limit of this kind stays hyper's: 1,024 streams that break the protocol, and no cancelled ones among them.
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        // It is not read in gRPC.
        .auto_date_header(false);
    builder
}

/// Calls come one after another, so each takes no more than its own room. A client that closes its side is gone.
fn http1() -> http1::Builder {
    let mut builder = http1::Builder::new();
    // It would count between calls too. The first head has come, and the system finds the dead.
    builder.header_read_timeout(None).max_buf_size(LONGEST_HEAD);
    builder
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::stream;
    use tokio::time::Instant;

    use super::*;

    /// So long it takes to come past these errors.
    async fn past(errors: Vec<io::Error>) -> Duration {
        let began = Instant::now();
        let mut incoming = stream::iter(VecDeque::from(errors).into_iter().map(Err));
        assert!(accept(&mut incoming).await.is_none());
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_system_without_files_is_not_asked_over_and_over() {
        // EMFILE.
        let full = (0..20).map(|_| io::Error::from_raw_os_error(24)).collect();
        assert!(past(full).await >= 20 * RETRY_ACCEPT);
        let gone = (0..20).map(|_| io::ErrorKind::ConnectionAborted.into()).collect();
        assert_eq!(past(gone).await, Duration::ZERO);
    }
}
