//! Connects to a host by racing its IP addresses with staggered starts (Happy Eyeballs).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The time after which the next address of a hostname is tried too (RFC 8305).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Returns the first connection that opens, so that a silent address does not block the others.
pub async fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::new(
        io::ErrorKind::NotFound,
        "the hostname resolves to no address; check the hostname and its DNS records",
    );

    for address in addresses {
        attempts.push(TcpStream::connect(*address));
        match timeout(NEXT_ADDRESS_DELAY, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) | Err(_) => {}
        }
    }

    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn a_refusing_or_silent_address_does_not_block_the_next_one() {
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (refusing, working) = (closed.local_addr().unwrap(), listener.local_addr().unwrap());

        // A listener with a full backlog ignores connection attempts.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let full = socket.listen(1).unwrap();
        let silent = full.local_addr().unwrap();
        let mut backlog = Vec::new();
        while let Ok(Ok(stream)) = timeout(NEXT_ADDRESS_DELAY, TcpStream::connect(silent)).await {
            backlog.push(stream);
        }
        drop(closed);

        let stream = connect_any(&[refusing, silent, working]).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), working);
        assert!(connect_any(&[refusing, refusing]).await.is_err());
        assert!(connect_any(&[]).await.unwrap_err().to_string().contains("no address"));
    }
}
