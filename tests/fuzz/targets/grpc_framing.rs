//! Fuzzes the request parsing that the server does itself: the unary fast path, the body limits,
//! the timeout headers and HTTP version detection.
//!
//! The first input byte holds flags, the second one the size of the chunks in which the data
//! arrives, and the rest is the data. The modules are included by path, because some are private
//! and the server crate takes much longer to build.

#![no_main]
#![allow(dead_code, reason = "the target uses only a part of each included module")]

#[path = "../../../crates/server/src/grpc/body_limit.rs"]
mod body_limit;
#[path = "../../../crates/server/src/grpc/fair_reader.rs"]
mod fair_reader;
#[path = "../../../crates/server/src/grpc/http_version.rs"]
mod http_version;
#[path = "../../../crates/server/src/grpc/lock_paths.rs"]
mod lock_paths;
#[path = "../../../crates/server/src/grpc/memory_budget.rs"]
mod memory_budget;
#[path = "../../../crates/server/src/grpc/timeout.rs"]
mod timeout;
#[path = "../../../crates/server/src/grpc/unary_fast_path.rs"]
mod unary_fast_path;

extern crate self as redlockd_api;

/// A stand-in for the `api` module, from which `memory_budget` takes its error.
mod api {
    pub mod error {
        pub struct ApiError(pub tonic::Status);

        impl ApiError {
            pub fn exhausted(message: String) -> Self {
                Self(tonic::Status::resource_exhausted(message))
            }
        }

        impl From<ApiError> for tonic::Status {
            fn from(error: ApiError) -> Self {
                error.0
            }
        }
    }
}

/// A stand-in for the server's `status` module, from which `body_limit` takes its error.
mod status {
    use crate::api::error::ApiError;

    pub fn too_long() -> ApiError {
        ApiError(tonic::Status::invalid_argument("the request is too long"))
    }
}

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request};
use http_body::{Body, Frame};
use libfuzzer_sys::fuzz_target;
use prost::Message;
use redlock_proto::AcquireRequest;
use redlockd_cluster::coordinator::client_activity::ClientActivity;
use redlockd_redis::node::time_and_random::SystemEnv;
use tokio::io::AsyncReadExt;
use tokio::runtime::{Builder, Runtime};
use tokio_util::io::StreamReader;
use tonic::codegen::tokio_stream;
use tonic::{Code, Status};

use crate::fair_reader::FairReader;
use crate::http_version::{HttpVersion, detect_version};
use crate::unary_fast_path::{FRAME_HEADER_LEN, MAX_MESSAGE_SIZE, framed};

/// The flag that ends the request body with a stream reset.
const RESET: u8 = 1;
/// The flag that makes each chunk of the request body arrive only after a wait.
const DELAYED: u8 = 2;
/// The flag that pads the data to about the maximum message size, without a long input.
const PADDED: u8 = 4;

/// The runtime, whose clock is paused so that the machine's load cannot cause a body timeout.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("the runtime starts")
});

fuzz_target!(init: redlockd_fuzz::write_seeds(seeds()), |input: &[u8]| {
    let [flags, chunk_size, data @ ..] = input else { return };
    check_timeouts(data);
    let (mut data, mut chunk_size) = (data.to_vec(), usize::from(*chunk_size) + 1);
    if flags & PADDED != 0 {
        data.extend_from_slice(&[b'x'; MAX_MESSAGE_SIZE - 16]);
        chunk_size *= 512;
    }
    let data = Bytes::from(data);
    let chunks: VecDeque<Bytes> = data.chunks(chunk_size).map(|chunk| data.slice_ref(chunk)).collect();
    RUNTIME.block_on(async {
        check_unary_call(&data, chunks.clone(), *flags).await;
        check_version_detection(&data, chunks).await;
    });
});

fn seeds() -> Vec<Vec<u8>> {
    let request = |name: String| framed(&AcquireRequest { name, ..AcquireRequest::default() });
    let (short, longest) =
        (request("jobs/a".to_owned()), request("x".repeat(MAX_MESSAGE_SIZE - 4)));
    let texts: [&[u8]; 5] = [
        &short,
        b"100m",
        b"9999999999",
        b"PRI * HTTP/2.0\r\n\r\n",
        b"POST / HTTP/1.1\r\na: b\r\n\r\n{}",
    ];
    let mut seeds: Vec<_> = texts.iter().map(|data| [&[0, 3], *data].concat()).collect();
    seeds.push([&[PADDED, 31], &longest[..FRAME_HEADER_LEN + 16]].concat());
    seeds
}

fn check_timeouts(data: &[u8]) {
    let parse = |value| {
        timeout::timeout(&HeaderMap::from_iter([(
            "grpc-timeout".parse().expect("the name is valid"),
            value,
        )]))
    };
    if let Ok(value) = HeaderValue::from_bytes(data) {
        parse(value);
    }
    if let Some(value) = str::from_utf8(data).ok().and_then(timeout::from_connect) {
        assert!(parse(value).is_some(), "a Connect timeout must convert to a valid gRPC timeout");
    }
}

/// A request body that yields the given chunks.
struct ChunkedBody {
    chunks: VecDeque<Bytes>,
    flags: u8,
    has_waited: bool,
}

impl Body for ChunkedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.has_waited = self.flags & DELAYED != 0 && !self.has_waited;
        if self.has_waited {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(match self.chunks.pop_front() {
            Some(chunk) => Some(Ok(Frame::data(chunk))),
            None => (self.flags & RESET != 0).then(|| Err(Status::cancelled("reset"))),
        })
    }
}

/// Sends `data` to a handler that echoes its request. The fast path must serve only a complete,
/// valid message, and must pass all other data to tonic unchanged.
async fn check_unary_call(data: &[u8], chunks: VecDeque<Bytes>, flags: u8) {
    let is_single_message = |(header, message): &(&[u8], &[u8])| {
        header[0] == 0 && header[1..] == (message.len() as u32).to_be_bytes() && flags & RESET == 0
    };
    let message = data
        .split_at_checked(FRAME_HEADER_LEN)
        .filter(is_single_message)
        .map(|(_, message)| message);

    let request = body_limit::limit_unary(
        Request::new(ChunkedBody { chunks, flags, has_waited: false }),
        &Arc::default(),
    );
    let echo = async |request: tonic::Request<AcquireRequest>| {
        Ok(tonic::Response::new(request.into_inner()))
    };
    match unary_fast_path::call(request, echo).await {
        Ok(response) => {
            match AcquireRequest::decode(message.expect("the fast path accepted invalid framing")) {
                Ok(request) => assert_eq!(
                    read_body(response.into_body()).await,
                    (framed(&request).into(), true)
                ),
                Err(_) => {
                    assert_eq!(
                        Status::from_header_map(response.headers()).map(|status| status.code()),
                        Some(Code::InvalidArgument)
                    )
                }
            }
        }
        Err(fallback) => {
            let (replayed, is_complete) = read_body(fallback.into_body()).await;
            assert!(
                replayed.len() <= FRAME_HEADER_LEN + MAX_MESSAGE_SIZE,
                "the body exceeds the size limit"
            );
            assert!(
                if is_complete { replayed == data } else { data.starts_with(&replayed) },
                "the replay changed the data"
            );
            assert!(!is_complete || flags & RESET == 0, "the replay lost a stream reset");
            if let Some(message) = message {
                assert!(data.len() > MAX_MESSAGE_SIZE, "the fast path declined a short message");
                assert_eq!(is_complete, message.len() <= MAX_MESSAGE_SIZE);
            }
        }
    }
}

/// Returns the data of a body, and whether the body ended without an error.
async fn read_body(mut body: impl Body<Data = Bytes> + Unpin) -> (Vec<u8>, bool) {
    let mut data = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let Ok(frame) = frame else { return (data, false) };
        data.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    (data, true)
}

/// Checks that the detected version does not depend on the chunks, and that no data is lost.
async fn check_version_detection(data: &[u8], chunks: VecDeque<Bytes>) {
    let stream = StreamReader::new(tokio_stream::iter(chunks.into_iter().map(io::Result::Ok)));
    let mut reader = FairReader::new(stream, Arc::new(ClientActivity::new(Arc::new(SystemEnv))), 1);
    let has_empty_line =
        || data.windows(2).any(|end| end == b"\n\n") || data.windows(3).any(|end| end == b"\n\r\n");
    let expected = match data {
        [b'P', b'R', b'I', b' ', ..] => Some(HttpVersion::Http2),
        _ => (data.len() >= http_version::MAX_HEAD_SIZE || has_empty_line())
            .then_some(HttpVersion::Http1),
    };
    assert_eq!(detect_version(&mut reader).await.ok(), expected);
    if expected.is_some() {
        let mut replayed = Vec::new();
        reader.read_to_end(&mut replayed).await.expect("the stream cannot fail");
        assert!(replayed == data, "version detection changed the data");
    }
}
