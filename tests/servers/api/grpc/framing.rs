//! Tests valid and malformed gRPC message framing, using a raw HTTP/2 client.

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use prost::Message;
use redlockd::proto::{AcquireResponse, acquire_response};
use tokio::net::TcpStream;
use tonic::Code;

use crate::support::*;

/// A gRPC response as received: the framed message (possibly empty), the status and the headers.
struct RawGrpcResponse {
    message: Bytes,
    code: Code,
    text: String,
    headers: http::HeaderMap,
}

impl RawGrpcResponse {
    fn is_granted(&self) -> bool {
        let Some(message) = self.message.get(5..) else { return false };
        let outcome = AcquireResponse::decode(message).unwrap().outcome;
        self.code == Code::Ok && matches!(outcome, Some(acquire_response::Outcome::Granted(_)))
    }
}

async fn connect(proxy: &Proxy) -> SendRequest<Bytes> {
    let (requests, connection) =
        h2::client::handshake(TcpStream::connect(proxy.grpc).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    requests
}

/// Sends an `Acquire` with extra `headers` and the body split into `frames`. Ends the stream with
/// an empty frame, as many clients do.
async fn acquire(
    requests: &SendRequest<Bytes>,
    headers: &[(&str, &str)],
    frames: &[Bytes],
) -> RawGrpcResponse {
    let mut head = http::Request::post("http://proxy/redlock.v1.LockService/Acquire")
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    for (name, value) in headers {
        head = head.header(*name, *value);
    }

    let (response, mut sender) = super::resource_limits::open_stream(requests, head).await;
    for frame in frames {
        sender.send_data(frame.clone(), false).unwrap();
    }
    sender.send_data(Bytes::new(), true).unwrap();

    let (head, mut body) = response.await.unwrap().into_parts();
    let mut message = BytesMut::new();
    while let Some(data) = body.data().await {
        message.extend_from_slice(&data.unwrap());
    }

    let trailers = body.trailers().await.unwrap().unwrap_or_default();
    let field = |name: &str| {
        trailers
            .get(name)
            .or(head.headers.get(name))
            .map(|value| value.to_str().unwrap().to_owned())
    };
    let code = Code::from_bytes(field("grpc-status").expect("a status").as_bytes());
    let text = field("grpc-message").unwrap_or_default();
    RawGrpcResponse { message: message.freeze(), code, text, headers: head.headers }
}

/// Prepends the gRPC compression flag and length prefix to a message.
fn framed(compressed: u8, message: &[u8]) -> Bytes {
    let mut body = BytesMut::new();
    body.put_u8(compressed);
    body.put_u32(u32::try_from(message.len()).unwrap());
    body.put_slice(message);
    body.freeze()
}

fn encoded_request(name: &str) -> Vec<u8> {
    request_for(name).encode_to_vec()
}

#[tokio::test]
async fn a_message_may_come_in_any_number_of_frames() {
    let deployment = Deployment::nodes(3).patient().start().await;
    let requests = connect(&deployment.proxy).await;

    let whole = framed(0, &encoded_request("orders/1"));
    let response = acquire(&requests, &[], &[whole]).await;
    assert!(response.is_granted(), "{:?} {}", response.code, response.text);
    assert_eq!(response.headers["content-type"], "application/grpc");

    let bytes: Vec<Bytes> = framed(0, &encoded_request("orders/2"))
        .iter()
        .map(|byte| Bytes::copy_from_slice(&[*byte]))
        .collect();
    assert!(bytes.len() > 10);
    let response = acquire(&requests, &[("grpc-encoding", "identity")], &bytes).await;
    assert!(response.is_granted(), "{:?} {}", response.code, response.text);
}

#[tokio::test]
async fn malformed_messages_get_an_error_status() {
    let Deployment { cluster, proxy } = Deployment::nodes(3).patient().start().await;
    let requests = connect(&proxy).await;

    let message = encoded_request("orders/42");
    let truncated = framed(0, &message).slice(..8);
    let long = framed(0, &[0; 5 << 20]);
    let long: Vec<Bytes> =
        (0..long.len()).step_by(8192).map(|at| long.slice(at..long.len().min(at + 8192))).collect();

    for (case, headers, frames, code) in [
        (
            "unsupported compression",
            &[("grpc-encoding", "snappy")][..],
            vec![framed(1, &message)],
            Code::Unimplemented,
        ),
        (
            "invalid gzip",
            &[("grpc-encoding", "gzip")],
            vec![framed(1, &message)],
            Code::InvalidArgument,
        ),
        ("compressed without an encoding header", &[], vec![framed(1, &message)], Code::Internal),
        ("cut", &[], vec![truncated], Code::Internal),
        ("none", &[], vec![], Code::Internal),
        ("no message of ours", &[], vec![framed(0, b"\xff\xff\xff")], Code::InvalidArgument),
        ("a name that is no text", &[], vec![framed(0, b"\x0a\x01\xe9")], Code::InvalidArgument),
        ("too long", &[], long, Code::InvalidArgument),
    ] {
        let response = acquire(&requests, headers, &frames).await;
        assert_eq!(response.code, code, "{case}: {}", response.text);
        assert!(!response.text.is_empty(), "{case}");
        assert!(response.message.is_empty(), "{case}");
    }
    assert!(cluster.nodes.iter().all(|node| node.keys().is_empty()));

    // An unusually large request is still decoded and validated, and the connection remains usable.
    let owner = "o".repeat(60_000);
    let large_request =
        redlockd::proto::AcquireRequest { owner, ..request_for("orders/42") }.encode_to_vec();
    let response = acquire(&requests, &[], &[framed(0, &large_request)]).await;
    assert_eq!(response.code, Code::InvalidArgument, "{}", response.text);
    assert!(acquire(&requests, &[], &[framed(0, &message)]).await.is_granted());
}
