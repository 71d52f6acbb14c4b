//! The client's bidirectional `Session` gRPC stream, which has its own connection to one proxy.
//!
//! A graceful close releases all leases, whereas a broken connection releases none. The proxy
//! treats a half-close as graceful, so the request stream must never end on its own. The client
//! either sends `SessionClose` or shuts down the socket, even if other handles to the connection
//! still exist.

use std::io;
use std::net::Shutdown;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use redlock_proto::lock_service_client::LockServiceClient;
use redlock_proto::session_request::Message as ClientMessage;
use redlock_proto::session_response::Message as ProxyMessage;
use redlock_proto::{
    ReleaseOutcome, ReleaseRequest, SessionOpen, SessionOpened, SessionRequest, SessionResponse,
    proto_duration,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Uri;
use tonic::{Code, Response, Status, Streaming};
use tower::ServiceExt;

use crate::clock;

use super::address::{Calls, Proxy, reason};
use super::send_times::MessageSendTimes;
use super::state_machine::{OpenRequest, ReleaseFailure};

/// Capacity of the outbound message queue.
const OUTBOUND_CAPACITY: usize = 64;

/// Interval between HTTP/2 pings that detect a dead proxy. Proxies allow at most one every 5 s.
const PING_INTERVAL: Duration = Duration::from_secs(6);
const PING_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the proxy keeps renewing after it has seen the stream break.
///
/// Any time above zero makes a session resumable. A longer one would extend the leases of a client
/// that was killed.
const REATTACH: Duration = Duration::from_micros(1);

/// Duplicate handle to a connection's socket. Dropping it shuts down both directions immediately,
/// so that queued messages are never sent.
#[derive(Debug)]
enum SocketGuard {
    Tcp(std::net::TcpStream),
    #[cfg(unix)]
    Unix(std::os::unix::net::UnixStream),
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        // Fails only if the connection is already closed.
        let _ = match self {
            Self::Tcp(socket) => socket.shutdown(Shutdown::Both),
            #[cfg(unix)]
            Self::Unix(socket) => socket.shutdown(Shutdown::Both),
        };
    }
}

/// A TCP or Unix socket byte stream.
trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// Connects to the Unix socket at `path` if given, or else to `uri`. Returns the stream and a guard
/// that shuts it down on drop.
async fn dial(uri: &Uri, path: Option<&Path>) -> io::Result<(Box<dyn ByteStream>, SocketGuard)> {
    #[cfg(unix)]
    if let Some(path) = path {
        let stream = tokio::net::UnixStream::connect(path).await?.into_std()?;
        let socket = SocketGuard::Unix(stream.try_clone()?);
        return Ok((Box::new(tokio::net::UnixStream::from_std(stream)?), socket));
    }
    #[cfg(not(unix))]
    if path.is_some() {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let default_port = if uri.scheme_str() == Some("https") { 443 } else { 80 };
    let host = uri.host().unwrap_or_default();
    let port = uri.port_u16().unwrap_or(default_port);
    let stream = TcpStream::connect((host.trim_matches(['[', ']']), port)).await?;
    stream.set_nodelay(true)?;

    let stream = stream.into_std()?;
    let socket = SocketGuard::Tcp(stream.try_clone()?);
    Ok((Box::new(TcpStream::from_std(stream)?), socket))
}

/// An open session stream. Dropping it breaks the connection without releasing any lease.
#[derive(Debug)]
pub(super) struct Session {
    /// Socket guard, declared first so that the socket shuts down before the stream is dropped.
    _socket: SocketGuard,
    channel: Calls,
    outbound: mpsc::Sender<SessionRequest>,
    inbound: Streaming<SessionResponse>,
    proxy: Proxy,
    /// The bearer token with which the session was opened. Its `Debug` output omits the value.
    token: Option<AsciiMetadataValue>,
}

/// A session that a proxy has just opened or resumed.
#[derive(Debug)]
pub(super) struct OpenedSession {
    pub(super) session: Session,
    pub(super) send_times: MessageSendTimes,
    /// The proxy's response, with the leases of all its pages.
    pub(super) response: SessionOpened,
}

type ErrorMessage = String;

impl Session {
    /// Opens a session with `proxy`, failing after `time_limit`.
    ///
    /// A request to resume ends the old stream even if its response is lost. It is therefore sent
    /// only after the new connection has carried a response, and then has its own `time_limit`.
    pub(super) async fn open(
        proxy: Proxy,
        request: OpenRequest,
        time_limit: Duration,
    ) -> Result<OpenedSession, ErrorMessage> {
        let started = clock::now();
        let time_left = || time_limit.saturating_sub(clock::now() - started);
        let too_slow = |_| format!("no response within {time_limit:?}");

        let token = proxy.token();
        let (calls, socket) = timeout(time_limit, connect(&proxy)).await.map_err(too_slow)??;

        let stream_timeout = if request.session_id.is_empty() {
            time_left()
        } else {
            timeout(time_left(), round_trip(calls.clone())).await.map_err(too_slow)??;
            time_limit
        };
        let stream = Self::open_stream(proxy, token, calls, socket, request);
        timeout(stream_timeout, stream).await.map_err(too_slow)?
    }

    async fn open_stream(
        proxy: Proxy,
        token: Option<AsciiMetadataValue>,
        calls: Calls,
        socket: SocketGuard,
        OpenRequest { seq, session_id }: OpenRequest,
    ) -> Result<OpenedSession, ErrorMessage> {
        let (outbound, mut unsent) = mpsc::channel(OUTBOUND_CAPACITY);
        let mut send_times = MessageSendTimes::default();
        let message = Some(ClientMessage::Open(SessionOpen {
            session_id,
            reattach: Some(proto_duration(REATTACH)),
            explicit_close: true,
            ..SessionOpen::default()
        }));
        send_times.on_send(seq, clock::now());
        // Cannot fail: the channel is still empty.
        let _ = outbound.try_send(SessionRequest { seq, message });

        // The stream must never end, because a proxy may release all leases after a half-close.
        let requests = futures::stream::poll_fn(move |context| match unsent.poll_recv(context) {
            Poll::Ready(Some(message)) => Poll::Ready(Some(message)),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        });
        let response = LockServiceClient::new(calls.clone())
            .session(requests)
            .await
            .map_err(|status| status_reason(&status))?;

        let mut session = Self {
            _socket: socket,
            channel: calls,
            outbound,
            inbound: response.into_inner(),
            proxy,
            token,
        };

        let mut response = session.next_opened().await?;
        while response.more {
            let page = session.next_opened().await?;
            response.leases.extend(page.leases);
            response.more = page.more;
        }
        Ok(OpenedSession { session, send_times, response })
    }

    async fn next_opened(&mut self) -> Result<SessionOpened, ErrorMessage> {
        match self.next().await?.message {
            Some(ProxyMessage::Opened(opened)) => Ok(opened),
            _ => Err("protocol error: the session did not start with SessionOpened".to_owned()),
        }
    }

    /// Receives the next message, or returns the reason why the session ended. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<SessionResponse, ErrorMessage> {
        match self.inbound.message().await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err("the proxy ended the session".to_owned()),
            Err(status) => Err(status_reason(&status)),
        }
    }

    /// Returns the channel for sending messages to the proxy.
    ///
    /// Reserve channel capacity before building a message. Lease validity is measured from the time
    /// at which the message is built, so waiting afterwards would shorten the lease.
    pub(super) fn outbound(&self) -> mpsc::Sender<SessionRequest> {
        self.outbound.clone()
    }

    /// Returns whether the bearer token in the token file has changed since this session was
    /// opened.
    pub(super) fn has_stale_token(&self) -> bool {
        self.proxy.token().is_some_and(|token| Some(token) != self.token)
    }

    /// Releases a lease with a unary call. The future does not borrow the session.
    pub(super) fn release(
        &self,
        request: ReleaseRequest,
        time_limit: Duration,
    ) -> impl Future<Output = Result<ReleaseOutcome, ReleaseFailure>> + use<> {
        release(self.channel.clone(), self.proxy.clone(), request, time_limit)
    }

    /// Sends the final message and waits for the proxy to end the stream.
    pub(super) async fn close(mut self, last: SessionRequest) {
        if self.outbound.send(last).await.is_ok() {
            while self.next().await.is_ok() {}
        }
    }
}

/// Formats the status of a failed gRPC call for an error message. For a transport error, returns
/// only the underlying cause, which would otherwise appear twice.
fn status_reason(status: &Status) -> ErrorMessage {
    reason(std::error::Error::source(status).unwrap_or(status))
}

/// Connects to `proxy`. Returns a gRPC channel and a guard that shuts down the socket on drop.
///
/// The channel never reconnects.
///
/// An automatic reconnect would create a connection that the guard does not control.
async fn connect(proxy: &Proxy) -> Result<(Calls, SocketGuard), ErrorMessage> {
    // The outer `Option` stays `Some` after the guard is taken, which rejects a second connection.
    let first_socket = Arc::new(Mutex::new(None));
    let slot = first_socket.clone();
    let path = proxy.socket().map(Path::to_owned);
    let connector = tower::service_fn(move |uri: Uri| {
        let slot = slot.clone();
        let path = path.clone();
        async move {
            let (stream, socket) = dial(&uri, path.as_deref()).await?;
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            if slot.is_some() {
                return Err(io::Error::other("the session's connection was lost"));
            }
            *slot = Some(Some(socket));
            Ok(TokioIo::new(stream))
        }
    });

    let endpoint = proxy.endpoint()?;
    let endpoint = endpoint
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);
    let channel =
        endpoint.connect_with_connector(connector).await.map_err(|error| reason(&error))?;

    let socket =
        first_socket.lock().unwrap_or_else(PoisonError::into_inner).as_mut().and_then(Option::take);
    let calls = proxy.calls(channel)?;
    let socket = socket.ok_or("the connection to the proxy was not established")?;
    Ok((calls, socket))
}

/// Sends a health check, which needs no credentials, and waits for any response.
async fn round_trip(calls: Calls) -> Result<(), ErrorMessage> {
    const EMPTY_GRPC_MESSAGE: &str = "\0\0\0\0\0";

    let request = http::Request::post("/grpc.health.v1.Health/Check")
        .version(http::Version::HTTP_2)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(EMPTY_GRPC_MESSAGE.to_owned()))
        .map_err(|error| reason(&error))?;
    calls.oneshot(request).await.map(drop).map_err(|error| reason(&error))
}

/// Sends a release on `calls`, or on a new connection to `proxy` if `calls` does not accept it.
///
/// A load balancer sends `GOAWAY` when it reloads, or after some number of requests. The session's
/// stream then continues, so no failover replaces the connection, but every new call on it fails.
async fn release(
    calls: Calls,
    proxy: Proxy,
    request: ReleaseRequest,
    time_limit: Duration,
) -> Result<ReleaseOutcome, ReleaseFailure> {
    let send = |calls| {
        let request = request.clone();
        timeout(time_limit, async move { LockServiceClient::new(calls).release(request).await })
    };

    let mut response = send(calls).await;
    if matches!(&response, Ok(Err(status)) if is_unprocessed(status)) {
        let Ok(Ok((calls, _socket))) = timeout(time_limit, connect(&proxy)).await else {
            return Err(ReleaseFailure::NoEffect);
        };
        response = send(calls).await;
    }

    let response = response.map_err(|_| ReleaseFailure::InDoubt)?;
    match response.map_err(|status| release_failure(&status))?.into_inner().outcome() {
        ReleaseOutcome::Unspecified => Err(ReleaseFailure::InDoubt),
        outcome => Ok(outcome),
    }
}

fn release_failure(status: &Status) -> ReleaseFailure {
    match status.code() {
        _ if is_unprocessed(status) => ReleaseFailure::NoEffect,
        Code::InvalidArgument => ReleaseFailure::Invalid(status.message().to_owned()),
        Code::ResourceExhausted | Code::Unauthenticated | Code::PermissionDenied => {
            ReleaseFailure::NoEffect
        }
        // Tonic reports a gateway's HTTP status only in the message.
        Code::Unavailable if status.message().ends_with("HTTP status code 429") => {
            ReleaseFailure::NoEffect
        }
        _ => ReleaseFailure::InDoubt,
    }
}

/// Returns whether a call was never sent, or the peer guarantees that it did not process the call
/// (RFC 9113, section 8.7).
fn is_unprocessed(status: &Status) -> bool {
    // h2 reports a `GOAWAY` only to the streams above its last stream ID.
    let is_refused = |error: &h2::Error| {
        error.is_remote()
            && (error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM))
    };

    let mut causes =
        std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| {
        cause.is::<tonic::ConnectError>()
            || cause.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || cause.downcast_ref().is_some_and(is_refused)
    })
}

/// Makes one unary call. Uses a new connection, so that a stalled session cannot delay the call.
pub(super) async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
    proxy: &Proxy,
    call: impl FnOnce(LockServiceClient<Calls>) -> F,
    time_limit: Duration,
) -> Result<T, Status> {
    let call = async {
        let (calls, _socket) = connect(proxy).await.map_err(Status::unavailable)?;
        call(LockServiceClient::new(calls)).await
    };

    match timeout(time_limit, call).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(Status::unavailable(format!("no response within {time_limit:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const LOCK_ID: &str = "the lock ID";
    const TIME_LIMIT: Duration = Duration::from_secs(60);

    /// Reads a release from the first connection, and responds with a `GOAWAY` that names
    /// `last_stream`. Rejects the calls of later connections as invalid, which identifies them.
    async fn go_away_once(listener: TcpListener, last_stream: u8) {
        let (mut first, _) = listener.accept().await.unwrap();
        let mut received = Vec::new();
        while !String::from_utf8_lossy(&received).contains(LOCK_ID) {
            assert_ne!(first.read_buf(&mut received).await.unwrap(), 0);
        }

        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let go_away = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last_stream, 0, 0, 0, 0];
        first.write_all(&[settings.as_slice(), &go_away].concat()).await.unwrap();
        first.shutdown().await.unwrap();

        loop {
            let (socket, _) = listener.accept().await.unwrap();
            let Ok(mut connection) = h2::server::handshake(socket).await else { continue };
            let mut requests = Vec::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                requests.push(request);
                respond
                    .send_response(Status::invalid_argument("resent").into_http(), true)
                    .unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_release_is_resent_on_a_new_connection_only_if_it_was_not_processed() {
        let resent = || ReleaseFailure::Invalid("resent".to_owned());
        for (last_stream, expected) in [(0, resent()), (1, ReleaseFailure::InDoubt)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let proxy = Proxy::parse(&address, &Arc::default()).unwrap();
            tokio::spawn(go_away_once(listener, last_stream));

            let (calls, _socket) = connect(&proxy).await.unwrap();
            let request = ReleaseRequest { lock_id: LOCK_ID.to_owned(), keep_for: None };
            let send = || release(calls.clone(), proxy.clone(), request.clone(), TIME_LIMIT);

            assert_eq!(send().await, Err(expected), "the last processed stream is {last_stream}");
            assert_eq!(send().await, Err(resent()), "the connection accepts no further call");
        }
    }

    #[tokio::test]
    async fn a_release_without_a_connection_has_no_effect() {
        let refuse = tower::service_fn(async |_: Uri| {
            Err::<TokioIo<TcpStream>, _>(io::Error::other("lost"))
        });
        let channel = tonic::transport::Endpoint::from_static("http://proxy.invalid")
            .connect_with_connector_lazy(refuse);
        let response = LockServiceClient::new(channel).release(ReleaseRequest::default()).await;
        assert_eq!(release_failure(&response.unwrap_err()), ReleaseFailure::NoEffect);
        assert_eq!(release_failure(&Status::resource_exhausted("")), ReleaseFailure::NoEffect);
        assert_eq!(release_failure(&Status::unavailable("no quorum")), ReleaseFailure::InDoubt);
    }
}
