//! Tests which unanswered requests the kernel may still deliver after the client has ended.

use redlockd::client::Lease;
use tokio::io::{AsyncReadExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;

use super::*;

/// Ends a client whose last request is unanswered. Returns whether it has reset its connection.
async fn is_reset_after<F>(
    proxy: &Proxy,
    name: &str,
    request: impl FnOnce(Client, Lease) -> F,
) -> bool
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let builder = Client::builder([listener.local_addr().unwrap().to_string()]);
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();

    let name = name.to_owned();
    let start = runtime.spawn(async move {
        let client = builder.open_timeout(LONG).patience(LONG).connect().await.unwrap();
        let lease = client.lock(name).ttl(LONG).wait(LONG).acquire().await.unwrap();
        (client, lease)
    });
    let (mut socket, _) = listener.accept().await.unwrap();
    let mut upstream = TcpStream::connect(proxy.grpc).await.unwrap();
    let (client, lease) = tokio::select! {
        started = start => started.unwrap(),
        ended = copy_bidirectional(&mut socket, &mut upstream) => panic!("{ended:?}"),
    };

    runtime.spawn(request(client, lease));
    skip_to_data_frame(&mut socket).await;
    tokio::task::spawn_blocking(move || drop(runtime)).await.unwrap();

    // The reset can follow the end of the stream.
    socket.read_to_end(&mut Vec::new()).await.is_err() || socket.take_error().unwrap().is_some()
}

/// Reads HTTP/2 frames up to the next one that carries a message.
async fn skip_to_data_frame(socket: &mut TcpStream) {
    const DATA: u8 = 0;

    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header).await.unwrap();
        let [high, middle, low, kind, ..] = header;
        if kind == DATA {
            return;
        }

        let length = u32::from_be_bytes([0, high, middle, low]);
        socket.read_exact(&mut vec![0; length as usize]).await.unwrap();
    }
}

#[tokio::test]
async fn an_unanswered_acquire_is_discarded_but_a_release_is_not() {
    let Deployment { cluster: _cluster, proxy } = Deployment::nodes(1).patient().start().await;

    let acquire = async |client: Client, _lease| drop(client.lock("other").acquire().await);
    assert!(is_reset_after(&proxy, "a", acquire).await);

    let release = async |_client, lease: Lease| drop(lease.release().await);
    assert!(!is_reset_after(&proxy, "b", release).await);
}
