//! Tests that one client can use only a bounded share of a proxy's memory and capacity.

use std::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use redlockd::proto::{AcquireRequest, ListRequest, RenewRequest, WatchRequest};
use tokio::net::TcpSocket;
use tonic::Code;

use crate::support::*;

/// Maximum growth of the proxy's resident memory that one connection may cause, in KiB.
const MAX_GROWTH_KIB: u64 = 48 * 1024;

/// Opens a raw HTTP/2 connection from the local address `from`, with a stream flow-control window
/// of `window` bytes.
pub async fn connect(proxy: SocketAddr, from: &str, window: u32) -> SendRequest<Bytes> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(from.parse().unwrap(), 0)).unwrap();
    let stream = socket.connect(proxy).await.unwrap();
    let mut builder = h2::client::Builder::new();
    // By default, h2 closes a connection that has about 150 small unread responses.
    builder.initial_window_size(window).data_frame_budget(usize::MAX / 2);
    let (requests, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    requests
}

/// Sends the headers of a request, and returns its response and the stream for its body.
pub async fn open_stream(
    requests: &SendRequest<Bytes>,
    head: http::request::Builder,
) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
    let mut requests = requests.clone().ready().await.unwrap();
    requests.send_request(head.body(()).unwrap(), false).unwrap()
}

async fn start_request(
    requests: &SendRequest<Bytes>,
    method: &str,
) -> (ResponseFuture, SendStream<Bytes>) {
    try_start_request(requests, method).await.unwrap()
}

/// Sends the headers of a gRPC request. Fails if the proxy has closed the connection.
pub async fn try_start_request(
    requests: &SendRequest<Bytes>,
    method: &str,
) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
    let head = http::Request::post(format!("http://proxy/{method}"))
        .header("content-type", "application/grpc")
        .body(())
        .unwrap();
    requests.clone().ready().await?.send_request(head, false)
}

pub async fn call(
    requests: &SendRequest<Bytes>,
    method: &str,
    message: &impl Message,
) -> ResponseFuture {
    let (response, mut body) = start_request(requests, method).await;
    send_message(&mut body, message);
    response
}

/// Sends `message` as the whole body of a gRPC request.
fn send_message(body: &mut SendStream<Bytes>, message: &impl Message) {
    let message = message.encode_to_vec();
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(u32::try_from(message.len()).unwrap());
    framed.put_slice(&message);

    body.send_data(framed.freeze(), true).unwrap();
}

/// Returns the response body, or the status code as `Err` if the response is trailers-only.
pub async fn body_or_status(response: ResponseFuture) -> Result<RecvStream, Code> {
    let response = tokio::time::timeout(TEST_TIMEOUT, response).await.expect("an answer").unwrap();
    match response.headers().get("grpc-status") {
        Some(status) => Err(Code::from_bytes(status.as_bytes())),
        None => Ok(response.into_body()),
    }
}

const WATCH: &str = "redlock.v1.LockService/Watch";
const LIST: &str = "redlock.v1.LockService/List";

#[tokio::test]
#[cfg_attr(target_os = "linux", ignore = "slow")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn incomplete_requests_are_limited_for_every_service() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let requests = connect(proxy.grpc, "127.0.0.1", 65_535).await;

    for method in [
        "redlock.v1.OperatorService/ListNodes",
        "grpc.health.v1.Health/Check",
        "redlock.v1.LockService/Get",
    ] {
        let (response, mut body) = start_request(&requests, method).await;
        // The length prefix announces a 4 MiB message.
        body.send_data(Bytes::from_static(&[0, 0, 0x40, 0, 0]), false).unwrap();
        assert_eq!(body_or_status(response).await.unwrap_err(), Code::InvalidArgument, "{method}");
    }

    let before = proxy.resident_kib();
    let mut unfinished = Vec::new();
    for _ in 0..20_000 {
        unfinished.push(start_request(&requests, "redlock.v1.OperatorService/ListNodes").await);
    }

    let (last, _body) = unfinished.pop().unwrap();
    assert_eq!(body_or_status(last).await.err(), Some(Code::ResourceExhausted));
    let growth = proxy.resident_kib().saturating_sub(before);
    assert!(growth < MAX_GROWTH_KIB, "{growth} KiB for {} unfinished requests", unfinished.len());

    let other = connect(proxy.grpc, "127.0.0.2", 65_535).await;
    let response = call(&other, LIST, &ListRequest::default()).await;
    assert!(body_or_status(response).await.is_ok(), "others are served");
}

/// Node.js sends a burst of calls in this order.
#[tokio::test]
#[ignore = "slow"]
async fn lock_calls_are_served_if_all_their_headers_precede_their_bodies() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let requests = connect(deployment.proxy.grpc, "127.0.0.1", 65_535).await;
    let lock_id = granted(&mut deployment.proxy.client().await, request_for("a")).await.lock_id;

    let mut calls = Vec::new();
    for _ in 0..1_500 {
        calls.push(start_request(&requests, "redlock.v1.LockService/Renew").await);
    }
    // The response to a later call shows that the proxy has read all headers.
    assert!(body_or_status(call(&requests, LIST, &ListRequest::default()).await).await.is_ok());

    let renewal = RenewRequest { lock_id, ..RenewRequest::default() };
    for (_, body) in &mut calls {
        send_message(body, &renewal);
    }
    for (response, _) in calls {
        assert_eq!(body_or_status(response).await.err(), None);
    }
}

#[cfg(all(feature = "mimalloc", target_os = "linux"))]
#[tokio::test]
#[ignore = "slow"]
async fn a_quiet_proxy_returns_the_memory_of_a_burst() {
    let deployment = Deployment::nodes(1).patient().start().await;
    let proxy = &deployment.proxy;
    granted(&mut proxy.client().await, AcquireRequest { ttl: seconds(200), ..request_for("a") })
        .await;
    let before = proxy.resident_kib();

    let requests = connect(proxy.grpc, "127.0.0.1", 65_535).await;
    let waiter = AcquireRequest { wait: seconds(200), ..request_for("a") };
    let mut waiters = Vec::new();
    for _ in 0..4_000 {
        waiters.push(call(&requests, "redlock.v1.LockService/Acquire", &waiter).await);
    }
    proxy.wait_for_metric("redlock_waiters", 4_000).await;
    let halfway = before.midpoint(proxy.resident_kib());

    drop((waiters, requests));
    until("the return of the memory", || async { (proxy.resident_kib() < halfway).then_some(()) })
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn unread_responses_use_bounded_memory() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let proxy = &deployment.proxy;
    let mut client = proxy.client().await;

    for number in 0..1_000 {
        let request =
            AcquireRequest { ttl: seconds(240), ..request_for(&format!("{number:0500}")) };
        granted(&mut client, request).await;
    }

    let before = proxy.resident_kib();
    let requests = connect(proxy.grpc, "127.0.0.1", 0).await;
    let request = ListRequest { page_size: 1_000, ..Default::default() };
    let mut unread = Vec::new();
    let mut refused = 0;
    while refused < 10 {
        assert!(unread.len() < 1_000, "unread responses are not limited");
        match body_or_status(call(&requests, LIST, &request).await).await {
            Ok(response) => unread.push(response),
            Err(code) => {
                assert_eq!(code, Code::ResourceExhausted);
                refused += 1;
            }
        }
    }

    assert!(unread.len() > 5, "a few unread responses are allowed");
    let growth = proxy.resident_kib().saturating_sub(before);
    assert!(growth < MAX_GROWTH_KIB, "{growth} KiB for {} unread lists", unread.len());

    let other = granted(&mut client, request_for("other")).await;
    assert!(is_held(&mut client, &other.lock_id).await);

    drop(unread);
    until("the connection to be served again", || async {
        body_or_status(call(&requests, LIST, &ListRequest::default()).await)
            .await
            .is_ok()
            .then_some(())
    })
    .await;
}

#[tokio::test]
#[cfg_attr(target_os = "linux", ignore = "slow")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2")]
async fn client_at_the_watch_limit_leaves_capacity_for_others() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let noisy = connect(deployment.proxy.grpc, "127.0.0.1", 65_535).await;

    let mut watches = Vec::new();
    loop {
        match body_or_status(call(&noisy, WATCH, &WatchRequest::default()).await).await {
            Ok(mut watch) => {
                // Read the initial `complete` event.
                watch.data().await.unwrap().unwrap();
                watches.push(watch);
            }
            Err(code) => break assert_eq!(code, Code::ResourceExhausted),
        }
    }
    assert_eq!(watches.len(), 1_000, "the documented limit applies");

    let quiet = connect(deployment.proxy.grpc, "127.0.0.2", 65_535).await;
    assert!(body_or_status(call(&quiet, WATCH, &WatchRequest::default()).await).await.is_ok());
}

#[tokio::test]
#[ignore = "slow"]
async fn unsupported_content_type_acquires_no_lock() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let requests = connect(proxy.grpc, "127.0.0.1", 65_535).await;

    for content_type in ["text/plain", "application/json+grpc", "application/grpcx"] {
        let head = http::Request::post("http://proxy/redlock.v1.LockService/Acquire")
            .header("content-type", content_type);
        let (response, mut body) = open_stream(&requests, head).await;
        body.send_data(Bytes::from_static(b"\0\0\0\0\x03\x0a\x01x"), true).unwrap();
        assert_eq!(response.await.unwrap().status(), 415, "{content_type}");
    }

    cluster.wait_for_no_keys().await;
}

/// A streaming RPC reports the error in its trailers.
#[tokio::test]
#[ignore = "slow"]
async fn oversized_session_message_is_rejected() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let requests = connect(deployment.proxy.grpc, "127.0.0.1", 65_535).await;

    let (response, mut body) = start_request(&requests, "redlock.v1.LockService/Session").await;
    let mut responses = body_or_status(response).await.unwrap();

    // The length prefix announces a 4 MiB message.
    body.send_data(Bytes::from_static(&[0, 0, 0x40, 0, 0]), false).unwrap();
    while responses.data().await.is_some() {}

    let trailers = tokio::time::timeout(TEST_TIMEOUT, responses.trailers())
        .await
        .expect("an end")
        .unwrap()
        .expect("trailers");
    assert_eq!(Code::from_bytes(trailers["grpc-status"].as_bytes()), Code::InvalidArgument);
}
