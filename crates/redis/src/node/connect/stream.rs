//! Opens the TCP, TLS and Unix byte streams to Redis servers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use redlock_types::dns;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use super::{platform, tcp_connect};
use crate::node::address::{Location, ServerAddress, Transport};

/// The minimum value for the `TCP_USER_TIMEOUT` socket option.
///
/// The proxy's own timeout closes the connection sooner if a call gets no reply.
const MIN_TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a TCP connection that follow from the time limit of a connection attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TcpSettings {
    /// The duration from which a lookup leaves an attempt too little time. Its answer then serves
    /// later attempts.
    pub slow_lookup: Duration,
    /// The time after which Linux closes a connection whose data stays unacknowledged.
    pub user_timeout: Duration,
}

impl TcpSettings {
    pub(crate) fn new(connect_timeout: Duration) -> Self {
        Self {
            slow_lookup: (connect_timeout / 10 * 7).min(tcp_connect::SLOW_LOOKUP),
            user_timeout: connect_timeout.max(MIN_TCP_USER_TIMEOUT),
        }
    }
}

/// A TCP, TLS or Unix byte stream.
pub(super) trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for S {}

pub(super) fn boxed(stream: impl AsyncStream + 'static) -> Box<dyn AsyncStream> {
    Box::new(stream)
}

/// Connects to a server with a fixed address. Also returns the peer address of a TCP connection.
pub(super) async fn connect(
    address: &ServerAddress,
    tls: Option<ClientConfig>,
    settings: TcpSettings,
) -> io::Result<(Box<dyn AsyncStream>, Option<SocketAddr>)> {
    match address.transport()? {
        Transport::Unix { path } => Ok((boxed(UnixStream::connect(path).await?), None)),
        Transport::Tcp { host, port, tls: is_encrypted } => {
            let stream = connect_tcp(host, *port, settings).await?;
            let peer = stream.peer_addr().ok();
            let stream =
                if *is_encrypted { encrypt(stream, tls, host).await? } else { boxed(stream) };
            Ok((stream, peer))
        }
    }
}

/// Returns whether nothing listens at any host or socket in `address`.
pub(super) async fn is_refused(address: &ServerAddress) -> bool {
    if let Location::Fixed(Transport::Unix { path }) = &address.location {
        // A stopped server removes its socket.
        let signs = [io::ErrorKind::ConnectionRefused, io::ErrorKind::NotFound];
        return UnixStream::connect(path).await.is_err_and(|error| signs.contains(&error.kind()));
    }

    let Some(topology) = address.topology() else {
        return tcp_connect::is_refused(&address.label()).await;
    };
    for host in topology.hosts() {
        if !tcp_connect::is_refused(&host.to_string()).await {
            return false;
        }
    }
    true
}

/// Opens a TCP connection that is reset when it is dropped.
///
/// After an ordinary close, the kernel would keep retransmitting. A `SET` that the proxy has given
/// up could then arrive after its cleanup, which uses the next connection.
pub(super) async fn connect_tcp(
    host: &str,
    port: u16,
    settings: TcpSettings,
) -> io::Result<TcpStream> {
    let addresses = dns::resolve(host, port, settings.slow_lookup).await?;
    let stream = redlock_types::tcp::connect_any(&addresses).await?;

    stream.set_nodelay(true)?;
    stream.set_zero_linger()?;
    platform::set_tcp_user_timeout(&stream, settings.user_timeout)?;
    Ok(stream)
}

/// Starts TLS on `stream`, and verifies that the server's certificate is valid for `name`.
pub(super) async fn encrypt(
    stream: TcpStream,
    tls: Option<ClientConfig>,
    name: &str,
) -> io::Result<Box<dyn AsyncStream>> {
    let config = tls
        .ok_or_else(|| io::Error::other("the address uses rediss://, but TLS is not configured"))?;
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map(boxed)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_dropped_connection_is_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let stream =
            connect_tcp("127.0.0.1", port, TcpSettings::new(Duration::from_secs(60))).await;
        let (mut server, _) = listener.accept().await.unwrap();

        drop(stream.unwrap());

        assert_eq!(server.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}
