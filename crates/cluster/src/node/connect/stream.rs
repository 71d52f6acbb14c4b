//! Opens the TCP, TLS and Unix byte streams to Redis servers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use super::{platform, tcp_connect};
use crate::node::address::topology::Topology;
use crate::node::address::{Location, ServerAddress, Transport};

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
    tcp_user_timeout: Duration,
) -> io::Result<(Box<dyn AsyncStream>, Option<SocketAddr>)> {
    match address.transport()? {
        Transport::Unix { path } => Ok((boxed(UnixStream::connect(path).await?), None)),
        Transport::Tcp { host, port, tls: is_encrypted } => {
            let stream = connect_tcp(host, *port, tcp_user_timeout).await?;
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

    let hosts = match address.topology() {
        Some(Topology::Slot { seeds: hosts, .. } | Topology::Sentinel { sentinels: hosts, .. }) => {
            hosts
        }
        None => return tcp_connect::is_refused(&address.label()).await,
    };
    for host in hosts {
        if !tcp_connect::is_refused(&host.to_string()).await {
            return false;
        }
    }
    true
}

/// Opens a TCP connection that Linux closes if data stays unacknowledged for `user_timeout`.
pub(super) async fn connect_tcp(
    host: &str,
    port: u16,
    user_timeout: Duration,
) -> io::Result<TcpStream> {
    let stream = tcp_connect::connect(host, port).await?;
    stream.set_nodelay(true)?;
    platform::set_tcp_user_timeout(&stream, user_timeout)?;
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
