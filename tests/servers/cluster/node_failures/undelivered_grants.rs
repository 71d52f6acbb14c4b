//! Tests that the proxy releases a granted lease if it cannot send the response.
//!
//! The clients use raw HTTP/2 with a flow-control window of zero, so the response body cannot have
//! been written when they disconnect.

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::*;

/// An HTTP/2 connection that receives no response bodies until its flow-control window is opened.
struct ZeroWindowConnection {
    requests: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
    open_window: oneshot::Sender<()>,
}

async fn connect(proxy: &Proxy) -> ZeroWindowConnection {
    let stream = TcpStream::connect(proxy.grpc).await.unwrap();
    let (requests, mut connection) =
        h2::client::Builder::new().initial_window_size(0).handshake(stream).await.unwrap();

    let (open_window, opened) = oneshot::channel();
    let connection = tokio::spawn(async move {
        tokio::select! {
            ended = &mut connection => return ended,
            opened = opened => if opened.is_ok() { connection.set_initial_window_size(65_535)? },
        }
        connection.await
    });
    ZeroWindowConnection { requests, connection, open_window }
}

/// Sends an `Acquire` request on a new stream.
async fn send(
    requests: &SendRequest<Bytes>,
    proxy: &Proxy,
    name: &str,
) -> (ResponseFuture, SendStream<Bytes>) {
    let head = http::Request::post(format!("{}/redlock.v1.LockService/Acquire", proxy.url()))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .unwrap();

    let message = long_lease_request(name).encode_to_vec();
    let mut body = BytesMut::new();
    body.put_u8(0);
    body.put_u32(u32::try_from(message.len()).unwrap());
    body.put_slice(&message);

    let (response, mut sender) =
        requests.clone().ready().await.unwrap().send_request(head, false).unwrap();
    sender.send_data(body.freeze(), true).unwrap();
    (response, sender)
}

struct DeliveryFixture {
    cluster: Cluster,
    proxy: Proxy,
}

impl DeliveryFixture {
    async fn set_up() -> Self {
        let cluster = Deployment::nodes(5).patient().bootstrap().await;
        let proxy = start_warm(cluster.proxy().flags(&NO_TIMEOUTS)).await;
        Self { cluster, proxy }
    }

    async fn abandoned(&self) -> f64 {
        self.proxy.metric(ABANDONED_ATTEMPTS).await
    }

    fn leases(&self) -> usize {
        self.cluster.nodes[0].keys().len()
    }

    /// Acquires `count` locks whose response headers arrive but whose bodies are blocked. Returns
    /// once the proxy is idle and the leases are stored.
    async fn acquire_undelivered(
        &self,
        requests: &SendRequest<Bytes>,
        count: usize,
    ) -> Vec<(RecvStream, SendStream<Bytes>)> {
        let mut streams = Vec::new();
        for number in 0..count {
            let (response, sender) = send(requests, &self.proxy, &format!("orders/{number}")).await;
            let response = response.await.unwrap();
            assert_eq!(response.status(), 200);
            assert!(!response.headers().contains_key("grpc-status"), "{response:?}");
            streams.push((response.into_body(), sender));
        }

        self.proxy.idle().await;
        until("the leases to be stored", || async { (self.leases() == count).then_some(()) }).await;
        streams
    }
}

#[tokio::test]
async fn unsent_grants_are_released_when_the_stream_is_reset() {
    let fixture = DeliveryFixture::set_up().await;
    let stalled = connect(&fixture.proxy).await;
    let mut streams = fixture.acquire_undelivered(&stalled.requests, 50).await;

    // Reset half of the streams. The other leases must remain.
    for (_, sender) in &mut streams[..25] {
        sender.send_reset(Reason::CANCEL);
    }
    until("25 leases to be released", || async {
        (fixture.abandoned().await == 25.0 && fixture.leases() == 25).then_some(())
    })
    .await;
    fixture.proxy.idle().await;
    let kept = fixture.cluster.nodes[0].keys();
    assert!((25..50).all(|number| kept.contains(&format!("lock:orders/{number}"))), "{kept:?}");

    drop(streams);
    fixture.proxy.wait_for_metric(ABANDONED_ATTEMPTS, 50).await;
    fixture.cluster.wait_for_no_keys().await;
}

#[tokio::test]
async fn unsent_grants_are_released_when_the_connection_closes() {
    let fixture = DeliveryFixture::set_up().await;
    let stalled = connect(&fixture.proxy).await;
    let streams = fixture.acquire_undelivered(&stalled.requests, 20).await;

    // Aborting the task drops the socket without a GOAWAY.
    stalled.connection.abort();
    let _ = stalled.connection.await;

    fixture.proxy.wait_for_metric(ABANDONED_ATTEMPTS, 20).await;
    fixture.cluster.wait_for_no_keys().await;
    fixture.proxy.idle().await;
    drop(streams);
}

#[tokio::test]
async fn grants_that_are_sent_late_stay_held() {
    let fixture = DeliveryFixture::set_up().await;
    let stalled = connect(&fixture.proxy).await;
    let streams = fixture.acquire_undelivered(&stalled.requests, 20).await;

    stalled.open_window.send(()).unwrap();
    let mut leases = Vec::new();
    for (mut body, sender) in streams {
        let mut response = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data.unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            response.put(data);
        }
        let trailers = body.trailers().await.unwrap().unwrap();
        assert_eq!(trailers["grpc-status"], "0");

        let response = proto::AcquireResponse::decode(&response[5..]).unwrap();
        let Some(acquire_response::Outcome::Granted(grant)) = response.outcome else {
            panic!("{response:?}")
        };
        leases.push(grant.lock_id);
        drop(sender);
    }

    // Once a grant has been sent, a disconnect must not release it.
    stalled.connection.abort();
    let _ = stalled.connection.await;
    fixture.proxy.idle().await;
    assert_eq!(fixture.abandoned().await, 0.0);
    assert_eq!(fixture.leases(), 20);

    let mut client = fixture.proxy.client().await;
    for lock_id in leases {
        assert_eq!(release(&mut client, &lock_id).await, ReleaseOutcome::Released);
    }
    fixture.cluster.wait_for_no_keys().await;
}
