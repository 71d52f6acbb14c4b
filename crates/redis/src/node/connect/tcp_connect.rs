//! Tests whether the TCP addresses of a server accept connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use redlock_types::{dns, tcp};
use redlockd_engine::nodes::node_identity::EndpointStatus;
use tokio::net::TcpStream;

/// The duration from which a lookup's answer serves later attempts, unless these have less time.
pub(super) const SLOW_LOOKUP: Duration = Duration::from_secs(2);

/// Resolves `host` to an address that accepts connections. A single address is returned without
/// testing it.
pub(crate) async fn resolve_reachable(host: &str, port: u16) -> io::Result<SocketAddr> {
    let addresses = dns::resolve(host, port, SLOW_LOOKUP).await?;
    match addresses.as_slice() {
        [only] => Ok(*only),
        _ => tcp::connect_any(&addresses).await?.peer_addr(),
    }
}

/// Tries to connect to `endpoint`, which is `host:port` with an optional `/database`.
pub(in crate::node) async fn test_endpoint(endpoint: &str) -> EndpointStatus {
    let address = endpoint.split('/').next().unwrap_or_default();
    let Some((host, port)) = split_port(address) else { return EndpointStatus::Accepting };
    let connect = async {
        let addresses = dns::resolve(host, port, SLOW_LOOKUP).await?;
        TcpStream::connect(&addresses[..]).await
    };

    match connect.await.map_err(|error| error.kind()) {
        Err(io::ErrorKind::ConnectionRefused) => EndpointStatus::Refusing,
        Err(
            io::ErrorKind::TimedOut
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable,
        ) => EndpointStatus::Silent,
        // A local error, such as too many open files, is no evidence that the server is gone.
        _ => EndpointStatus::Accepting,
    }
}

fn split_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

pub(super) async fn is_refused(endpoint: &str) -> bool {
    test_endpoint(endpoint).await == EndpointStatus::Refusing
}
