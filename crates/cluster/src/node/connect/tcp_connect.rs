//! Connects to a hostname by racing its IP addresses with staggered starts (Happy Eyeballs).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redlock_types::dns;
use redlockd_engine::nodes::node_identity::EndpointStatus;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// How long to wait for a connection to one IP address before also trying the host's next address
/// (RFC 8305).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The duration from which a lookup's answer serves later attempts, unless these have less time.
pub(super) const SLOW_LOOKUP: Duration = Duration::from_secs(2);

/// Connects to the first address of `host` that accepts, trying them in resolver order.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    connect_any(dns::resolve(host, port, SLOW_LOOKUP).await?).await
}

/// Resolves `host` to an address that accepts connections. A single address is returned without
/// testing it.
pub async fn resolve_reachable(host: &str, port: u16) -> io::Result<SocketAddr> {
    let addresses = dns::resolve(host, port, SLOW_LOOKUP).await?;
    match addresses.as_slice() {
        [only] => Ok(*only),
        _ => connect_any(addresses).await?.peer_addr(),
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

/// Connects to the first of `addresses` that accepts.
pub(super) async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut remaining = addresses.into_iter();
    let mut attempts = FuturesUnordered::from_iter(remaining.next().map(TcpStream::connect));
    let mut error = io::Error::new(
        io::ErrorKind::NotFound,
        "the Redis hostname resolves to no address; check the hostname and its DNS records",
    );
    loop {
        tokio::select! {
            biased;
            tried = attempts.next() => match tried {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(refused)) => error = refused,
                // Every address has failed.
                None if remaining.len() == 0 => return Err(error),
                None => {}
            },
            () = sleep(CONNECTION_ATTEMPT_DELAY), if remaining.len() > 0 => {}
        }
        attempts.extend(remaining.next().map(TcpStream::connect));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs a backlog of 0")]
    async fn refused_or_unresponsive_address_falls_through_to_the_next() {
        let good = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refuses = closed.local_addr().unwrap();
        drop(closed);
        // A listener with a full accept queue, so further connection attempts hang.
        let silent =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        silent.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        silent.listen(0).unwrap();
        let waits = silent.local_addr().unwrap().as_socket().unwrap();
        let _queue = [TcpStream::connect(waits).await.unwrap()];
        let last = good.local_addr().unwrap();
        assert_eq!(
            connect_any(vec![refuses, waits, last]).await.unwrap().peer_addr().unwrap(),
            last
        );
        assert!(connect_any(vec![refuses, refuses]).await.is_err());
        assert!(connect_any(Vec::new()).await.unwrap_err().to_string().contains("no address"));
    }
}
