//! Tests unusual but valid client behaviour on a single HTTP/2 connection.

use std::assert_matches;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use redlockd::proto::{SessionKeepAlive, SessionRequest, session_request, session_response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code;

use crate::support::*;

/// Opens a connection and sends only the headers of an `Acquire` request.
async fn send_acquire_headers(
    proxy: &Proxy,
    timeout: Option<&str>,
) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
    let stream = TcpStream::connect(proxy.grpc).await.unwrap();
    let (requests, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);

    let mut head = http::Request::post("http://proxy/redlock.v1.LockService/Acquire")
        .header("content-type", "application/grpc");
    if let Some(timeout) = timeout {
        head = head.header("grpc-timeout", timeout);
    }
    requests.ready().await.unwrap().send_request(head.body(()).unwrap(), false).unwrap()
}

#[tokio::test]
async fn incomplete_request_times_out() {
    let deployment = Deployment::nodes(3).patient().start().await;

    for timeout in [Some("200m"), None] {
        let (response, mut body) = send_acquire_headers(&deployment.proxy, timeout).await;
        body.send_data(Bytes::from_static(&[0, 0]), false).unwrap();

        let response =
            tokio::time::timeout(TEST_TIMEOUT, response).await.expect("an answer").unwrap();
        assert_eq!(
            Code::from_bytes(response.headers()["grpc-status"].as_bytes()),
            Code::DeadlineExceeded
        );
    }
}

#[tokio::test]
async fn silent_connection_is_closed() {
    let deployment = Deployment::nodes(3).patient().start().await;

    let mut silent = TcpStream::connect(deployment.proxy.grpc).await.unwrap();
    let read = tokio::time::timeout(TEST_TIMEOUT, silent.read(&mut [0; 1])).await.expect("an end");
    assert_matches!(read, Ok(0) | Err(_));
}

/// Encodes an HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Reads frames until a PING is acknowledged. Returns `false` on GOAWAY or when the connection
/// closes.
async fn receives_ping_ack(stream: &mut TcpStream) -> bool {
    loop {
        let mut head = [0; 9];
        if stream.read_exact(&mut head).await.is_err() {
            return false;
        }

        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload).await.unwrap();
        match head[3] {
            6 if head[4] & 1 == 1 => return true,
            7 => return false,
            _ => {}
        }
    }
}

#[tokio::test]
async fn immediately_cancelled_streams_do_not_close_the_connection() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let mut stream = TcpStream::connect(deployment.proxy.grpc).await.unwrap();

    // HPACK encoding of POST and http, then the path and authority with names from the static
    // table.
    let path = b"/redlock.v1.LockService/Acquire";
    let head = [&[0x83, 0x86, 0x04, path.len() as u8][..], path, &[0x01, 1, b'p']].concat();
    let mut bytes = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat();
    for number in 0..100 {
        let id = 2 * number + 1;
        bytes.extend(frame(1, 4, id, &head));
        // CANCEL.
        bytes.extend(frame(3, 0, id, &[0, 0, 0, 8]));
    }
    bytes.extend(frame(6, 0, 0, &[1; 8]));

    // Write everything at once, so that each stream is reset before the proxy has handled it.
    stream.write_all(&bytes).await.unwrap();
    let acknowledged = tokio::time::timeout(TEST_TIMEOUT, receives_ping_ack(&mut stream)).await;
    assert!(acknowledged.expect("a response"));
}

/// Many HTTP/2 servers limit a connection to 100 or 200 concurrent streams.
#[tokio::test]
async fn one_connection_supports_a_thousand_waiters() {
    const CALLS: u32 = 1_000;

    let deployment = Deployment::nodes(3).patient().start().await;
    let mut client = deployment.proxy.client().await;
    let request = redlockd::proto::AcquireRequest { ttl: seconds(240), ..request_for("orders/42") };
    let first = granted(&mut client, request).await;

    let mut calls = JoinSet::new();
    for _ in 0..CALLS {
        let mut client = client.clone();
        let request =
            redlockd::proto::AcquireRequest { wait: seconds(1_000), ..request_for("orders/42") };
        calls.spawn(async move { client.acquire(request).await });
    }

    deployment.proxy.wait_for_metric("redlock_waiters", CALLS).await;
    assert!(calls.try_join_next().is_none());
    assert!(is_held(&mut client, &first.lock_id).await, "the connection serves others");
}

/// The proxy applies backpressure to a session client that does not read its responses, but must
/// not disconnect it.
#[tokio::test]
async fn session_survives_a_client_that_reads_late() {
    const ACQUIRES: u32 = 3_000;
    const KEEP_ALIVES: u32 = 4_000;

    let deployment = Deployment::nodes(3).patient().start().await;

    let stream = TcpStream::connect(deployment.proxy.grpc).await.unwrap();
    let (requests, mut connection) = h2::client::Builder::new()
        .initial_window_size(0)
        .handshake::<_, Bytes>(stream)
        .await
        .unwrap();
    let (open_window, window_requested) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        tokio::select! {
            _ = &mut connection => return,
            _ = window_requested => connection.set_initial_window_size(1 << 20).unwrap(),
        }
        let _ = connection.await;
    });

    let head = http::Request::post("http://proxy/redlock.v1.LockService/Session")
        .header("content-type", "application/grpc");
    let (response, mut body) =
        requests.ready().await.unwrap().send_request(head.body(()).unwrap(), false).unwrap();

    // The empty name is invalid, so each request gets an immediate failure response.
    let invalid_acquire = |seq| SessionRequest {
        seq,
        message: Some(
            session_request::Message::Acquire(redlockd::proto::SessionAcquire::default()),
        ),
    };
    let keep_alive = |seq| SessionRequest {
        seq,
        message: Some(session_request::Message::KeepAlive(SessionKeepAlive {})),
    };

    for seq in 1..=ACQUIRES + KEEP_ALIVES {
        let message =
            if seq <= ACQUIRES { invalid_acquire(seq.into()) } else { keep_alive(seq.into()) }
                .encode_to_vec();
        let mut framed = BytesMut::new();
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.len()).unwrap());
        framed.put_slice(&message);
        body.send_data(framed.freeze(), false).unwrap();
    }
    let mut responses = response.await.unwrap().into_body();

    // Open the flow-control window to receive the blocked responses.
    open_window.send(()).unwrap();
    let mut unread = BytesMut::new();
    let mut refused = 0;
    while refused < ACQUIRES {
        let data = tokio::time::timeout(TEST_TIMEOUT, responses.data())
            .await
            .expect("more")
            .expect("no end")
            .unwrap();
        responses.flow_control().release_capacity(data.len()).unwrap();
        unread.put(data);

        while let Some(length) =
            unread.get(1..5).map(|length| u32::from_be_bytes(length.try_into().unwrap()) as usize)
            && unread.len() >= 5 + length
        {
            let bytes = unread.split_to(5 + length).split_off(5);
            let message = redlockd::proto::SessionResponse::decode(bytes).unwrap().message;
            refused += u32::from(matches!(message, Some(session_response::Message::Failed(_))));
        }
    }
}
